"""Checks what no client can see: every replica's log, every commit, every store.

Model: subclasses of the production classes report to the run's ``Watch`` what they apply and commit.
Invariants checked here:
- An applied entry is the same on all replicas, and its owner or its delegate had committed it before.
- A promise that a node has sent survives a crash.
- Two owners never commit different entries under the same sequence number.
- Of the tokens of one epoch, at most one appends (owners.py). Each step of the argument for claims holds (claims.py).
- A committed entry is on the disks of a quorum, both of the set in etcd and of the sets that the owner counts.
- A node that joins a set holds all committed entries. No member retires.
- No receive is answered empty while messages are there.
- State machines with the same log have the same digest.
- Shards keep to their sizes (shards/sizes.py), and their time does not run ahead (shard_times.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from functools import partial
from itertools import permutations
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec

import distribution_manager.core.manager as manager_module
import distribution_manager.core.shard.leader as leader_module
import distribution_manager.core.shard.owner as owner_module
import shadow_nodes.core.node as node_module
import shadow_nodes.core.replica as replica_module
from distribution_manager.core import ownership as ownership_module
from distribution_manager.core.change_reasons import BUSIER_NODE, CLAIMED, FULLER_NODE
from distribution_manager.core.consensus.membership_changes import Membership, RecordChange
from distribution_manager.core.consensus.read_index import ReadIndex
from distribution_manager.core.consensus.replication_and_commit import Replication
from distribution_manager.core.consensus.takeover import Takeover
from distribution_manager.core.etcd.records import (
    QueueMetadata,
    ShardRecord,
    decode_record,
    queue_id_of,
    shard_record_key,
)
from distribution_manager.core.etcd.records import ReplicaId as ReplicaName
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.core.limits import STALL_MS
from distribution_manager.core.quorum import quorum
from distribution_manager.core.request import Request
from distribution_manager.core.sharding import send_routing
from distribution_manager.core.sharding.autoscaler import ShardAutoscaler
from distribution_manager.core.sharding.retry_lookup import recall_send
from shadow_nodes.core import checkpoint_scheduler, delegated_commits, replica_catch_up
from shadow_nodes.core.delegated_commits import DelegatedCommits
from shadow_nodes.core.machine import Machine
from shadow_nodes.core.machine.backlog.stored_content import StoredContent
from shadow_nodes.core.machine.idempotency.session_results import with_contents
from shadow_nodes.core.machine.tasks.ended_tasks import with_results
from shadow_nodes.core.replica import EntryResults, Replica
from shadow_nodes.core.replica_checkpoints import make_checkpoint
from shadow_nodes.core.replica_copying import commit_held, finish_install
from shadow_nodes.core.replica_fencing import refuse_claim
from shadowq.now import Now
from shadowq.protocol.commands import (
    Accept,
    Batch,
    Command,
    Configure,
    Content,
    Entry,
    Note,
    Open,
    Receive,
    Result,
    Send,
    Settle,
    ShardKey,
    Tick,
    decode_entry,
)
from shadowq.protocol.errors import CorruptError, DamagedError
from shadowq.protocol.limits import CLOCK_SKEW_MAX_MS
from shadowq.protocol.log_pages import LogPage
from shadowq.protocol.node_messages import (
    NO_TOKEN,
    Appended,
    Claim,
    Delegate,
    Fenced,
    LinkState,
    Position,
    Retired,
    Sightings,
    Stale,
    Token,
    ToManager,
    Unsettled,
)
from tests.simulation.history import Delay
from tests.simulation.late_appends import unwitnessed_pauses
from tests.simulation.shard_times import ShardTimes
from tests.simulation.shards import sizes
from tests.simulation.tasks.evidence import Applied

if TYPE_CHECKING:
    from tests.simulation.node_process import NodeProcess
    from tests.simulation.world import World

DIGEST_EVERY = 40
DIGEST_MESSAGES_MAX = 60
"""A digest reads the whole state. So states with more messages are checked only every DIGEST_EVERY entries."""
VIOLATIONS_MAX = 20


class ProgramFaultError(Exception):
    """The state machine fails on one entry, as on every replica that runs the same release."""


GROWING = Send | Accept | Open | Configure | Note | Settle
"""Commands that take no message away from receivers."""


class Watch:
    current: ClassVar[Watch | None] = None

    def __init__(self, world: World) -> None:
        self.world = world
        self.violations: list[tuple[str, str]] = []
        self.applied: dict[ShardKey, dict[int, Entry]] = {}
        self.results: dict[tuple[int, int], Applied] = {}
        """By (attempt, seq), for the checkers that read logs."""
        self.made_us: dict[tuple[int, int], int] = {}
        """When its owner made each entry, by (attempt, seq)."""
        self.commits: dict[ShardKey, int] = {}
        self.committed: dict[ShardKey, dict[int, bytes]] = {}
        self.digests: dict[tuple[ShardKey, int], str] = {}
        self.promised: dict[tuple[str, ShardKey], Token] = {}
        """The greatest token that each store has promised, by incarnation and shard."""
        self.reported_seq: dict[tuple[str, ShardKey, Token], int] = {}
        """The last entry of an owner's log that each store has confirmed, by incarnation, shard and token."""
        self.next_entry_fails = False
        """The next entry that is committed, in any shard, will be one of ``failing_entries``."""
        self.failing_entries: set[tuple[int, int]] = set()
        """(attempt, seq) of each entry on which the state machine fails."""
        self.confirmed_us: dict[tuple[int, str], int] = {}
        """By session and queue id: when a quorum last stood behind one of its receives or questions."""
        self.rotted: dict[tuple[ShardKey, int], Content] = {}
        """What damaged contents were. Each replica may lack another one of the same result."""
        self.replications: dict[int, Replication] = {}
        """By attempt."""
        self.delegated: dict[int, int] = {}
        """By attempt: the last entry that a replica has committed before its owner."""
        self.at_delegation: Callable[[str], None] | None = None
        """Is called once, with the region of the next owner that delegates an uncommitted entry."""
        self.times = ShardTimes(self)
        self.entries = 0
        self.suspicions = 0
        self.replica_moves = Counter[str]()
        self.digests_checked = 0

    def violation(self, check: str, text: str) -> None:
        if len(self.violations) < VIOLATIONS_MAX:
            self.violations.append((check, f"{self.world.loop.now_us / 1e6:.6f}s {text}"))

    # --- replicas --------------------------------------------------------------------------------------------------

    def on_applied(self, replica: Replica, entry: Entry) -> None:
        shard, seq = replica.shard, entry.seq
        if self.world.is_deleted(shard):
            return
        entries = self.applied.setdefault(shard, {})
        known = entries.get(seq)
        if known is None:
            entries[seq] = entry
            self.entries += 1
            if seq - 1 in entries:
                self.times.applied(shard, entries[seq - 1], entry)
            for operation in entry.operations:
                if type(operation.command) is Receive:
                    self.on_confirmed(entry.sessions[operation.session].id, shard)
            if seq > self.commits.get(shard, 0):
                self.violation("uncommitted", f"{shard}: entry {seq} applied, commits end at {self.commits.get(shard)}")
        elif known != entry:
            self.violation("agreement", f"{shard}: two entries {seq} applied: epochs {known.epoch} and {entry.epoch}")
        if seq % DIGEST_EVERY == 0 and replica.committed.seq == seq:
            self.check_digest(replica)

    def on_confirmed(self, session: int, shard: ShardKey) -> None:
        self.confirmed_us[session, queue_id_of(shard)] = self.world.loop.now_us

    def on_results(self, entry: Entry, results: list[Result | None]) -> None:
        """Clients may get their results from any replica."""
        key, now_us = (entry.attempt, entry.seq), self.world.loop.now_us
        first = self.results.setdefault(key, Applied(now_us, entry, [*results], self.made_us.get(key, now_us)))
        if first.results != results:
            self.violation("agreement", f"entry {entry.seq} has the results {first.results} and {results}")

    def log_of(self, shard: ShardKey) -> list[Applied]:
        return [self.results[entry.attempt, seq] for seq, entry in sorted(self.applied.get(shard, {}).items())]

    def check_digest(self, replica: Replica) -> None:
        if self.world.is_deleted(replica.shard):
            return
        if replica.quarantined:
            self.check_quarantine(replica)
            return
        if getattr(replica.store, "damaged", False):
            return  # a digest reads everything, so it would find damage earlier than a real node does
        if replica.machine.messages() > DIGEST_MESSAGES_MAX and replica.committed.seq % DIGEST_EVERY:
            return
        with suppress(DamagedError):
            self._compare_digest(replica)

    def _compare_digest(self, replica: Replica) -> None:
        self.digests_checked += 1
        sizes.check_bytes(self, replica.machine._state)
        key = (replica.shard, replica.committed.seq)
        digest = replica.machine.digest()
        if self.digests.setdefault(key, digest) != digest:
            self.violation("digest", f"{replica.shard}: digests differ at {replica.committed.seq}")

    def check_quarantine(self, replica: Replica) -> None:
        if replica.suspended and getattr(replica.store, "has_rotted", False):
            return
        if ProgramFaultError.__name__ not in replica.quarantined:
            self.violation("quarantine", f"{replica.shard}: {replica.quarantined}")

    def page_read(self, shard: ShardKey, page: LogPage) -> None:
        """The operation log shows only entries that were applied."""
        known = self.applied.get(shard, {})
        for data in page.entries:
            entry = decode_entry(data)
            if known.get(entry.seq) != entry and not self.world.is_deleted(shard):
                self.violation("agreement", f"{shard}: the operation log has another entry {entry.seq}")

    def node_sent(self, node: NodeProcess, message: ToManager) -> None:
        """Remembers what a node has promised and confirmed. It must still be true after any crash."""
        if isinstance(message, Fenced | Appended | Retired):
            name = (node.incarnation, message.shard)
            before = self.promised.get(name, message.token)
            self.promised[name] = max(message.token, before)
            # an Appended may be sent a little late, after a newer promise
            stale = message.token < before and not isinstance(message, Appended)
            if stale and not self.world.is_deleted(message.shard):
                self.violation("promise", f"{node.name} promised {before} and then the older {message.token}")
            self._note_log_end(node, message)
        elif isinstance(message, Sightings):
            self.suspicions += sum(one.state is LinkState.SUSPECT for one in message.sightings)

    def _note_log_end(self, node: NodeProcess, message: Fenced | Appended | Retired) -> None:
        shard, token = message.shard, message.token
        if not isinstance(message, Retired):
            seq = message.seq if isinstance(message, Appended) else message.last.seq
            name = (node.incarnation, shard, token)
            self.reported_seq[name] = max(seq, self.reported_seq.get(name, 0))
            return
        self.world.claims.retired(node.incarnation, shard, token.attempt)
        record = self.record(shard)
        replica = ReplicaName(node=node.name, incarnation=node.incarnation)
        member = record is not None and record.token == token and replica in record.replicas
        if member and not self.world.faults.etcd_is_outdated():
            self.violation("retired", f"{shard}: {node.name} retired under {token}, but is a member of the set")

    def record(self, shard: ShardKey) -> ShardRecord | None:
        """The shard's record in etcd, without the simulation's unreadable values."""
        key = shard_record_key(shard)
        item = self.world.cluster.slips.get(key) or self.world.cluster._items.get(key)
        return None if item is None else decode_record(ShardRecord, item.key, item.value)

    def forget_promises(self, incarnation: str) -> None:
        """This store was set back to an older state.

        What it had confirmed before still counts, as that of a lost disk does.
        """
        self.promised = {name: token for name, token in self.promised.items() if name[0] != incarnation}
        self.world.claims.set_back(incarnation)

    def node_started(self, node: NodeProcess) -> None:
        if self.world.losses:
            self.world.losses.counters.append((node.name, node.core.losses))
        for replica in node.core.replicas.values():
            self.check_digest(replica)
        for (incarnation, shard), promised in self.promised.items():
            if incarnation == node.incarnation and not self.world.is_deleted(shard):
                replica = node.core.replicas.get(shard)
                remembered = NO_TOKEN if replica is None else replica.promised
                if remembered < promised:
                    self.violation("promise", f"{node.name} promised {promised}, but remembers {remembered}")

    # --- empty answers ---------------------------------------------------------------------------------------------

    def ready(self, shard: ShardKey) -> tuple[int, int]:
        """(seq, number of messages that can be received) of the replica that has applied most."""
        replicas = [node.core.replicas.get(shard) for node in self.world.node_list if node.alive]
        applied = [item for item in replicas if item is not None and not (item.installing or item.quarantined)]
        if not applied:
            return 0, 0
        newest = max(applied, key=lambda replica: replica.committed.seq)
        try:
            return newest.committed.seq, newest.machine.summary(newest.machine.now_ms).ready
        except CorruptError:  # a summary reads pages of tasks, and the node has not met the damage yet
            return 0, 0

    def empty_answer(self, shard: ShardKey, since: tuple[int, int]) -> None:
        """A receive was answered empty. ``since`` is the result of ``ready`` when the receive arrived."""
        seq, ready = since
        entries = self.applied.get(shard, {})
        after = [entries[number] for number in range(seq + 1, max(entries, default=0) + 1) if number in entries]
        kept = all(isinstance(item.command, GROWING) for entry in after for item in entry.operations)
        kept &= not any(
            type(item.command) is Configure and item.command.settings.pause
            for entry in after
            for item in entry.operations
        )
        if ready and kept and not self.world.history.may_fall_short and not self.world.is_deleted(shard):
            self.violation("empty", f"{shard}: empty, though {ready} messages were ready since entry {seq}")

    # --- owners ----------------------------------------------------------------------------------------------------

    def on_commit(self, replication: Replication, before: int) -> None:
        shard, seq = replication.shard, replication.commit_seq
        if self.world.is_deleted(shard):
            return
        committed = self.committed.setdefault(shard, {})
        newest = replication.position_at(seq)
        if self.next_entry_fails and newest is not None and seq > self.commits.get(shard, 0):
            # no replica has applied it yet
            self.next_entry_fails = False
            self.failing_entries.add((newest.attempt, seq))
        self.commits[shard] = max(seq, self.commits.get(shard, 0))
        for item in replication.window:
            place = item.position.seq
            if place > seq:
                break
            if place > before:
                known = committed.setdefault(place, item.data)
                if known is not item.data and known != item.data:
                    epochs = decode_entry(known).epoch, item.position.epoch
                    self.violation("owners", f"{shard}: epochs {epochs} committed different entries {place}")
        record = self.record(shard)
        ours = record is not None and (
            record.token == replication.token or self.world.owners.is_ahead(replication.token, record)
        )
        in_force = [record.replicas] if record is not None and ours and not self.world.etcd_is_outdated() else []
        for voters in {*replication.voters.sets, *in_force}:
            self._check_held(replication, voters)

    def on_delegated(self, position: Position) -> None:
        """A replica commits by itself. All that is required of an owner's commit has to hold."""
        replication = self.replications.get(position.attempt)
        if replication is not None and position.seq > self.commits.get(replication.shard, 0):
            self.delegated[position.attempt] = position.seq
            self.world.coverage.reach("a replica commits before its owner")
            self.on_commit(_with_commit(replication, position.seq), replication.commit_seq)

    def owner_lacks_commit(self, attempt: int) -> bool:
        """Whether a replica has committed more than this owner knows. A mutation aims at that moment."""
        return attempt in self.delegated and self.delegated[attempt] > self.replications[attempt].commit_seq

    def on_change(self, replication: Replication, before: ShardRecord, after: ShardRecord) -> None:
        """An owner asks etcd to change the replica set. A new member must already hold all committed entries."""
        shard, seq = replication.shard, replication.commit_seq
        if (delegated := self.delegated.get(replication.token.attempt, 0)) > seq and not self.world.is_deleted(shard):
            self._check_held(_with_commit(replication, delegated), after.replicas)
        for newcomer in set(after.replicas) - set(before.replicas):
            node = self.world.nodes[newcomer.node]
            if node.corrupted or node.lost or node.incarnation != newcomer.incarnation or self.world.is_deleted(shard):
                continue
            state = node.store._shards.get(shard)
            promised, last_seq = (NO_TOKEN, 0) if state is None else (state.record.promised, state.record.last.seq)
            replica = None if not node.alive else node.core.replicas.get(shard)
            if replica is not None:
                promised, last_seq = max(promised, replica.promised), min(last_seq, replica.log.last.seq)
            if last_seq < seq and promised <= replication.token:
                self.violation("admission", f"{shard}: {node.name} joins with {last_seq} of {seq} entries")

    def _check_held(self, replication: Replication, voters: tuple[ReplicaName, ...]) -> None:
        shard, seq = replication.shard, replication.commit_seq
        held = 0
        for voter in voters:
            node = self.world.nodes[voter.node]
            if node.corrupted or node.lost or node.incarnation != voter.incarnation:
                # its store is lost or damaged; it counts if it held the entry before
                held += self.reported_seq.get((voter.incarnation, shard, replication.token), 0) >= seq
                continue
            state = node.store._shards.get(shard)
            if state is not None and state.record.retired and state.record.promised > replication.token:
                held += 1  # it held the entry when it confirmed it; a later owner has removed it since
                continue
            if state is None or state.record.last.seq < seq:
                continue
            if seq <= state.record.log_start.seq or state.position_at(seq).epoch == replication.token.epoch:
                held += 1
        if held < quorum(len(voters)):
            self.violation(
                "durability", f"{shard}: entry {seq} is committed, but only on {held} of {len(voters)} disks"
            )


def _with_commit(replication: Replication, seq: int) -> Replication:
    ahead = copy(replication)
    ahead.commit_seq = seq
    return ahead


class WatchedReplica(Replica):
    def advance(self, seq: int, results: EntryResults | None) -> None:
        before = self.committed.seq
        if seq <= before:
            return
        # A suspended replica has put an entry aside.
        entries = [self.unapplied[number].entry for number in range(before + 1, seq + 1) if number in self.unapplied]
        super().advance(seq, results)
        watch = Watch.current
        assert watch is not None
        if self.quarantined:
            watch.check_quarantine(self)
        for entry in entries[: self.committed.seq - before]:
            watch.on_applied(self, entry)


def _commit_held(replica: Replica, position: Position) -> bool:
    if Watch.current is not None and position.seq == replica.delegated_seq:
        Watch.current.on_delegated(position)
    return commit_held(replica, position)


def _refuse_claim(replica: Replica, message: Claim) -> Stale | Unsettled | None:
    refusal = refuse_claim(replica, message)
    if refusal is None and message.token != replica.promised and Watch.current is not None:
        Watch.current.world.claims.granted(replica.store.identity.incarnation, replica.log.last, message)
    return refusal


def _make_checkpoint(replica: Replica, *, trim_log: bool) -> None:
    make_checkpoint(replica, trim_log=trim_log)
    if Watch.current is not None and Watch.current.world.plan.tasks is None:  # tiny pages make many checkpoints
        Watch.current.check_digest(replica)


def _finish_install(replica: Replica, machine: Machine) -> None:
    finish_install(replica, machine)
    if Watch.current is not None:
        Watch.current.check_digest(replica)


class WatchedDelegatedCommits(DelegatedCommits):
    def complete(self, message: Delegate, incarnation: str, now: Now) -> None:
        """The next owner would lift the quarantine of a replica that has taken a former one's word."""
        replica = self._replicas.get(message.shard)
        was_well = replica is not None and not replica.quarantined
        super().complete(message, incarnation, now)
        if Watch.current is not None and replica is not None and was_well and replica.diverged:
            Watch.current.check_quarantine(replica)


class WatchedMachine(Machine):
    def apply(self, entry: Entry, *, wants_results: bool = True) -> list[Result | None]:
        """A failure leaves a state that is half changed."""
        if Watch.current is not None and (entry.attempt, entry.seq) in Watch.current.failing_entries:
            before = self.applied
            half = entry.operations[: len(entry.operations) // 2]
            super().apply(msgspec.structs.replace(entry, operations=half))
            self.applied = before
            raise ProgramFaultError
        held = self.messages() if self._keeps_all(entry) else 0
        results = super().apply(entry, wants_results=wants_results)
        if Watch.current is not None and held and self.messages() < held:
            Watch.current.violation("expiry", f"entry {entry.seq} has deleted messages of a paused queue")
        if Watch.current is not None and Watch.current.world.plan.is_judged_by_logs:
            with suppress(DamagedError):
                Watch.current.on_results(entry, [self._as_answered(Watch.current, one) for one in results])
        return results

    def _keeps_all(self, entry: Entry) -> bool:
        """Whether the queue is paused, and the entry asks for no message's end. Tasks have their ledger."""
        pause = self.settings.pause
        if pause is None or pause.until_unix_ms <= entry.unix_ms or self._base.task_mode:
            return False
        return all(isinstance(one.command, Send | Accept | Receive | Tick) for one in entry.operations)

    def _as_answered(self, watch: Watch, result: Result | None) -> Result | None:
        if watch.rotted and type(result) is Batch:
            shard = self._base.table._rows.shard
            messages = [
                msgspec.structs.replace(one, content=watch.rotted.get((shard, one.key), one.content))
                if type(one.content) is StoredContent
                else one
                for one in result.messages
            ]
            result = Batch(messages, result.until_ms)
        return with_results(self._base, with_contents(result))

    def _execute(self, session: int, counter: int, command: Command) -> Result | None:
        state = self._state
        has_size = state.settings.messages_max or state.settings.bytes_max
        if Watch.current is None or not (has_size and isinstance(command, Send)):
            return super()._execute(session, counter, command)
        before = sizes.held_by(state)
        result = super()._execute(session, counter, command)
        if evicted := sizes.check_send(Watch.current, state, command, before, result, send=(session, counter)):
            Watch.current.world.history.evictions[session, counter] = evicted
        return result


class WatchedReadIndex(ReadIndex):
    def vote(self, number: int, node: str, replication: Replication) -> list[Request]:
        confirmed = super().vote(number, node, replication)
        if Watch.current is not None:
            for request in confirmed:
                Watch.current.on_confirmed(request.session, request.shard)
        return confirmed


class WatchedReplication(Replication):
    def append(self, data: bytes) -> int:
        if Watch.current is not None:
            Watch.current.world.owners.appends(self.shard, self.token, self._env.me)
            Watch.current.replications[self.token.attempt] = self
            entry = decode_entry(data)
            Watch.current.world.claims.made(self.last, entry)
            if Watch.current.world.losses:
                Watch.current.world.losses.made(self.shard, entry)
        seq = super().append(data)
        if Watch.current is not None:
            Watch.current.made_us[self.token.attempt, seq] = Watch.current.world.loop.now_us
        return seq

    def refused(self, node: str) -> None:
        if Watch.current is not None:
            Watch.current.world.owners.time_refused(self.shard, self.token, node)
        super().refused(node)

    def advance(self) -> bool:
        before = self.commit_seq
        window = list(self.window) if Watch.current is not None else []
        advanced = super().advance()
        if advanced and Watch.current is not None:
            # ``advance`` trims the entries that it commits: show the watch the window with them
            kept, self.window = self.window, window  # type: ignore[assignment]
            Watch.current.on_commit(self, before)
            Watch.current.world.claims.committed(self)
            self.window = kept
        return advanced


class WatchedMembership(Membership):
    def _begin(self, wanted: RecordChange) -> Transaction:
        if Watch.current is not None and wanted.cause != CLAIMED:
            Watch.current.world.owners.changes(self._shard, self.record.token, "record")
        if not self.busy and Watch.current is not None:
            Watch.current.on_change(self._replication, self.record, wanted.record)
            if wanted.cause in {BUSIER_NODE, FULLER_NODE}:
                Watch.current.replica_moves[wanted.cause] += 1
        transaction = super()._begin(wanted)
        if Watch.current is not None and wanted.record.replicas != self.record.replicas:
            Watch.current.world.claims.changes_set(self._replication, self.record, transaction.compares[0])
        return transaction


def _longest_latency_us(world: World) -> int:
    return max(max(row.values()) for row in world.plan.latency_us.values())


def _own_steps_back(world: World, takeover: Takeover) -> list[tuple[int, int]]:
    """If every quorum needs a replica that has restarted with its clock set back, periods last that much longer."""
    votes = [name for name, one in takeover.fenced.items() if takeover.time.members.get(name) == one.incarnation]
    if len(votes) > takeover.time.quorum:
        return []
    all_set_ms, now_us = sum(step_ms for _, step_ms in world.history.clock_steps), world.loop.now_us
    restarted = (world.processes[name] for name in votes if takeover.fenced[name].leeway_ms is None)
    behind_ms = (all_set_ms - node.clock.offset_ms for node in restarted)
    return [(now_us - one * 1_000, now_us) for one in behind_ms if one > CLOCK_SKEW_MAX_MS]


class WatchedLeader(leader_module.Leader):
    """It skips flushes and alarms for speed. Other traffic would hide one that is missing."""

    def open(self, takeover: Takeover, *others: Any) -> None:
        if Watch.current is not None:
            world = Watch.current.world
            world.watch.times.taken(takeover, self._env.now.monotonic_ms)
            waited = {node.name: node.waited[self.shard] for node in world.node_list if self.shard in node.waited}
            lost = unwitnessed_pauses(takeover.fenced, waited) + _own_steps_back(world, takeover)
            answers = takeover.fenced.values()
            last = max(one.last for one in answers)
            witnesses = sum(one.last == last and one.leeway_ms is not None for one in answers)
            if last.seq and 2 * sum(one.leeway_ms is None for one in answers) >= len(answers):
                world.history.after_restarts.append((world.loop.now_us, queue_id_of(self.shard), witnesses))
            links = {way for node in takeover.fenced for way in permutations((self._env.me.manager, node))}
            if slow := [factor for way, factor in world.network.slow.items() if way in links]:
                # A clock is read only as exactly as its link's round trip allows.
                blur_ms = min((most - least for least, most in takeover.time._witnesses()), default=0)
                trip_us = 2 * max(slow) * _longest_latency_us(world)
                lost.append((world.loop.now_us - min(blur_ms * 1_000, trip_us), world.loop.now_us))
            world.network.hold_ups += [Delay(*span, queue_id_of(self.shard)) for span in lost]
        super().open(takeover, *others)

    def receive(self, node: str, message: Any) -> None:
        before = self.replication.delegated_seq
        super().receive(node, message)
        self._check_alarm()
        watch = Watch.current
        if watch and watch.at_delegation and self.replication.delegated_seq > max(before, self.replication.commit_seq):
            strike, watch.at_delegation = watch.at_delegation, None
            strike(self._env.region)

    def flush(self, sets_alarm: bool) -> bool:
        wanted = super().flush(sets_alarm)
        self._check_alarm()
        if Watch.current is not None:
            waiting = self.sequencer.internal
            Watch.current.world.claims.believes(self.replication, waiting, settled=self.membership._settled)
        return wanted

    def _check_alarm(self) -> None:
        timers, now_ms = self._env.timers, self._env.now.monotonic_ms
        if self.deposed or self.shard in timers.changed:
            return
        checks_ms = (at_ms for at_ms, _, target in timers._heap if target == self.results._wake_if_needed)
        needs_alarm = self.results.waiting and not any(at_ms <= now_ms + STALL_MS for at_ms in checks_ms)
        waits = self.sequencer.waiting or needs_alarm or self.read_index.under_way
        if waits or self.replication.awaits_follower:
            alarm = timers._alarms.get(self.shard)
            assert alarm is not None, "an owner waits without an alarm"
            assert alarm[0] <= now_ms + STALL_MS, "an owner waits with a late alarm"


class WatchedOwnership(manager_module.Ownership):
    def _take(self, takeover: Takeover, cause: str) -> owner_module.ShardOwner:
        if Watch.current is not None and Watch.current.world.patience:
            Watch.current.world.patience.begins(self._env, takeover.shard, cause)
            takeover.judge = partial(Watch.current.world.patience.locks, self._env, takeover.shard, cause)
        return super()._take(takeover, cause)


class WatchedTakeover(Takeover):
    judge: Callable[[], None] | None = None

    def _begin_lock(self, **named: Any) -> None:
        if self.judge is not None:
            self.judge()
        super()._begin_lock(**named)


def watched_recall(router: Any, home: str, *others: Any, missing: Callable[[int], None], **named: Any) -> None:
    def looked_up(attempt: int) -> None:
        if Watch.current is not None:
            Watch.current.world.verdicts.looked_up(router._env.me, home)
        missing(attempt)

    recall_send(router, home, *others, missing=looked_up, **named)


class WatchedAutoscaler(ShardAutoscaler):
    def _write(self, before: QueueMetadata, after: QueueMetadata, records: list[Put]) -> None:
        if Watch.current is not None and after.layout_number > before.layout_number:
            Watch.current.world.owners.changes(before.home, self._ownership.owners[before.home].record.token, "layout")
        super()._write(before, after, records)


@contextmanager
def watching(watch: Watch) -> Iterator[None]:
    places: list[tuple[Any, str, Any]] = [
        (manager_module, "ShardAutoscaler", WatchedAutoscaler),
        (manager_module, "Ownership", WatchedOwnership),
        (ownership_module, "Takeover", WatchedTakeover),
        (send_routing, "recall_send", watched_recall),
        (node_module, "Replica", WatchedReplica),
        (node_module, "refuse_claim", _refuse_claim),
        (delegated_commits, "commit_held", _commit_held),
        (checkpoint_scheduler, "make_checkpoint", _make_checkpoint),
        (replica_catch_up, "finish_install", _finish_install),
        (node_module, "DelegatedCommits", WatchedDelegatedCommits),
        (replica_module, "Machine", WatchedMachine),
        (owner_module, "Leader", WatchedLeader),
        (leader_module, "Replication", WatchedReplication),
        (leader_module, "ReadIndex", WatchedReadIndex),
        (leader_module, "Membership", WatchedMembership),
    ]
    before = [(module, name, getattr(module, name)) for module, name, _ in places]
    for module, name, value in places:
        setattr(module, name, value)
    Watch.current = watch
    try:
        yield
    finally:
        Watch.current = None
        for module, name, value in before:
            setattr(module, name, value)
