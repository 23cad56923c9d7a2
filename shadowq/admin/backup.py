"""The queries of backups and restores. Their payloads hold etcd's records: see the manager's backup_messages.py."""

from typing import NotRequired, TypedDict


class CatalogQuery(TypedDict, total=False):
    """``survivors``, with any value: ask neither etcd nor a quorum."""

    survivors: str


class MarkQuery(CatalogQuery):
    shard: str


class MarksQuery(TypedDict):
    """``shards``: with commas between them."""

    shards: str


class CopyQuery(TypedDict):
    """``brief``, with any value: cut the stream off unless it is short."""

    shard: str
    node: str
    after: NotRequired[str]
    brief: NotRequired[str]


class CheckQuery(TypedDict, total=False):
    """``check=1``: only say whether it would be refused."""

    check: str


class LoadQuery(TypedDict):
    name: str
    shard: str


class BackupRecord(TypedDict, total=False):
    """``good_ms``: the time of the last backup without warnings. ``problem``: that of scheduled runs, or "".

    ``place``, ``written_ms``: where the last scheduled run wrote a backup, and that backup's time.
    ``restored_ms``: the time of the backup whose access keys were last restored, or copied from this etcd by hand.
    """

    good_ms: int
    problem: str
    place: str
    written_ms: int
    restored_ms: int


class BackupState(TypedDict):
    """``good_ms``: 0 if there is no good backup. If ``age_max_s`` is 0, none is overdue and there is no problem."""

    good_ms: int
    age_max_s: int
    overdue: bool
    problem: str
