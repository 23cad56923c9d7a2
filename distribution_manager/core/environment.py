"""What all parts of a manager's core use: the time, links, the contents of etcd, timers and random numbers.

Model: one object per process. Parts read the time and the cluster's state here. Their messages and etcd transactions
are gathered in ``work``, which the driver takes after each turn.
Invariant: nothing here knows a shard's owner or decides anything.
"""

from collections.abc import Callable
from contextlib import suppress

from distribution_manager.core.clock import Clock
from distribution_manager.core.commit_notices import CommitNotices
from distribution_manager.core.etcd.records import ManagerProcess, QueueMetadata, UnreadableValueError, meta_key
from distribution_manager.core.etcd.transactions import KeyValue, Outcome, Transaction
from distribution_manager.core.events import CopiesUndeliverable, Event, OwnerEvent
from distribution_manager.core.idleness import Idleness
from distribution_manager.core.limits import UNDELIVERABLE_LOG_PERIOD_MS
from distribution_manager.core.link_health.failure_detector import FailureDetector
from distribution_manager.core.link_health.links import Links
from distribution_manager.core.manager_messages import ManagerMessage, encode_manager_frame
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.process_load import ProcessLoad
from distribution_manager.core.queue_config.queue_attributes import decode_queue
from distribution_manager.core.resend_detector import ResendDetector
from distribution_manager.core.timers import Timers
from distribution_manager.core.turn_pace import TurnPace
from distribution_manager.core.work import NodeRoute, OnOutcome, ReplyTo, Work
from shadowq.now import Now
from shadowq.protocol import versions
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.node_messages import Pace, Pulse, Relay, Token, ToNode


class AllOwners:
    """What the owners of this process share."""

    def __init__(self) -> None:
        self.sequenced_calls = ResendDetector()
        self.default_shard_bytes_max = 0
        """For the owned shards of queues without MaxBytesPerShard; 0: no limit."""
        self.kept_windows_bytes = 0
        """What all owners keep of their logs for replicas that lag: see consensus/replication_and_commit.py."""
        self.leaving_until_ms = 0
        """Until then, this process is about to stop: it acknowledges no send before its commit."""


class Observers:
    """Where the core reports to metrics and traces."""

    def __init__(self) -> None:
        self.on_commit: Callable[[int, int], None] = lambda operations, wait_ms: None
        """Called for every committed entry, for metrics: how many operations, and how long its quorum took."""
        self.on_dead_letters: Callable[[str, int], None] = lambda queue_id, count: None
        """Called when dead letters of a queue have arrived in their dead-letter queue."""
        self.undeliverable_copies = 0
        self.on_traced: Callable[[ShardKey, Token, int, str], None] = lambda shard, token, seq, trace: None
        """Called when a traced operation is put into an entry."""


class Environment:
    """``me``: this process. ``directory``: what etcd says. ``random_bits``: returns SESSION_BITS random bits."""

    def __init__(self, me: ManagerProcess, region: str, directory: Directory, random_bits: Callable[[], int]) -> None:
        self.me = me
        self.region = region
        self.directory = directory
        self.random_bits = random_bits
        self.now = Now(0, 0)
        """Every operation reads it, so it is a copy of ``clock.now``. A turn sets both."""
        self.version = versions.OLDEST_PEER
        """The version at which the cluster works, as far as this manager knows: see upgrade.py."""
        self.clock = Clock(lambda: self.links.nodes)
        self.links: Links = Links(me, region, directory, self.clock, self.send)
        self.failures = FailureDetector(self.links)
        self.idleness = Idleness(directory, self.links)
        self.load = ProcessLoad()
        self.all_owners = AllOwners()
        self.sealed: set[ShardKey] = set()
        """The owned shards whose queues are being deleted."""
        self.wanted_keepers: dict[str, QueueMetadata] = {}
        """By name, the keepers that outboxes wait for, each with its source. service/keepers.py takes them out."""
        self.transactions_under_way = 0
        self.timers = Timers()
        self.pace = TurnPace()
        self.commit_notices = CommitNotices(self.timers, lambda: self.now.monotonic_ms)
        self.work = Work()
        self.reported: list[OwnerEvent] = []
        """What owners have reported since the last flush."""
        self.observers = Observers()
        self._undeliverable_logged = 0, set[tuple[str, str]]()

    def report(self, event: OwnerEvent) -> None:
        """The core acts on it at the end of this turn."""
        self.reported.append(event)

    def log(self, event: Event) -> None:
        self.work.events.append(event)

    def note_undeliverable(self, event: CopiesUndeliverable) -> None:
        """Count the copies, and log the first of each source and target in each period."""
        self.observers.undeliverable_copies += event.count
        if (period := self.now.monotonic_ms // UNDELIVERABLE_LOG_PERIOD_MS) != self._undeliverable_logged[0]:
            self._undeliverable_logged = period, set()
        if (event.source, event.target) not in (logged := self._undeliverable_logged[1]):
            logged.add((event.source, event.target))
            self.log(event)

    def send_to_manager(self, way: str | NodeRoute, message: ManagerMessage) -> None:
        if isinstance(way, str):
            self.work.to_managers.setdefault(way, []).append(message)
        else:
            self._relay(way, message, is_answer=False)

    def reply(self, connection: ReplyTo, message: ManagerMessage) -> None:
        if isinstance(connection, int):
            self.work.replies[connection].append(message)
        else:
            self._relay(connection, message, is_answer=True)

    def reply_later(self, connection: ReplyTo, message: ManagerMessage) -> None:
        """Only one reply is deferred at a time, because replies open the asker's congestion window."""
        if isinstance(connection, int) and connection not in self.work.replies.deferred:
            self.work.replies.defer(connection, message)
        else:
            self.reply(connection, message)

    def _relay(self, route: NodeRoute, message: ManagerMessage, *, is_answer: bool) -> None:
        self.send(route.node, Relay(route.manager, route.process_id, is_answer, encode_manager_frame([message])))

    @property
    def speaks_for_all(self) -> bool:
        """Whether this manager does what one has to do for all: it is the first by name of those that are linked."""
        return min([self.me.manager, *self.links.managers]) == self.me.manager

    # --- nodes -----------------------------------------------------------------------------------------------------

    def send(self, node: str, message: ToNode) -> None:
        """Does nothing if the node is not linked."""
        if node in self.links.nodes:
            self.work.to_nodes[node].append(message)

    def send_pulse(self, node: str, pulse: Pulse | Pace) -> None:
        """Send it also over a link on trial, which carries nothing else."""
        self.work.to_nodes[node].append(pulse)

    def send_later(self, node: str, message: ToNode) -> None:
        if node in self.links.nodes:
            self.work.to_nodes.defer(node, message)

    def send_deferred(self, node: str) -> None:
        self.work.to_nodes.take_deferred(node)

    def encrypts(self, node: str) -> bool:
        """Return what the node has said last: to this manager, or else to any."""
        record = self.directory.nodes.get(node)
        return self.links.encrypts.get(node, bool(record and record.encrypts))

    def address(self, node: str) -> str | None:
        record = self.directory.nodes.get(node)
        return None if record is None else record.address

    @property
    def registered(self) -> bool:
        """Whether this process is in etcd's registry.

        An earlier process of the same name may have overwritten our record late. Its record ends with its lease.
        """
        record = self.directory.managers.get(self.me.manager)
        return record is not None and record.process_id == self.me.process_id

    # --- etcd ------------------------------------------------------------------------------------------------------

    def transact(self, transaction: Transaction, done: OnOutcome = lambda _: None) -> None:
        """``done`` gets the outcome, or None if it is unknown or etcd cannot be reached.

        It can be left out where a later tick sees by itself that the change is not there, and tries again.
        """

        def learn(outcome: Outcome | None) -> None:
            self.transactions_under_way -= 1
            done(outcome)
            if outcome is not None:
                self.directory.outcome(outcome)

        self.transactions_under_way += 1
        self.work.transactions.append((transaction, learn))

    def read_queue(self, queue_id: str, found: Callable[[QueueMetadata, KeyValue], None]) -> None:
        """Read a queue's record from etcd itself. ``found`` gets it if it is there, and can be read."""

        def read(outcome: Outcome | None) -> None:
            for item in outcome.found.values() if outcome is not None else ():
                with suppress(UnreadableValueError):  # the directory reports it
                    found(decode_queue(item.key, item.value), item)

        self.transact(Transaction([], [], [meta_key(queue_id)]), read)

    # --- time ------------------------------------------------------------------------------------------------------

    def wake(self, shard: ShardKey, at_ms: int) -> None:
        """The shard's owner is called at this monotonic time, or a little later."""
        self.timers.wake(shard, at_ms)

    def later(self, delay_ms: int, action: Callable[[], None]) -> None:
        self.timers.at(self.now.monotonic_ms + delay_ms, action)

    def flush_soon(self, shard: ShardKey) -> None:
        """The shard's owner is flushed at the end of this turn."""
        self.timers.changed[shard] = True

    def sequence_soon(self, shard: ShardKey) -> None:
        """The same, for a new operation. If nothing else happens to the shard in this turn, its alarm stays right."""
        self.timers.changed.setdefault(shard, False)
