"""The state of a cluster's processes and queues."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from shadowq.protocol.verdicts import State
from shadowq.telemetry.logs import printable, time_text


class StatusQuery(TypedDict, total=False):
    """``queue``: only this one. ``all=1``: leave out no queue. ``digest=1``: add the digest of each replica's state.

    ``consumption=1``: add how the consumers are doing.
    """

    queue: str
    all: str
    digest: str
    consumption: str


class EtcdState(TypedDict):
    """``age_s``: how old the manager's copy of etcd is; 0 while etcd answers."""

    endpoint: str
    state: str
    healthy: NotRequired[bool]
    age_s: NotRequired[int]


class Health(TypedDict, total=False):
    """``links``: to nodes and other managers."""

    status: str
    version: str
    manager: str
    region: str
    etcd: EtcdState
    ready: bool
    links: int


class ProcessRow(TypedDict):
    """A manager, which has an ``endpoint``, or a node, which has an ``address`` and reports its load while it is up.

    ``state``: "up" or "unreachable". ``cpu`` and ``disk_free`` are fractions. ``given_up``: by a recovery.
    """

    name: str
    region: str
    state: str
    version: NotRequired[str]
    draining: NotRequired[bool]
    pid: NotRequired[int | None]
    endpoint: NotRequired[str]
    address: NotRequired[str]
    given_up: NotRequired[bool]
    round_trip_ms: NotRequired[float]
    disk_free: NotRequired[float]
    memory_bytes: NotRequired[int]
    short_of: NotRequired[str]
    cpu: NotRequired[float]


class Processes(TypedDict):
    managers: list[ProcessRow]
    nodes: list[ProcessRow]
    etcd: EtcdState


class Availability(TypedDict):
    """Whether a queue or shard can be used. ``cause`` is for programs; ``reason`` and ``advice`` are for people."""

    state: State
    cause: str
    reason: str
    advice: str


class VerdictRow(Availability):
    """``count`` queues have this verdict. ``queues`` names the first of them."""

    count: int
    queues: list[str]


class WithVerdicts(TypedDict):
    """An answer that does not wait for the queues to be judged has none."""

    verdicts: NotRequired[list[VerdictRow]]


class UserShare(TypedDict):
    """``key``: an access key id. It and ``queue`` may be empty. ``share``: of the waiting work, from 0 to 1, averaged
    over the managers.
    """

    key: str
    queue: str
    share: float


class SaturationRow(TypedDict):
    """A resource for which calls have been waiting at ``managers`` for ``lasted_ms``; ``refused`` counts calls in that
    time. ``wait_ms``: of the oldest call. ``overloaded``: false for a short burst without refusals. ``name`` and
    ``advice`` are for people.
    """

    resource: str
    where: str
    name: str
    managers: list[str]
    overloaded: bool
    lasted_ms: int
    wait_ms: int
    refused: int
    users: list[UserShare]
    advice: str


class ImpairmentRow(TypedDict):
    """A manager's link to ``peer`` that is slow or useless. ``delay_ms``: null if no work passes.

    ``cause``: silent, packet-size, slow-link, slow-disk or stalls. ``where``: the process or the regions to look at.
    """

    manager: str
    peer: str
    cause: str
    delay_ms: int | None
    where: str
    problem: str
    advice: str


class WithSaturations(TypedDict):
    saturations: list[SaturationRow]


class LaneStatus(TypedDict):
    """What waits for one target."""

    first: int
    messages: int


class OutboxStatus(TypedDict):
    """Messages on their way to other queues. ``first``: the number of the first one."""

    messages: int
    first: int
    targets: list[str]
    lanes: dict[str, LaneStatus]
    bytes: NotRequired[int]
    """Of those that wait for subscribers."""


class ReplicaStatus(TypedDict):
    """``state``: "up", "empty", "quarantined" or "unreachable". ``lag`` counts log entries.

    ``behind``: it lags by 1,000 entries or several seconds, or still copies the history. Stop no other replica.

    With ``consumption=1``: ``deliveries`` is the highest receive count in flight, ``waited`` the oldest message's age
    as a fraction of the retention period, and ``limited`` the number of messages that the queue's limits block.
    """

    node: str
    state: str
    applied_seq: int | None
    commit_seq: int | None
    lag: int | None
    behind: NotRequired[bool]
    messages: NotRequired[int]
    epoch: NotRequired[int]
    digest: NotRequired[str]
    deliveries: NotRequired[int]
    waited: NotRequired[float]
    late_deletes: NotRequired[bool]
    limited: NotRequired[int]
    outbox: NotRequired[OutboxStatus | None]


class ReplicaSetStatus(TypedDict):
    verdict: Availability
    primary: str
    shadows: Sequence[str]
    owner: str | None
    epoch: int
    replicas: list[ReplicaStatus]


class ShardStatus(ReplicaSetStatus):
    """``missing``: how many replicas it lacks. ``without_vote``: nodes whose new stores are resyncing.

    ``outside``: the learner, and former replicas that may still have data.
    """

    shard: str
    version: int
    learner: str | None
    outside: list[str]
    missing: int
    without_vote: list[str]


class PauseState(TypedDict):
    """Who has paused a queue, and why. Times are in Unix milliseconds. ``until_ms`` is null without an end."""

    by: str
    reason: str
    since_ms: int
    until_ms: int | None


def pause_text(pause: PauseState) -> str:
    """One line, which begins with "paused"."""
    since, until = (ms and time_text(ms / 1000)[:19] + "Z" for ms in (pause["since_ms"], pause["until_ms"]))
    parts = {" by ": pause["by"], " since ": since, " until ": until, ": ": pause["reason"]}
    return printable("paused" + "".join(f"{word}{value}" for word, value in parts.items() if value))


class QueueStatus(ReplicaSetStatus):
    """Its primary, shadows, owner, epoch and replicas are those of its first shard.

    ``forbidden_nodes``: those that may still have its messages or history, although they are outside its
    AllowedRegions or lack the encryption key that it needs.
    """

    name: str
    id: str
    shadow_factor: int
    asynchronous: bool
    shards: list[ShardStatus]
    dead_letter_queue: str | None
    missing_dead_letter_queue: str | None
    missing_subscribers: list[str]
    denying_subscribers: NotRequired[list[str]]
    forbidden_nodes: list[str]
    limits: dict[str, str]
    pause: PauseState | None


class UnreadableKey(TypedDict):
    """A key in etcd whose value cannot be read."""

    key: str
    reason: str


class Status(Processes, WithVerdicts, WithSaturations):
    """``set_back``: queues that wait because disks were rolled back. ``unlisted``: queues that nodes hold but etcd
    lacks.
    """

    impairments: list[ImpairmentRow]
    unreadable: list[UnreadableKey]
    set_back: list[str]
    unlisted: int
    cluster_version: NotRequired[int]
    answered_by: str | None
    queues: list[QueueStatus]
    queues_left_out: int


class DrainRow(TypedDict):
    name: str
    since_ms: int
    evacuate: bool


class PromotionRow(TypedDict):
    queue: str
    at_ms: int
    primary: str
    cause: str
    shard: NotRequired[int]


class ProcessEvent(TypedDict):
    """The node or manager became "up" or "unreachable"."""

    at_ms: int
    name: str
    state: str


class MoveEvent(TypedDict):
    """So many primaries have moved to the region within half a minute, the last one at ``at_ms``."""

    at_ms: int
    region: str
    count: int


class ShardCounts(WithVerdicts, total=False):
    """``promotions``: the newest of ``promotion_count``. ``without_quorum`` and ``verdicts`` count queues and topics,
    and ``topic_states`` only topics.
    """

    primaries: dict[str, int]
    shadows: dict[str, int]
    owned: dict[str, int]
    without_quorum: int
    topic_states: dict[State, int]
    promotions: list[PromotionRow]
    promotion_count: int
    moves: list[MoveEvent]


class Regions(Processes, ShardCounts, WithSaturations):
    """``primaries`` and ``shadows`` count shards by node, and ``owned`` by manager.

    ``events``: the newest that this manager has seen since ``watched_since_ms``. ``managers`` includes those that have
    failed since then.
    """

    answered_by: str
    events: list[ProcessEvent]
    watched_since_ms: int
    queue_count: int
    drains: list[DrainRow]


class UpgradeState(TypedDict):
    """``version``: the cluster's. ``newest``: the highest that this manager supports. ``refused``: incompatible
    processes.
    """

    version: int
    newest: int
    obstacles: list[str]
    shards_behind: int
    refused: list[str]
