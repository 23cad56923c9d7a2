"""The queries of backups and restores. Their payloads hold etcd's records: see the manager's backup_messages.py."""

from typing import NotRequired, TypedDict


class CatalogQuery(TypedDict, total=False):
    """``survivors``, with any value: ask neither etcd nor a quorum."""

    survivors: str


class MarkQuery(CatalogQuery):
    shard: str


class CopyQuery(TypedDict):
    shard: str
    node: str
    after: NotRequired[str]


class CheckQuery(TypedDict, total=False):
    """``check=1``: only say whether it would be refused."""

    check: str


class LoadQuery(TypedDict):
    name: str
    shard: str
