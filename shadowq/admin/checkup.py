"""What one manager sees of itself and of the other processes: the facts that ``shadowq doctor`` judges."""

from typing import Final, NotRequired, TypedDict

from shadowq.admin.backup import BackupState
from shadowq.admin.storage import NodeStorage
from shadowq.protocol.relaying import Report

OVERLOADED: Final = "Overloaded"
"""Stands for the error code of a refusal for overload, which clients get as that of a key's limit or of a failure."""


class CheckupQuery(TypedDict, total=False):
    """``manager``: relay the report of this one. ``only=etcd``: answer an EtcdRoster."""

    manager: str
    only: str


class Vitals(TypedDict, total=False):
    """What only a process itself knows."""

    certificates: dict[str, float]
    files_refused: int
    writes: int
    write_seconds: float
    fast_writes: int
    database_server: str
    python: str
    open_files: int
    open_files_max: int
    connections: int
    connections_max: int


class PeerCheckup(TypedDict):
    """``breaks``: how often the link broke in the last ten minutes."""

    name: str
    linked: bool
    breaks: int


class ManagerCheckup(PeerCheckup):
    """Another manager. ``breaks``: how often the link to it broke in the last ten minutes."""

    address: str


class ProcessCheckup(Vitals):
    region: str
    clock_off_ms: int | None


class NodeCheckup(PeerCheckup, ProcessCheckup):
    """``writes``: to its disk since it started. They took ``write_seconds`` in all; ``fast_writes`` took at most
    0.25 s.
    """

    storage: NotRequired[NodeStorage]


class RefusedClient(TypedDict):
    """Requests that were denied or throttled in the last minute. Those for overload have the ``code`` "Overloaded"."""

    client: str
    code: str
    requests: int


class RelayCheckup(TypedDict):
    """The last report of the relay of a database's outbox, which came ``silent_s`` ago.

    ``oldest_s``: the age of the oldest row. ``refused``: rows with an error. ``gaps``: sent rows that queues may lack.
    ``held``: rows that wait for an operator's decision.
    """

    database: str
    silent_s: float
    oldest_s: float
    refused: int
    gaps: dict[str, int]
    held: NotRequired[int]


class OutboxQuery(TypedDict):
    """``database``: the name that ``relays`` of a checkup has."""

    database: str


def relay_checkup(report: Report, silent_s: float) -> RelayCheckup:
    return RelayCheckup(
        database=report.database,
        silent_s=silent_s,
        oldest_s=report.oldest_s,
        refused=report.refused,
        gaps=report.gaps,
        held=report.held,
    )


class Checkup(ProcessCheckup):
    """``etcd``: whether each endpoint has a leader. ``certificates``: when each file expires, in Unix seconds.

    ``clock_off_ms``: how far its clock is ahead of most others. ``full_queues``: sends refused in the last minute.
    ``foreign_etcd``, ``foreign_managers``: its endpoints that belong to another etcd cluster, and the managers that use
    one. ``unregistered_managers``: those that nodes hear, and that its etcd lacks.
    ``etcd_versions``: by endpoint, of those that tell it. ``backups``: null if etcd does not answer.
    ``forgotten_relays``: how many seconds ago an operator has forgotten each outbox here.
    ``ineffective_denies``: by queue or topic, the first Deny in its policy that has no effect.
    """

    manager: str
    version: str
    etcd: dict[str, bool]
    etcd_full: bool | None
    etcd_versions: NotRequired[dict[str, str]]
    backups: NotRequired[BackupState | None]
    foreign_etcd: NotRequired[list[str]]
    foreign_managers: NotRequired[list[str]]
    unregistered_managers: NotRequired[list[str]]
    not_serving: NotRequired[str]
    refused: list[RefusedClient]
    full_queues: NotRequired[dict[str, int]]
    ineffective_denies: dict[str, str]
    region_leaks: NotRequired[dict[str, str]]
    usage_problem: NotRequired[str]
    relays: NotRequired[list[RelayCheckup]]
    forgotten_relays: NotRequired[dict[str, float]]
    managers: list[ManagerCheckup]
    nodes: list[NodeCheckup]


class EtcdMemberRow(TypedDict):
    name: str
    urls: list[str]
    answers: bool
    leader: bool


class EtcdRoster(TypedDict):
    etcd_members: NotRequired[list[EtcdMemberRow]]
