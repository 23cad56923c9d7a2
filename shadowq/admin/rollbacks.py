"""Queues that need a decision after disks or etcd were rolled back to an older state."""

from typing import NotRequired, TypedDict

from shadowq.admin.status import WithVerdicts


class WithoutQuery(TypedDict, total=False):
    """``without``: nodes that will not return, separated by commas."""

    without: str


class RolledBackShard(TypedDict):
    """It may lack the changes between the two times. ``away``: unreachable nodes that may have them."""

    queue: str
    shard: str
    lacks_from: str
    lacks_until: str
    away: list[str]
    accepted: NotRequired[bool]


class RolledBack(WithVerdicts):
    queues: list[RolledBackShard]
    unreachable: NotRequired[list[str]]


class UnlistedQueue(TypedDict):
    """``holders`` of its ``replicas`` have it, and ``empty`` have nothing. ``sealed``: it was being deleted."""

    name: str
    id: str
    messages: int
    last_entry: str
    holders: int
    replicas: int
    empty: int
    sealed: bool
    name_taken: bool


class UnlistedQueues(TypedDict):
    queues: list[UnlistedQueue]


class PutBackQuery(TypedDict):
    """``name``: a new one."""

    id: str
    name: NotRequired[str]


class PutBack(TypedDict):
    name: str
    id: str
