"""What clients did and saw, as plain data. Checkers get nothing else.

Model: one ``Op`` per call of a client. Its times are virtual microseconds and do not depend on any process's clock.
``status``: "ok", "refused" (it had no effect), or "unknown" (it may have had one).
"""

from __future__ import annotations

import msgspec

from shadowq.protocol.tasks import Status

MessageId = tuple[int, int, int]
ETCD = "etcd"


class SentMessage(msgspec.Struct, frozen=True):
    """``body`` identifies the message: a repeated send has the same. ``message_id`` and ``key`` are from the answer."""

    body: str
    group: str = ""
    dedup: str = ""
    delay_ms: int = 0
    message_id: MessageId | None = None
    key: int = 0


class GotMessage(msgspec.Struct, frozen=True):
    body: str
    message_id: MessageId
    key: int
    delivery: int
    group: str = ""
    sent_ms: int = 0


class Op(msgspec.Struct):
    """``kind``: send, receive, delete, change, purge, create, drop, configure, describe, cancel, pause.

    ``queue`` is the queue's id. A queue that was deleted and created again has a new id. ``visible_ms``: the visibility
    timeout of a receive, or the new one of a change. ``handles``: (key, delivery) of deletes and changes.
    """

    number: int
    client: str
    kind: str
    queue: str
    invoked_us: int
    completed_us: int | None = None
    status: str = "unknown"
    sent: list[SentMessage] = []
    got: list[GotMessage] = []
    handles: list[tuple[int, int]] = []
    done: list[bool] = []
    """For each handle of an answered delete or change: whether it succeeded."""
    visible_ms: int = 0
    attempt: str = ""
    wait_ms: int = 0
    id: tuple[int, int] = (0, 0)
    """(session, counter) of an answered send. The ids of the messages that it created begin with this."""
    manager: str = ""
    """The manager that the client called."""
    full: bool = False
    """The send was refused because of the queue's size."""
    call: bytes = b""
    """Its fingerprints, if it has an invocation id. A retried receive has the ``invoked_us`` of its first attempt."""
    abandoned: bool = False
    """The client gave up early, of its own accord; or an attempt that it had given up so has barred this one."""
    unseen: list[tuple[int, int]] = []
    """(key, delivery) of what a receive has got after its client had abandoned it."""


class QueueFacts(msgspec.Struct, frozen=True):
    """``dead_letter``: the id of the queue for messages that were received ``max_receives`` times. "": none."""

    queue: str
    name: str
    fifo: bool
    max_receives: int = 0
    dead_letter: str = ""
    delayed: bool = False
    retention_ms: int = 0
    """0: longer than any run."""
    by_group: bool = False
    """Sequence numbers rise only within a group."""


class Takeover(msgspec.Struct, frozen=True):
    """``manager`` has got the shard's lock. ``former_runs``: the process that had it. ``offered``: by that process."""

    at_us: int
    shard: str
    manager: str
    former: str
    former_runs: bool = True
    offered: bool = False
    doubted: bool = False
    """A node whose clock is far behind has refused the former owner's time."""
    skips: bool = False
    """The former owner has appended nothing, and the new lock skips epochs: see Takeover._skips_epochs in the core."""
    retries: bool = False
    """The former owner has appended nothing, and etcd has not answered its lock, or a claim has outbid it."""
    unregistered: bool = False
    """The former owner is missing from etcd's registry."""
    nodes: tuple[str, ...] = ()
    """The shard's replicas."""
    follows_primary: bool = False
    """The shard's primary may move by itself in this run, and the shard goes from another region to the primary's."""
    spreads: bool = False
    """Its queue has several shards, and the shard stays in its region."""


class Disturbance(msgspec.Struct):
    """A fault or a planned move. ``links``: each (manager, node or ETCD) that it reaches, as fault_base.py defines."""

    began_us: int
    ended_us: int
    links: frozenset[tuple[str, str]] = frozenset()
    harmless: bool = False
    """It makes no manager look gone."""


class Lapse(msgspec.Struct, frozen=True):
    """A message between a manager and a node was so late that the node may have suspected the manager."""

    began_us: int
    ended_us: int
    manager: str
    node: str


class Delay(msgspec.Struct, frozen=True, order=True):
    """From when to when a shard of this queue may have lost time."""

    began_us: int
    ended_us: int
    queue: str


class History(msgspec.Struct):
    """``skew_ms``: the greatest difference between clocks in this run. ``window_ms``: the deduplication window.

    ``drained``: whether the queues were read to their end. Then an unseen message is a lost message.
    ``may_fall_short``: a receive may miss messages, because many others expire or become dead letters at once.
    """

    ops: list[Op] = []
    queues: list[QueueFacts] = []
    skew_ms: int = 0
    window_ms: int = 300_000
    drained: bool = False
    may_fall_short: bool = False
    hold_ups: list[Delay] = []
    """A queue's messages for a node have waited. Then its periods may last longer: see checkers/common.py."""
    clock_stops: list[Delay] = []
    """The monotonic clock of a queue's owner or replica has stood still."""
    clock_steps: list[tuple[int, int]] = []
    """When all wall clocks were set, and by how many milliseconds."""
    clock_jumps: list[int] = []
    """When single wall clocks were set."""
    after_restarts: list[tuple[int, str, int]] = []
    """The takeovers at which at least half of the answering replicas had only wall clocks to tell the shard's time.

    Each has its time, its queue, and the number of up-to-date replicas that had kept counting.
    """
    evicted: set[str] = set()
    """The bodies of the messages that a full shard has made dead letters."""
    evictions: dict[tuple[int, int], list[MessageId]] = {}
    """Their ids, by the (session, counter) of the send that needed the room."""
    statuses: dict[tuple[int, int], list[Status | None]] = {}
    """What clients were told, by the (session, counter) of the operation that asked."""
    sharded: bool = False
    takeovers: list[Takeover] = []
    faults: list[Disturbance] = []
    lapses: list[Lapse] = []
    calm: bool = False
    """Faults come one at a time, and each hits one process."""

    def facts(self, queue: str) -> QueueFacts:
        return next(item for item in self.queues if item.queue == queue)

    def of(self, kind: str, queue: str | None = None) -> list[Op]:
        return [op for op in self.ops if op.kind == kind and (queue is None or op.queue == queue)]
