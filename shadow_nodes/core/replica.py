"""One shard's replica on this node: its promise to an owner, its log, and its state machine.

Model: the log is a committed prefix and an uncommitted tail, which an owner may still replace. ``matched`` is the last
entry that the owner of the promised token has placed or confirmed here. Entries after it may be a former owner's.
Invariants:
- Only committed entries are applied.
- One that needs a damaged record is *suspended*: it keeps its log and its promise, and answers no owner.
The modules beside this one work on a Replica: replica_fencing.py, replica_appending.py, replica_answers.py,
replica_copying.py and replica_checkpoints.py.
"""

from collections.abc import Sequence

import msgspec

from shadow_nodes.core.async_losses import Losses
from shadow_nodes.core.checkpoint_policy import CheckpointPolicy
from shadow_nodes.core.machine import Machine, log_versions
from shadow_nodes.core.machine.checkpoints.rows import READ_ON_DEMAND, StoredRows
from shadow_nodes.core.response_size import result_bytes
from shadow_nodes.core.retained_log import RetainedLog
from shadow_nodes.core.shard_clock import ShardClock
from shadow_nodes.core.store_interface import LogEntry, ReplicaRecord, Store
from shadow_nodes.core.write_buffer import WriteBuffer
from shadowq.now import Now
from shadowq.protocol.commands import ANSWERED_BY_COMMIT, Entry, Result, Upgrade, decode_entry, encode
from shadowq.protocol.errors import CorruptError, DamagedError, UnreadableError
from shadowq.protocol.limits import (
    APPEND_BYTES_MAX,
    CLOCK_SKEW_MAX_MS,
    CONTENT_BYTES_MAX,
    LAG_MS_MAX,
    RESULTS_BYTES_MAX,
)
from shadowq.protocol.node_messages import LOG_START, Position, Token

DEAD_LETTER_ENTRIES_MAX = 256
"""As many as an owner has under way."""

SUSPENDED = "waiting for a repair from other nodes: "


class EntryResults(msgspec.Struct):
    """What the owner wants to know about entries that were applied: see Applied."""

    results: list[tuple[int, int, Result]] = msgspec.field(default_factory=list)
    dead_letters: list[tuple[int, int, int]] = msgspec.field(default_factory=list)
    awaited: bool = False
    """Whether a client may wait for them. The commit itself answers a standard queue's sends and deletes."""
    room_bytes: int = RESULTS_BYTES_MAX
    """For further results. Negative: they do not fit, or one is damaged, and none is kept."""

    def add(self, entry: Entry, results: list[Result | None], machine: Machine) -> None:
        """The machine has just applied the entry."""
        for index, last in machine.dead_letters:
            self.dead_letters.append((entry.seq, index, last))
        for operation in entry.operations:
            self.awaited = self.awaited or type(operation.command) not in ANSWERED_BY_COMMIT or machine.settings.fifo
        if results.count(None) == len(results):
            return
        found = [(entry.seq, index, result) for index, result in enumerate(results) if result is not None]
        self.room_bytes -= sum(result_bytes(result) for _, _, result in found)
        if machine.unread_seq == entry.seq:
            self.room_bytes = -1
        if self.room_bytes < 0:
            self.results.clear()
        else:
            self.results += found


class UnappliedEntry(msgspec.Struct, frozen=True, gc=False):
    """A decoded entry that is not applied yet."""

    entry: Entry
    size_bytes: int


class Install(msgspec.Struct, frozen=True, gc=False):
    """A staged snapshot of ``position``. Once it is installed, the log ends with ``last``."""

    number: int
    position: Position
    last: Position

    def commit_seq(self, committed_seq: int) -> int:
        """A suspended replica may have committed a part of the tail."""
        return max(self.position.seq, min(committed_seq, self.last.seq))


class Replica:
    """Methods are given the time. They collect what must be written in ``writes``."""

    __slots__ = (  # without them, CPython is slow to read more than 30 attributes
        "__dict__", "__weakref__", "_timed_due_ms", "_timed_seq", "_to_load", "_was_due_seq", "checkpoint",
        "checkpoint_waits", "checkpoints", "clock", "committed", "contents_bytes_max", "dead_letter_seqs",
        "delegated_seq", "diverged", "holder", "install", "installing", "log", "losses", "machine", "matched",
        "may_be_relearning", "promised", "quarantined", "retained", "retired", "shard", "skips_damage", "store",
        "suspended", "unapplied", "writes",
    )  # fmt: skip

    def __init__(self, record: ReplicaRecord, store: Store, log_retained_bytes: int, losses: Losses) -> None:
        """Loads the checkpoint and replays the log up to the recorded commit.

        Raises CorruptError, UnreadableError, OSError.
        """
        self.contents_bytes_max = 0
        """This shard's part of the memory that the node has for contents. It has none while its log is replayed."""
        self.shard = record.shard
        self.promised = record.promised
        self.holder: tuple[Token, tuple[str, int]] | None = None
        """A promised token, and the manager and process that got the promise. It is not stored."""
        self.retired = record.retired
        self.may_be_relearning = record.retired
        """It has left its set once, and may be copying the log anew. A part of that log may end with a former set."""
        self.quarantined = ""
        self.diverged = False
        """It is quarantined because it has committed a history that differs from its owner's."""
        self.suspended = False
        """It is quarantined until damage is repaired: see integrity/repairs.py."""
        self._to_load: ReplicaRecord | None = None
        """What ``resume`` loads, if the state machine was dropped."""
        self.checkpoint_waits = False
        """For the repair of a content that it would copy."""
        self.delegated_seq = 0
        """The last entry that it may have applied before its owner knew of the commit."""
        self.dead_letter_seqs: tuple[int, ...] = ()
        """The last applied entries in which a receive made dead letters."""
        self.store = store
        self.losses = losses
        self.writes = WriteBuffer(self.shard)
        self.retained = RetainedLog(self.shard, store, self.writes, log_retained_bytes)
        self.checkpoints = CheckpointPolicy(store, self.retained)
        self.clock = ShardClock()
        self.install = Install(0, LOG_START, LOG_START)
        self.load(record)
        self.contents_bytes_max = CONTENT_BYTES_MAX
        self.release_contents()

    def load(self, record: ReplicaRecord, machine: Machine | None = None) -> None:
        """Load the replica from its record. ``machine`` is the checkpoint's state machine, if it is loaded already."""
        if not record.checkpoint.seq <= record.commit_seq <= record.last.seq:
            raise UnreadableError(f"shard {self.shard}: checkpoint, commit and log end are out of order: {record}")
        self.log = self.retained.load(record)
        self.checkpoint = record.checkpoint
        self.checkpoints.begin_at(record.checkpoint.seq)
        self.installing = False
        self.skips_damage = False
        """No repair is in sight, so receives are answered without their damaged messages."""
        self.unapplied: dict[int, UnappliedEntry] = {}
        self._was_due_seq = self._timed_seq = self._timed_due_ms = 0
        """See ``due_seq``."""
        self.committed = record.checkpoint
        self.matched = 0
        self.quarantined, self.suspended, self._to_load = "", False, None
        try:
            self._replay(record, machine)
        except DamagedError as error:
            self.suspend(str(error))
        if self.suspended:
            self.committed, self._to_load = self.log.at(record.commit_seq), record

    def _replay(self, record: ReplicaRecord, machine: Machine | None) -> None:
        self.machine = self.read_machine(record.checkpoint) if machine is None else machine
        self.release_contents()
        after = record.checkpoint.seq
        while after < record.last.seq:
            chunk = self.store.read_log(self.shard, after, record.last.seq, APPEND_BYTES_MAX)
            if not chunk or chunk[0].seq != after + 1:
                raise UnreadableError(f"shard {self.shard}: the log lacks the entry after {after}")
            for item in chunk:
                self.unapplied[item.seq] = UnappliedEntry(self._read_entry(item), len(item.data))
            after = chunk[-1].seq
            self.advance(min(after, record.commit_seq), None)

    def read_machine(self, checkpoint: Position) -> Machine:
        """Loads the state machine from the store's rows, which are those of this checkpoint. May run in another thread.

        Raises CorruptError, UnreadableError, OSError.
        """
        rows = self.store.read_rows(self.shard, READ_ON_DEMAND) if checkpoint != LOG_START else ()
        return Machine.load(checkpoint, rows, StoredRows(self.store, self.shard))

    def _read_entry(self, item: LogEntry) -> Entry:
        """Decodes an entry of the store's log. Whichever release stored it could decode it."""
        try:
            return decode_entry(item.data)
        except (msgspec.MsgspecError, ValueError) as error:
            raise UnreadableError(f"shard {self.shard}: log entry {item.seq} cannot be decoded: {error}") from error

    @property
    def time_ms(self) -> int:
        """The time of the newest entry in the log. Times never decrease along the log."""
        newest = self.unapplied.get(self.log.last.seq)
        return self.machine.now_ms if newest is None else newest.entry.now_ms

    @property
    def unix_offset_ms(self) -> int:
        """How far Unix time was ahead of the shard's time at the newest entry in the log."""
        newest = self.unapplied.get(self.log.last.seq)
        return self.machine.unix_offset_ms if newest is None else newest.entry.unix_offset_ms

    def has_shard_time(self, arriving: Sequence[Entry] = ()) -> bool:
        """Return whether the log, with the ``arriving`` entries, is stamped with shard time and not with Unix time.

        That begins with the Upgrade itself, which is in every new shard's first entry. Measured by a Unix clock until
        it is applied, it might never be committed.
        """
        return self.machine.version >= log_versions.SHARD_TIME or any(
            isinstance(operation.command, Upgrade) and operation.command.version >= log_versions.SHARD_TIME
            for entry in (*arriving, *(item.entry for item in self.unapplied.values()))
            for operation in entry.operations
        )

    def shard_ms(self, now: Now) -> int:
        """The shard's time now. In version 1 that is the Unix time of this node."""
        if not self.has_shard_time():
            return now.clock_ms
        return self.clock.shard_ms(self.time_ms, self.unix_offset_ms, now)

    def too_late(self, time_ms: int, now: Now, arriving: Sequence[Entry] = ()) -> bool:
        """Return whether the present owner's time is too far ahead of this node's clocks."""
        if time_ms <= self.clock.allowed_ms:
            return False
        if not self.has_shard_time(arriving):
            return time_ms > now.clock_ms + CLOCK_SKEW_MAX_MS
        return self.clock.too_late(time_ms, self.time_ms, self.unix_offset_ms, now)

    @property
    def lacks_history(self) -> bool:
        return self.retained.may_lack and self.machine.version >= log_versions.HISTORY

    @property
    def blank(self) -> bool:
        """It has nothing but its promise: it is new, or the tombstone of a replica that left its set."""
        return self.log.last == LOG_START and not self.installing

    # --- commit and apply ------------------------------------------------------------------------------------------

    def advance(self, seq: int, results: EntryResults | None) -> None:
        """Commits and applies the entries up to ``seq``."""
        if seq <= self.committed.seq or self.quarantined:
            return
        for number in range(self.committed.seq + 1, seq + 1):
            unapplied = self.unapplied.pop(number)
            if (entry_ms := unapplied.entry.now_ms) >= self._timed_due_ms:
                self._was_due_seq = self.due_seq(entry_ms)
                self._timed_seq, self._timed_due_ms = number, entry_ms + LAG_MS_MAX
            try:
                outcomes = self.machine.apply(unapplied.entry, wants_results=results is not None)
            except DamagedError as error:
                self.suspend(str(error))
                return
            except MemoryError, OSError, UnreadableError, CorruptError:
                raise  # not the entry's fault, and the state may be half changed: the process has to end
            except Exception as error:
                self.quarantined = f"apply of entry {number} raised {error!r}"
                self.unapplied[number] = unapplied
                return
            self.committed = self.machine.applied
            if self.machine.dead_letters:
                self.dead_letter_seqs = (*self.dead_letter_seqs, number)[-DEAD_LETTER_ENTRIES_MAX:]
            self.checkpoints.log_bytes += unapplied.size_bytes
            self.retained.outcomes.add(unapplied.entry, outcomes, self.machine.extra_outcomes, self.machine.happened)
            if results is not None:
                results.add(unapplied.entry, outcomes, self.machine)

    def due_seq(self, shard_ms: int) -> int:
        """See Inspection. One entry is timed at a time, so those in between become due a few seconds late."""
        if shard_ms >= self.machine.now_ms + LAG_MS_MAX:
            return self.machine.applied.seq
        return self._timed_seq if shard_ms >= self._timed_due_ms else self._was_due_seq

    def apply_tail(self) -> None:
        """Apply the rest of the log, only in an abandoned store (salvage.py): nobody will say if it was committed."""
        if not self.installing:
            self.advance(self.log.last.seq, None)

    # --- damage ----------------------------------------------------------------------------------------------------

    def suspend(self, reason: str, *, keeps_machine: bool = False) -> None:
        """``keeps_machine``: it has met no damage itself. Otherwise it may be half changed."""
        if self.installing or (self.quarantined and not self.suspended):
            return
        self.suspended, self.quarantined = True, SUSPENDED + reason
        if not keeps_machine:
            log, self.machine = self.log, Machine()
            self._to_load = ReplicaRecord(
                self.shard, self.promised, self.committed.seq, self.checkpoint, log.start, log.last
            )

    @property
    def has_machine(self) -> bool:
        return self._to_load is None

    def resume(self) -> None:
        """Resume as after a restart, so all its writes must have ended. More damage suspends the replica again."""
        if self._to_load is None:
            self.suspended, self.quarantined = False, ""
        else:
            self.load(self._to_load)

    def entry_in_memory(self, seq: int) -> bytes | None:
        return encode(self.unapplied[seq].entry) if seq in self.unapplied else None

    @property
    def durable_seq(self) -> int:
        """The last committed entry that is on disk, so that it can be read."""
        return self.writes.on_disk(self.committed.seq)

    @property
    def is_durable(self) -> bool:
        """Whether everything that is committed is on disk."""
        return not self.installing and self.durable_seq == self.committed.seq

    def release_contents(self) -> None:
        self.machine.release_contents(min(CONTENT_BYTES_MAX, self.contents_bytes_max))
