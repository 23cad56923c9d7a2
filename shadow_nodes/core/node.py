"""The core of a node: its replicas, and the answers to managers' messages.

Model: messages step in together with the time. The parts gather in ``Pending`` what is to be written and sent.
``take_sends`` returns messages that may be sent at once. ``take_batch`` returns what must be written, and the answers
that may be sent only after that. One batch holds the writes of all shards, so they share one fsync.
Invariant: no promise and no Appended is sent before the write that it reports has returned.
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import islice

import msgspec
from msgspec.structs import replace

from shadow_nodes.core import history
from shadow_nodes.core.async_losses import Losses
from shadow_nodes.core.checkpoint_scheduler import SpaceReclaimer
from shadow_nodes.core.delegated_commits import DelegatedCommits
from shadow_nodes.core.history_holds import Holds
from shadow_nodes.core.integrity.checked_store import CheckedStore
from shadow_nodes.core.integrity.repairs import Repairs
from shadow_nodes.core.machine import Machine, log_versions
from shadow_nodes.core.machine.checkpoints.rows import forbids_region
from shadow_nodes.core.manager_links import ManagerLinks
from shadow_nodes.core.pending_output import (
    SMALL_RESULTS_BYTES_MAX,
    TURN_OUTBOX_BYTES_MAX,
    TURN_RESULTS_BYTES_MAX,
    LinkId,
    Outgoing,
    Pending,
)
from shadow_nodes.core.replica import EntryResults, Replica
from shadow_nodes.core.replica_answers import answer_ask, applied, committed_log, fetch, inspect
from shadow_nodes.core.replica_appending import append, commit, doubt_tail
from shadow_nodes.core.replica_catch_up import Copies, SnapshotLoad
from shadow_nodes.core.replica_checkpoints import checkpoint_written, has_log_to_trim, is_dirty
from shadow_nodes.core.replica_copying import adopt, begin_install
from shadow_nodes.core.replica_fencing import fence, refuse_claim, refuses_replaced_owner, retire, stale
from shadow_nodes.core.replica_stats import ReplicaStats
from shadow_nodes.core.response_size import result_bytes
from shadow_nodes.core.store_generation import StoreGeneration
from shadow_nodes.core.store_interface import LogEntry, ReplicaRecord, ShardWrite, Store, StoreIdentity
from shadow_nodes.core.write_meter import WriteMeter
from shadowq.now import Now
from shadowq.protocol import versions
from shadowq.protocol.answers import DECODING_ERRORS
from shadowq.protocol.commands import ShardKey, weight_bytes
from shadowq.protocol.errors import DamagedError, ProtocolError
from shadowq.protocol.limits import (
    HEARTBEAT_INTERVAL_MS,
    HISTORY_SECONDS_DEFAULT,
    NO_PROGRESS_MS,
    RESULTS_BYTES_MAX,
    TROUBLED_SHARDS_MAX,
)
from shadowq.protocol.log_pages import LogPage
from shadowq.protocol.node_messages import (
    NO_TOKEN,
    Answered,
    Append,
    Appended,
    Ask,
    Claim,
    Confirm,
    Confirmed,
    Delegate,
    Erase,
    Faults,
    Fence,
    Fetch,
    FormerStore,
    Hello,
    Inspect,
    Inspected,
    Learn,
    ListShards,
    ListSources,
    Log,
    NoRoom,
    Pace,
    Peers,
    Ping,
    Pong,
    Position,
    Pulse,
    Quarantined,
    Recovered,
    Relay,
    RememberAges,
    Retire,
    Retired,
    Shards,
    Sources,
    Stale,
    TakeIncarnation,
    ToNode,
    Unsettled,
    Welcome,
)
from shadowq.protocol.recovery import Recovery

SHARDS_LISTED_PER_TICK = 500
"""A page of the answer to ListShards: a millisecond's work for the node, and two for the manager."""
SOURCES_PER_PAGE = 500


class NodeConfig(msgspec.Struct, frozen=True):
    node: str
    region: str
    cluster: str
    log_retained_bytes: int
    release: str = ""
    """ShadowQ's version, which the node reports to managers."""
    encrypts: bool = False
    history_ms: int = 1000 * HISTORY_SECONDS_DEFAULT
    """For queues that set no time of their own."""
    copies_history: bool = False
    """history_retention.py copies what a replica lacks after a snapshot, so owners may wait for that."""


class NodeBatch(msgspec.Struct):
    """Write ``writes``, then send ``sends``, then call ``NodeCore.written``."""

    writes: list[ShardWrite]
    sends: list[Outgoing]
    identity: StoreIdentity | None = None
    needs_write: bool = False

    @property
    def must_be_written(self) -> bool:
        return bool(self.writes) or self.identity is not None or self.needs_write


class NodeCore:
    def __init__(self, config: NodeConfig, store: Store) -> None:
        """Loads every replica of the store. Raises CorruptError, UnreadableError, OSError."""
        self.config = config
        self.out_of_room = False
        """The disk is full, and a batch waits to be written. Until then, messages that need another write are
        refused."""
        self._erased_forbidden = False
        self.checked = CheckedStore(store)
        self._aging = StoreGeneration(store.identity)
        self.replicas: dict[ShardKey, Replica] = {}
        self._pending = Pending()
        self._links = ManagerLinks(self._pending)
        self.copies = Copies(self.replicas, self._pending, self._links, copies_history=config.copies_history)
        self._delegated = DelegatedCommits(self.replicas, self._pending, self._links)
        self.census = ReplicaStats(self._pending)
        self.losses = Losses(config.node)
        self.room = SpaceReclaimer(self.replicas, self._pending, self.census)
        self.repairs = Repairs(
            config.node, self.checked, self.replicas, self._pending, copies=self.copies, room=self.room
        )
        self.holds = Holds(self.replicas)
        self.lacking: tuple[ShardKey, ...] = ()
        """history_retention.py wants the peers of these shards, and finds them in ``history_peers``."""
        self.history_peers: dict[ShardKey, dict[str, str]] = {}
        self._to_list: dict[LinkId, list[ShardKey]] = {}
        """For each ListShards that is being answered: the shards of its further pages."""
        self._outbox_reads: dict[tuple[LinkId, ShardKey], Ask] = {}
        """Those that found no room in their turn, the oldest first. So stuck outboxes cannot keep others waiting."""
        for record in store.read_records():
            self.replicas[record.shard] = Replica(record, self.checked, config.log_retained_bytes, self.losses)
        self._pending.touched |= self.replicas
        store.start_writing()
        self._now = Now(0, 0)
        """At the last tick or frame."""
        self._writing_ms: int | None = None
        """For how long the present batch is being written, counted in ticks."""
        self._meter = WriteMeter()

    @property
    def store(self) -> Store:
        """Read records through ``checked``."""
        return self.checked.store

    # --- links -----------------------------------------------------------------------------------------------------

    def connected(self, link: LinkId, hello: Hello, now: Now) -> None:
        """A manager has sent Hello. Raises ProtocolError if the link must be closed."""
        if hello.cluster != self.config.cluster:
            raise ProtocolError(f"manager {hello.manager} is of cluster {hello.cluster}, not {self.config.cluster}")
        self._links.connected(link, hello, self._welcome(now.clock_ms), now)

    def _welcome(self, clock_ms: int) -> Welcome:
        config, identity = self.config, self._aging.identity
        return Welcome(
            versions.OLDEST_DATA,
            config.cluster,
            config.node,
            config.region,
            identity.incarnation,
            clock_ms,
            config.release,
            versions.NEWEST,
            self.census.version,
            identity.age,
            identity.written_ms,
            list(identity.former),
            identity.seen,
            identity.standing,
            config.encrypts,
        )

    def disconnected(self, link: LinkId) -> None:
        self._links.disconnected(link)
        self._to_list.pop(link, None)
        self._outbox_reads = {key: ask for key, ask in self._outbox_reads.items() if key[0] != link}

    def write_delay_ms(self, link: LinkId) -> int:
        """Return for how long the write for a frame of this link may wait for others: see Pace."""
        return self._links.write_delay_ms(link, self.config.region)

    def tick(self, now: Now) -> None:
        """Call it every HEARTBEAT_INTERVAL_MS."""
        self._aging.tick(now)
        self._now = now
        if self._writing_ms is not None:
            self._writing_ms += HEARTBEAT_INTERVAL_MS
        self._links.tick(now)
        self.repairs.tick(now)
        self.copies.tick(now.monotonic_ms)
        self.holds.review(now.clock_ms)
        for link in list(self._to_list):
            self._list_page(link, first=False)
        self._read_outboxes(now)

    # --- messages --------------------------------------------------------------------------------------------------

    def receive(self, link: LinkId, messages: list[ToNode], now: Now) -> None:
        """Handles the messages of a frame. Raises ProtocolError: close the link.

        A process's messages are handled in the order in which it sent them, also over several links: see
        ``superseded``. No messages: a part of a large frame has come.
        """
        if not self._links.heard(link, now):
            return
        if not messages:
            self._links.echo(link)
        self._now = now
        if self._aging.given_up:
            messages = [message for message in messages if isinstance(message, Recovered | Ping)]
        if self._delegated.lacks_room:
            self._resume_delegated()
        if self._outbox_reads:
            self._read_outboxes(now)
        # Appends of different shards are logged in one loop and applied in another, which takes less CPU time
        logged: dict[ShardKey, Append] = {}
        for message in messages:
            if logged and (type(message) is not Append or message.shard in logged):
                self._commit_all(link, logged, now)
            try:
                if type(message) is not Append:
                    self._handlers[type(message)](self, link, message, now)
                elif self._append(link, message, now):
                    logged[message.shard] = message
            except DamagedError as error:  # the manager asks again, or asks another replica
                self.repairs.met(error)
        if logged:
            self._commit_all(link, logged, now)

    def _append(self, link: LinkId, message: Append, now: Now) -> bool:
        """Returns whether the replica has accepted it."""
        shard, pending = message.shard, self._pending
        replica = self.replicas.get(shard)
        if replica is None:
            pending.sends.append((link, Stale(shard, message.token, NO_TOKEN)))
            return False
        size_bytes = sum(map(len, message.entries))
        has_memory = self.room.memory.has_room_for_entries(size_bytes, pending.unwritten_bytes)
        if self.out_of_room or replica.suspended or not has_memory:
            self._refuse(link, message)
            return False
        pending.unwritten_bytes += size_bytes
        answer = append(replica, message, now)
        if not isinstance(answer, int):
            pending.changed(replica)
            pending.after_write.append((link, answer))
            return False
        pending.may_write(replica)
        if message.entries:
            copies_history = replica.retained.may_lack and self.copies.copies_history(replica)
            pending.appended[link, shard] = Appended(shard, message.token, answer, copies_history)
            self._meter.gathered[link] += size_bytes
            if self.copies.requests:  # the owner streams again: a copy would bring each entry a second time
                self.copies.forget(shard)
        return True

    def _commit_all(self, link: LinkId, logged: dict[ShardKey, Append], now: Now) -> None:
        for shard, message in logged.items():
            try:
                if message.want_results:
                    self._commit_and_report(link, message, now)
                else:
                    commit(self.replicas[shard], message, None)
            except DamagedError as error:
                self.repairs.met(error)
        logged.clear()

    def _commit_and_report(self, link: LinkId, message: Append, now: Now) -> None:
        replica, pending, room_bytes = self.replicas[message.shard], self._pending, RESULTS_BYTES_MAX
        if pending.results_room_bytes < room_bytes:
            room_bytes = max(SMALL_RESULTS_BYTES_MAX, pending.results_room_bytes)
        before, results = replica.committed.seq, EntryResults(room_bytes=room_bytes)
        commit(replica, message, results)
        has_news = replica.committed.seq > before or 0 < message.commit_seq <= replica.delegated_seq
        if has_news and not replica.suspended:
            # if no client waits for it, it shares a frame with Appended
            sends = pending.sends if results.awaited or not message.entries else pending.after_write
            sends.append((link, applied(replica, before, results, now)))
            if results.room_bytes >= 0:
                pending.results_room_bytes -= room_bytes - results.room_bytes

    def _delegate(self, link: LinkId, message: Delegate, now: Now) -> None:
        self._delegated.complete(message, self._aging.incarnation, now)

    def _refuse(self, link: LinkId, message: Append | Ask | Claim | Fence | Learn) -> None:
        """The disk is full, the replica is suspended, or there is no memory for it or for more unwritten entries."""
        self._pending.sends.append((link, NoRoom(message.shard, message.token)))

    def _ping(self, link: LinkId, message: Ping, now: Now) -> None:
        identity = self._aging.identity
        write_stalled = self.out_of_room or (self._writing_ms or 0) >= NO_PROGRESS_MS
        faults = Faults(write_stalled, tuple(self.census.quarantined[:TROUBLED_SHARDS_MAX]))
        reports = self._links.exchange_reports(link, message.etcd_report)
        load, unwritten = self.room.load, self._meter.unwritten_bytes(link) + self.room.unsaved_bytes
        pong = Pong(message.sent_at, now.clock_ms, load, identity.age, identity.written_ms, faults, reports, unwritten)
        if self.checked.damage:
            pong = replace(pong, damaged=self.repairs.lacking_peers(now))
        if self.lacking:
            pong, self.lacking = replace(pong, lacking=self.lacking), ()
        self._pending.sends.append((link, pong))

    def _peers(self, link: LinkId, message: Peers, now: Now) -> None:
        self.repairs.hear_of_peers(message, now)
        if (replica := self.replicas.get(message.shard)) is not None and replica.lacks_history:
            self.history_peers[message.shard] = message.addresses

    def _pulse(self, link: LinkId, message: Pulse, now: Now) -> None:
        self._links.pulsed(link, message, self._meter.expected_ms(now.monotonic_ms), now)

    def _pace(self, link: LinkId, message: Pace, now: Now) -> None:
        self._links.paced(link, message.interval_ms)

    def _relay(self, link: LinkId, message: Relay, now: Now) -> None:
        self._links.relay(link, message)

    def _claim(self, link: LinkId, message: Claim, now: Now) -> None:
        replica = self.replicas.get(message.shard)
        if replica is not None and replica.suspended:
            self._refuse(link, message)
            return
        refusal = Unsettled(message.shard, message.token) if replica is None else refuse_claim(replica, message)
        if refusal is None:
            self._fence(link, Fence(message.shard, message.token), now)
        else:
            self._pending.after_write.append((link, refusal))

    def _fence(self, link: LinkId, message: Fence, now: Now) -> None:
        replica = self.replicas.get(message.shard)
        is_suspended = replica is not None and replica.suspended
        if self.out_of_room or is_suspended:
            self._refuse(link, message)
            return
        if replica is None:
            replica = self._new_replica(message.shard)
        if replica.installing:
            return  # a snapshot is about to replace its log: the new owner will ask again
        self._links.check_version(link, replica.machine.version)  # the link may be older than the shard's version
        former, answer = replica.promised, fence(replica, message, self._aging.incarnation, now)
        if replica.promised == message.token:
            replica.holder = message.token, self._links.process(link)
        self._pending.changed(replica)
        self._pending.after_write.append((link, answer))
        if former not in (NO_TOKEN, replica.promised):
            # An idle owner would not notice that it is replaced, and receives would wait there in vain.
            self._pending.after_write += [(other, stale(replica, former)) for other in self._links.other_than(link)]

    def _new_replica(self, shard: ShardKey) -> Replica:
        replica = Replica(ReplicaRecord(shard), self.checked, self.config.log_retained_bytes, self.losses)
        self.replicas[shard] = replica
        return replica

    def _ask(self, link: LinkId, message: Ask, now: Now) -> None:
        replica = self.replicas.get(message.shard)
        if replica is None:
            self._pending.sends.append((link, Stale(message.shard, message.token, NO_TOKEN)))
            return
        if replica.suspended:
            self._refuse(link, message)
            return
        if message.outbox_max and self._pending.outbox_room_bytes <= 0:
            self._outbox_reads[link, message.shard] = replace(message, operations=[])
            message = replace(message, outbox_max=0)
        answer = answer_ask(replica, message, now, max(0, min(RESULTS_BYTES_MAX, self._pending.results_room_bytes)))
        if isinstance(answer, Answered):
            self._pending.outbox_room_bytes -= weight_bytes([one.content for one in answer.outbox])
            self._pending.results_room_bytes -= sum(result_bytes(result) for *_, result in answer.answers)
        self._pending.sends.append((link, answer))

    def _read_outboxes(self, now: Now) -> None:
        while self._outbox_reads and self._pending.outbox_room_bytes > 0:
            link, _ = key = next(iter(self._outbox_reads))
            try:
                self._ask(link, self._outbox_reads.pop(key), now)
            except DamagedError as error:
                self.repairs.met(error)

    def _confirm(self, link: LinkId, message: Confirm, now: Now) -> None:
        refused = [
            shard
            for shard, token in message.shards
            if (replica := self.replicas.get(shard)) is None or replica.promised != token
        ]
        answer = link, Confirmed(message.round, refused)
        if not self.store.can_be_taken_over:
            self._pending.sends.append(answer)
        elif not self.out_of_room:  # or answers would pile up; the owner asks again
            # another process may have promised a newer token in this node's name
            self._pending.needs_write = True
            self._pending.after_write.append(answer)

    def _fetch(self, link: LinkId, message: Fetch, now: Now) -> None:
        replica = self.replicas.get(message.shard)
        if replica is not None and replica.installing:
            return
        answer: Stale | Log = (
            Stale(message.shard, message.token, NO_TOKEN) if replica is None else fetch(replica, message)
        )
        self._pending.sends.append((link, answer))

    def _learn(self, link: LinkId, message: Learn, now: Now) -> None:
        replica = self.replicas.get(message.shard)
        if replica is None or replica.promised != message.token:
            promised = NO_TOKEN if replica is None else replica.promised
            self._pending.sends.append((link, Stale(message.shard, message.token, promised)))
            return
        if self.out_of_room or replica.suspended or (replica.blank and not self.room.memory.has_room):
            self._refuse(link, message)
            return
        if replica.diverged:
            self._pending.sends.append((link, Quarantined(message.shard, message.token, replica.quarantined)))
            return
        self.copies.learn(link, message, replica)

    def _inspect(self, link: LinkId, message: Inspect, now: Now) -> None:
        wanted = list(self.replicas) if message.shards is None else message.shards
        rest = [] if message.shards_max is None else wanted[message.shards_max :]
        found = [self.replicas[shard] for shard in wanted[: message.shards_max] if shard in self.replicas]
        shards = [inspect(replica, message.digest, message.queue, now, message.consumption) for replica in found]
        self._pending.sends.append((link, Inspected(message.request, self._aging.incarnation, shards, rest)))

    def _list_shards(self, link: LinkId, message: ListShards, now: Now) -> None:
        self._to_list[link] = list(self.replicas)
        self._list_page(link, first=True)

    def _list_page(self, link: LinkId, *, first: bool) -> None:
        left = self._to_list[link]
        found = filter(None, map(self.replicas.get, left[-SHARDS_LISTED_PER_TICK:]))
        del left[-SHARDS_LISTED_PER_TICK:]
        held = [replica for replica in found if replica.promised != NO_TOKEN and not replica.blank]
        named = [replica.shard for replica in held if replica.machine.queue.version]
        unnamed = tuple(replica.shard for replica in held if not replica.machine.queue.version)
        page = Shards(named, bool(left), first, unnamed)
        self._pending.after_write.append((link, page))  # what was erased has then left the disk
        if not left:
            del self._to_list[link]

    def _list_sources(self, link: LinkId, message: ListSources, now: Now) -> None:
        """The last page comes first. So sources that are forgotten meanwhile shift no page that is still to come."""
        replica = self.replicas.get(message.shard)
        if (
            replica is not None
            and replica.machine.version >= log_versions.EXPIRING_SOURCES
            and (sources := replica.machine.sources)
        ):
            end = len(sources) if message.left is None else max(0, min(message.left, len(sources)))
            left = max(0, end - SOURCES_PER_PAGE)
            page = list(islice(sources.items(), left, end))
            self._pending.sends.append((link, Sources(message.shard, page, replica.shard_ms(now), left)))

    def _erase(self, link: LinkId, message: Erase, now: Now) -> None:
        replica = self.replicas.get(message.shard)
        if replica is not None and (replica.blank or not message.if_blank):
            del self.replicas[message.shard]
            for part in (self._pending, self.copies, self.room, self.census, self.repairs):
                part.forget(message.shard)
            self._pending.erased.append(message.shard)
            with suppress(*DECODING_ERRORS):
                self._erased_forbidden |= forbids_region(replica.machine.queue, self.config.region)

    def take_forbidden_erasure(self) -> bool:
        """Returns whether the store has, since the last call, erased a queue that may not be in this node's region."""
        found = self._erased_forbidden and not self._pending.erased
        self._erased_forbidden &= not found
        return found

    def _retire(self, link: LinkId, message: Retire, now: Now) -> None:
        """Leaves a tombstone: a replica with an empty log, which still refuses older owners."""
        shard, token = message.shard, message.token
        replica = self.replicas.get(shard)
        if replica is not None and refuses_replaced_owner(replica, token):
            self._pending.after_write.append((link, Stale(shard, token, replica.promised)))
            return
        if replica is not None:
            doubt_tail(replica, token.epoch)
        if replica is None or not replica.blank:
            self._erase(link, Erase(shard), now)
            replica = self._new_replica(shard)
        self.copies.forget(shard)
        fence(replica, Fence(shard, token), self._aging.incarnation, now)
        retire(replica)
        self._pending.changed(replica)
        self._pending.after_write.append((link, Retired(shard, token)))

    def _remember(self, link: LinkId, message: RememberAges, now: Now) -> None:
        self._aging.remember(message)

    def _rename(self, link: LinkId, message: TakeIncarnation, now: Now) -> None:
        self._aging.rename(message, now)

    def _recovered(self, link: LinkId, message: Recovered, now: Now) -> None:
        self.hear_of_recovery(message.recovery)

    def hear_of_recovery(self, recovery: Recovery) -> None:
        self._aging.hear_of_recovery(recovery, has_logs=self.has_logs)

    @property
    def has_logs(self) -> bool:
        return not all(replica.blank for replica in self.replicas.values())

    def _hello(self, link: LinkId, message: Hello, now: Now) -> None:
        raise ProtocolError("Hello must be the first message of a link, and sent once")

    _handlers: dict[type, Callable[..., None]] = {
        Ping: _ping,
        Peers: _peers,
        Pulse: _pulse,
        Pace: _pace,
        Relay: _relay,
        Fence: _fence,
        Claim: _claim,
        Delegate: _delegate,
        Ask: _ask,
        Confirm: _confirm,
        Fetch: _fetch,
        Learn: _learn,
        Inspect: _inspect,
        Erase: _erase,
        Retire: _retire,
        RememberAges: _remember,
        TakeIncarnation: _rename,
        Recovered: _recovered,
        ListShards: _list_shards,
        ListSources: _list_sources,
        Hello: _hello,
    }

    # --- the log, for other nodes and for people -------------------------------------------------------------------

    def log_for(self, shard: ShardKey, after_seq: int) -> list[LogEntry] | None:
        """Committed entries for another node's Pull. []: there are no more. None: that node needs a snapshot."""
        replica = self.replicas.get(shard)
        if replica is not None and replica.retained.needed_after is not None and not replica.retained.is_far(after_seq):
            self.copies.keep_log(shard, after_seq)
        return None if replica is None else committed_log(replica, after_seq)

    def page_for(self, shard: ShardKey, after_seq: int, since_ms: int | None) -> LogPage | None:
        """A page of the operation log. None: there is no replica of the shard, or its log is being replaced."""
        replica = self.replicas.get(shard)
        if replica is None or replica.installing or not replica.has_machine:
            return None
        page = history.read_page(replica, after_seq, since_ms, self.horizon_ms(replica))
        return replace(page, default_ms=self.config.history_ms)

    def horizon_ms(self, replica: Replica) -> int:
        return history.horizon_ms(replica, self._now.clock_ms, self.config.history_ms)

    def share_log(self, share_bytes: int) -> None:
        """Each replica may keep so much of its log. Entries after its checkpoint need another before they can go."""
        for replica in self.replicas.values():
            retained, unsaved_bytes = replica.retained, replica.checkpoints.log_bytes
            retained.share_bytes = share_bytes
            if history.size_bytes(replica) > share_bytes and has_log_to_trim(replica):
                retained.trim(replica.checkpoint, kept=0, unsaved_bytes=unsaved_bytes)
                self._pending.changed(replica)
                if unsaved_bytes > share_bytes and retained.may_go(replica.checkpoint.seq + 1):
                    self.room.checkpoint_soon(replica.shard)

    def expire_history(self, replica: Replica) -> None:
        period_ms = history.period_ms(replica, self.config.history_ms) or history.CATCH_UP_MS
        self.expire_log(replica.shard, self._now.clock_ms - period_ms)

    def expire_log(self, shard: ShardKey, before_unix_ms: int) -> None:
        """Delete the committed entries that no history since this time needs. Raises DamagedError."""
        if (replica := self.replicas.get(shard)) and has_log_to_trim(replica):
            history.expire(replica, before_unix_ms)
            if is_dirty(replica):
                self._pending.changed(replica)

    # --- restores from a backup ------------------------------------------------------------------------------------

    def restorable(self, shard: ShardKey) -> Replica | None:
        """The shard's replica, or a new one. None if an owner has fenced it: no restore may touch it then."""
        replica = self.replicas.get(shard) or self._new_replica(shard)
        return replica if replica.promised == NO_TOKEN else None

    def restore_snapshot(self, replica: Replica, number: int, position: Position) -> None:
        """Installs the complete snapshot that is staged under ``number``."""
        begin_install(replica, number, position)
        self._pending.changed(replica)

    def restore_entries(self, replica: Replica, entries: list[LogEntry]) -> None:
        """Raises ProtocolError."""
        adopt(replica, entries)
        self._pending.changed(replica)

    # --- output ----------------------------------------------------------------------------------------------------

    @property
    def has_sends(self) -> bool:
        return bool(self._pending.sends)

    def take_sends(self) -> list[Outgoing]:
        """Messages that may be sent at once."""
        sends, self._pending.sends = self._pending.sends, []
        self._pending.results_room_bytes = TURN_RESULTS_BYTES_MAX
        self._pending.outbox_room_bytes = TURN_OUTBOX_BYTES_MAX
        return sends

    def take_batch(self) -> NodeBatch:
        """What must be written, and the messages to send after that. Write one batch at a time, in order."""
        pending = self._pending
        writes = [ShardWrite(shard, erase=True) for shard in pending.erased]
        pending.erased = []
        self.repairs.resume()
        if (saved := self.room.make_checkpoint(self.store)) is not None and not saved.suspended:
            self.copies.keep_recent_log(saved)
        for replica in pending.dirty.values():
            write = replica.writes.take(replica.committed.seq)
            if write is not None:
                writes.append(write)
        pending.dirty, pending.unwritten_bytes = {}, 0
        sends, pending.after_write = pending.after_write, []
        sends += [(link, message) for (link, _), message in pending.appended.items()]
        pending.appended = {}
        needs_write, pending.needs_write = pending.needs_write, False
        batch = NodeBatch(writes, sends, self._aging.take(self._now, writes=bool(writes)), needs_write)
        self._writing_ms = 0 if batch.must_be_written else None
        self._meter.batch_taken(self._now.monotonic_ms, is_written=batch.must_be_written, has_writes=bool(writes))
        return batch

    def written(self, batch: NodeBatch) -> FormerStore | None:
        """The batch is durable. If the store was found to be set back, returns what it was before."""
        former = self._writing_ms = None
        self._meter.batch_written(self._now.monotonic_ms)
        if batch.identity is not None:
            has_new_standing = batch.identity.standing != self._aging.identity.standing
            former = self._aging.written(batch.identity)
            if former is not None or has_new_standing:
                self._links.welcome_again(self._welcome(self._now.clock_ms))  # managers treat this as another store
        for write in batch.writes:
            replica = self.replicas.get(write.shard)
            if replica is None:
                continue
            replica.writes.written()
            if write.checkpoint is not None:
                checkpoint_written(replica)
                self._pending.touch(replica)
            if write.install is not None:
                self.copies.installed(replica, write.install)
        self._resume_delegated()
        return former

    def _resume_delegated(self) -> None:
        for message in self._delegated.take_waiting():
            try:
                self._delegated.complete(message, self._aging.incarnation, self._now)
            except DamagedError as error:
                self.repairs.met(error)

    def loaded(self, load: SnapshotLoad, machine: Machine | None) -> None:
        """The driver has read an installed snapshot."""
        if self.copies.awaited(load):
            self.repairs.replaced(load.replica.shard)
            self.copies.loaded(load, machine)
            self.room.reserve_memory(load.replica.shard, 0)
