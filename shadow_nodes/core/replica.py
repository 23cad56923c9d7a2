"""One shard's replica on this node: its promise to an owner, its log, and its state machine.

Model: the log is a committed prefix and an uncommitted tail, which an owner may still replace. ``matched`` is the last
entry that the owner of the promised token has placed or confirmed here. Entries after it may be a former owner's.
Invariants:
- The epoch of the promised token never decreases.
- An entry at or before ``committed`` is never cut.
- Only committed entries are applied.
- If an owner has a different entry in the place of a committed one, this replica is quarantined and keeps its data.
  A disk or etcd was restored from a backup then, and no other replica may have these entries.
- One that needs a damaged record is *suspended*: it keeps its log and its promise, and answers no owner.
Sources: Ongaro & Ousterhout 2014, section 5.3 (log matching); the BookKeeper protocol document (fencing).
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

import msgspec

from shadow_nodes.core.async_losses import Losses
from shadow_nodes.core.checkpoint_policy import CheckpointPolicy
from shadow_nodes.core.integrity.checked_store import DamagedRecordError
from shadow_nodes.core.machine import Machine
from shadow_nodes.core.machine.checkpoints.rows import READ_ON_DEMAND, StoredRows
from shadow_nodes.core.response_size import first_that_fit, result_bytes
from shadow_nodes.core.retained_log import SHORT_LOG_BYTES_MAX, RetainedLog, checked_entry
from shadow_nodes.core.shard_clock import ShardClock
from shadow_nodes.core.store_interface import Checkpoint, LogEntry, ReplicaRecord, ShardWrite, Store
from shadow_nodes.core.write_buffer import WriteBuffer
from shadowq.now import Now
from shadowq.protocol import versions
from shadowq.protocol.commands import (
    ANSWERED_BY_COMMIT,
    Entry,
    Note,
    Open,
    OutboxMessage,
    ReplicaSet,
    Result,
    Upgrade,
    decode_entry,
    encode,
)
from shadowq.protocol.errors import CorruptError, DamagedError, ProtocolError, UnreadableError
from shadowq.protocol.limits import (
    APPEND_BYTES_MAX,
    CHECKPOINT_LOG_BYTES_MAX,
    CLOCK_SKEW_MAX_MS,
    CONTENT_BYTES_MAX,
    LAG_MS_MAX,
    RESULTS_BYTES_MAX,
)
from shadowq.protocol.node_messages import (
    LOG_START,
    Answered,
    AnswerState,
    Append,
    Applied,
    Ask,
    Claim,
    ClockRefused,
    Fence,
    Fenced,
    Fetch,
    Gap,
    Inspection,
    Log,
    LogEnd,
    LoggedQueue,
    Position,
    Quarantined,
    Stale,
    Token,
    Unsettled,
)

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


AppendRefusal = Stale | Gap | ClockRefused | Quarantined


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
        "__dict__", "__weakref__", "_clock", "_losses", "_may_be_relearning", "_retired", "_store", "_timed_due_ms",
        "_timed_seq", "_to_load", "_unapplied", "_was_due_seq", "checkpoint", "checkpoint_waits", "checkpoints",
        "committed", "contents_bytes_max", "dead_letter_seqs", "delegated_seq", "diverged", "holder", "install",
        "installing", "log", "machine", "matched", "promised", "quarantined", "retained", "shard", "skips_damage",
        "suspended", "writes",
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
        self._retired = record.retired
        self._may_be_relearning = record.retired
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
        self._store = store
        self._losses = losses
        self.writes = WriteBuffer(self.shard)
        self.retained = RetainedLog(self.shard, store, self.writes, log_retained_bytes)
        self.checkpoints = CheckpointPolicy(store, self.retained)
        self._clock = ShardClock()
        self.install = Install(0, LOG_START, LOG_START)
        self._load(record)
        self.contents_bytes_max = CONTENT_BYTES_MAX
        self.release_contents()

    def _load(self, record: ReplicaRecord, machine: Machine | None = None) -> None:
        """``machine``: the state machine of the record's checkpoint, if it has been loaded already."""
        if not record.checkpoint.seq <= record.commit_seq <= record.last.seq:
            raise UnreadableError(f"shard {self.shard}: checkpoint, commit and log end are out of order: {record}")
        self.log = self.retained.load(record)
        self.checkpoint = record.checkpoint
        self.checkpoints.begin_at(record.checkpoint.seq)
        self.installing = False
        self.skips_damage = False
        """No repair is in sight, so receives are answered without their damaged messages."""
        self._unapplied: dict[int, UnappliedEntry] = {}
        self._was_due_seq = self._timed_seq = self._timed_due_ms = 0
        """See ``_due_seq``."""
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
            chunk = self._store.read_log(self.shard, after, record.last.seq, APPEND_BYTES_MAX)
            if not chunk or chunk[0].seq != after + 1:
                raise UnreadableError(f"shard {self.shard}: the log lacks the entry after {after}")
            for item in chunk:
                self._unapplied[item.seq] = UnappliedEntry(self._read_entry(item), len(item.data))
            after = chunk[-1].seq
            self._advance(min(after, record.commit_seq), None)

    def read_machine(self, checkpoint: Position) -> Machine:
        """Loads the state machine from the store's rows, which are those of this checkpoint. May run in another thread.

        Raises CorruptError, UnreadableError, OSError.
        """
        rows = self._store.read_rows(self.shard, READ_ON_DEMAND) if checkpoint != LOG_START else ()
        return Machine.load(checkpoint, rows, StoredRows(self._store, self.shard))

    def _read_entry(self, item: LogEntry) -> Entry:
        """Decodes an entry of the store's log. Whichever release stored it could decode it."""
        try:
            return decode_entry(item.data)
        except (msgspec.MsgspecError, ValueError) as error:
            raise UnreadableError(f"shard {self.shard}: log entry {item.seq} cannot be decoded: {error}") from error

    @property
    def time_ms(self) -> int:
        """The time of the newest entry in the log. Times never decrease along the log."""
        newest = self._unapplied.get(self.log.last.seq)
        return self.machine.now_ms if newest is None else newest.entry.now_ms

    @property
    def unix_offset_ms(self) -> int:
        """How far Unix time was ahead of the shard's time at the newest entry in the log."""
        newest = self._unapplied.get(self.log.last.seq)
        return self.machine.unix_offset_ms if newest is None else newest.entry.unix_offset_ms

    def _has_shard_time(self, arriving: Sequence[Entry] = ()) -> bool:
        """Whether the log, with the ``arriving`` entries, is stamped with shard time and not with Unix time.

        That begins with the Upgrade itself, which is in every new shard's first entry. Measured by a Unix clock until
        it is applied, it might never be committed.
        """
        return self.machine.version >= versions.SHARD_TIME or any(
            isinstance(operation.command, Upgrade) and operation.command.version >= versions.SHARD_TIME
            for entry in (*arriving, *(item.entry for item in self._unapplied.values()))
            for operation in entry.operations
        )

    def shard_ms(self, now: Now) -> int:
        """The shard's time now. In version 1 that is the Unix time of this node."""
        if not self._has_shard_time():
            return now.clock_ms
        return self._clock.shard_ms(self.time_ms, self.unix_offset_ms, now)

    def _too_late(self, time_ms: int, now: Now, arriving: Sequence[Entry] = ()) -> bool:
        """Whether the present owner's time is too far ahead of this node's clocks."""
        if time_ms <= self._clock.allowed_ms:
            return False
        if not self._has_shard_time(arriving):
            return time_ms > now.clock_ms + CLOCK_SKEW_MAX_MS
        return self._clock.too_late(time_ms, self.time_ms, self.unix_offset_ms, now)

    # --- requests of an owner --------------------------------------------------------------------------------------

    @property
    def blank(self) -> bool:
        """It has nothing but its promise: it is new, or the tombstone of a replica that left its set."""
        return self.log.last == LOG_START and not self.installing

    def refuses(self, token: Token) -> bool:
        """Whether the promise forbids this token. Only the promised token and greater epochs are allowed."""
        return token != self.promised and token.epoch <= self.promised.epoch

    def stale(self, token: Token) -> Stale:
        holder = self.holder[1] if self.holder is not None and self.holder[0] == self.promised else None
        return Stale(self.shard, token, self.promised, holder)

    def refuse_claim(self, message: Claim) -> Stale | Unsettled | None:
        """None if it may be treated as a Fence."""
        if message.token == self.promised:
            return None
        if self.refuses(message.token) or self.log.last.epoch > message.replaces:
            return self.stale(message.token)
        if self._may_be_relearning:
            return Unsettled(self.shard, message.token)
        newest = self._newest_set()
        if not newest.settled or (newest.version, newest.members) != (message.set_version, message.members):
            return Unsettled(self.shard, message.token)
        return None

    def _newest_set(self) -> ReplicaSet:
        """The entry may be committed, though this replica has not heard of that."""
        for seq in range(self.log.last.seq, self.committed.seq, -1):
            for operation in reversed(self._unapplied[seq].entry.operations):
                if isinstance(operation.command, Open | Note) and operation.command.replica_set.version:
                    return operation.command.replica_set
        return self.machine.replica_set

    def fence(self, message: Fence, incarnation: str, now: Now) -> Fenced | Stale:
        """Promises the token, unless the present promise forbids it. Send the answer only after the write."""
        token = message.token
        if self.refuses(token):
            return self.stale(token)
        shard_ms = self.shard_ms(now)
        if token != self.promised:
            self.promised = token
            self._clock.promise(max(shard_ms, self.time_ms), now)
            self.matched = 0
            if self.diverged:
                self.diverged, self.quarantined = False, ""  # the new owner may have the same history
            self.writes.pending().promised = token
        retired = self._retired and self.log.last == LOG_START
        last, known = self.log.last, self.machine.replica_set
        return Fenced(
            self.shard,
            token,
            incarnation,
            last,
            self.committed,
            now.clock_ms,
            self.time_ms,
            retired,
            known,
            shard_ms,
            self.unix_offset_ms,
            self.machine.queue.version,
            self._clock.leeway_ms(self.time_ms) if self._has_shard_time() else None,
        )

    def retire(self) -> None:
        """It has left its set, and its log is empty.

        Until it has copied a log, a new owner must not count its empty one.
        """
        if not self._retired:
            self._retired = self._may_be_relearning = True
            self.writes.pending().retired = True

    def append(self, message: Append, now: Now) -> int | AppendRefusal:
        """Adds the entries to the log. Unless it refuses, ``commit`` comes next.

        Returns ``matched``, to be sent once everything is written. Raises ProtocolError if the entries cannot follow
        each other.
        """
        refusal = self._refusal(message)
        if refusal is not None:
            return refusal
        end = message.previous.seq
        if message.entries:
            entries = list(map(checked_entry, message.entries))
            if entries[-1].now_ms > self._clock.allowed_ms and self._refuses_time(message, entries, now):
                return ClockRefused(self.shard, message.token, now.clock_ms)
            end = self._place(end, entries, message.entries)
            if self.quarantined:
                return Quarantined(self.shard, message.token, self.quarantined)
        # the next owner goes on from this time, so one that is too far ahead is not heard
        if message.shard_ms and not self._too_late(message.shard_ms, now):
            self._clock.hear(message.shard_ms, now)
        if end > self.matched:
            self.matched = end
        return self.matched

    def commit(self, message: Append, results: EntryResults | None) -> None:
        """Applies what is committed. Results are added to ``results``, if given."""
        self._advance(min(message.commit_seq, self.matched), results)
        if self._may_be_relearning and self.committed.epoch == message.token.epoch:
            self._may_be_relearning = self.committed.seq < message.commit_seq

    def _refuses_time(self, message: Append, entries: list[Entry], now: Now) -> bool:
        newest = entries[-1]
        if self.blank and not message.commit_seq and entries[0].epoch == message.token.epoch:
            return self._too_late(newest.now_ms, now)  # a new shard's time begins at Unix time
        if newest.epoch != message.token.epoch or not self._too_late(newest.now_ms, now, entries):
            return False
        # if a quorum has accepted such a time, it is right, and this node's clocks are behind
        confirmed = [entry for entry in entries if entry.seq <= message.commit_seq]
        if confirmed and self._has_shard_time(entries):
            self._clock.confirm(max(confirmed[-1].now_ms, self.shard_ms(now)), now)
        return self._too_late(newest.now_ms, now, entries)

    def _refusal(self, message: Append) -> AppendRefusal | None:
        """The reason to refuse this owner, or entries after this position; None if there is none."""
        token, previous = message.token, message.previous
        if token != self.promised:
            return self.stale(token)
        if token.epoch < self.log.last.epoch:
            # this owner made it copy, and it got entries that a later owner has committed
            return Stale(self.shard, token, Token(self.log.last.epoch, 0))
        holds = not self.installing and previous.seq <= self.log.last.seq and self.log.holds(previous)
        if not holds and not self.installing and previous.seq <= self.committed.seq:
            self._diverge(previous)
        if self.quarantined:
            return Quarantined(self.shard, token, self.quarantined)
        return None if holds else Gap(self.shard, token, self.committed)

    def _place(self, after_seq: int, entries: list[Entry], encoded: list[bytes]) -> int:
        """Puts entries after ``after_seq``, and cuts a conflicting tail. Returns the seq of the last entry."""
        seq = after_seq
        for entry in entries:
            seq += 1
            if entry.seq != seq:
                raise ProtocolError(f"shard {self.shard}: got entry {entry.seq} instead of {seq}")
            if seq <= self.log.last.seq:
                position = Position(entry.epoch, seq, entry.attempt)
                if self.log.holds(position):
                    continue
                if seq <= self.committed.seq:
                    self._diverge(position)
                    return after_seq
                self._cut_after(seq - 1)
            self._add(entry, encoded[seq - after_seq - 1])
        return seq

    def _diverge(self, theirs: Position) -> None:
        """Quarantines the replica: the owner has ``theirs`` where this replica has committed another entry.

        If its state machine has failed before, that remains the reason, since a new owner does not repair it.
        """
        if self.quarantined:
            return
        ours = self.log.at(theirs.seq)
        self.diverged = True
        self.quarantined = (
            f"another history: this replica has committed entry {theirs.seq} with epoch {ours.epoch}, but the shard's "
            f"owner has one with epoch {theirs.epoch}. A disk or etcd was restored to an older state. Keep a copy of "
            "this node's data directory: it may have acknowledged messages that exist nowhere else"
        )

    def _add(self, entry: Entry, data: bytes) -> None:
        if entry.epoch < self.log.last.epoch:
            raise ProtocolError(f"shard {self.shard}: epoch {entry.epoch} after {self.log.last.epoch}")
        self.log.add(Position(entry.epoch, entry.seq, entry.attempt))
        self._unapplied[entry.seq] = UnappliedEntry(entry, len(data))
        self.writes.pending().entries.append(LogEntry(entry.epoch, entry.seq, data, entry.attempt))

    def _cut_after(self, seq: int) -> None:
        assert seq >= self.committed.seq, f"shard {self.shard}: cut at {seq} below the commit at {self.committed}"
        cut = [self._unapplied.pop(gone).entry for gone in range(seq + 1, self.log.last.seq + 1)]
        self._losses.count(self.shard, self.machine.queue, cut, in_doubt=False)
        self.log.cut_after(seq)
        self.writes.cut_after(seq)

    def doubt_tail(self, epoch: int) -> None:
        """The log is about to be deleted. The owner of ``epoch`` may lack uncommitted entries of earlier owners."""
        if not self.installing:
            earlier = [item.entry for item in self._unapplied.values() if item.entry.epoch < epoch]
            self._losses.count(self.shard, self.machine.queue, earlier, in_doubt=True)

    # --- commit and apply ------------------------------------------------------------------------------------------

    def _advance(self, seq: int, results: EntryResults | None) -> None:
        """Commits and applies the entries up to ``seq``."""
        if seq <= self.committed.seq or self.quarantined:
            return
        for number in range(self.committed.seq + 1, seq + 1):
            unapplied = self._unapplied.pop(number)
            if (entry_ms := unapplied.entry.now_ms) >= self._timed_due_ms:
                self._was_due_seq = self._due_seq(entry_ms)
                self._timed_seq, self._timed_due_ms = number, entry_ms + LAG_MS_MAX
            try:
                outcomes = self.machine.apply(unapplied.entry, wants_results=results is not None)
            except DamagedError as error:
                self.suspend(str(error))
                return
            except (MemoryError, OSError, UnreadableError, CorruptError):
                raise  # not the entry's fault, and the state may be half changed: the process has to end
            except Exception as error:
                self.quarantined = f"apply of entry {number} raised {error!r}"
                self._unapplied[number] = unapplied
                return
            self.committed = self.machine.applied
            if self.machine.dead_letters:
                self.dead_letter_seqs = (*self.dead_letter_seqs, number)[-DEAD_LETTER_ENTRIES_MAX:]
            self.checkpoints.log_bytes += unapplied.size_bytes
            self.retained.outcomes.add(unapplied.entry, outcomes, self.machine.extra_outcomes)
            if results is not None:
                results.add(unapplied.entry, outcomes, self.machine)

    def _due_seq(self, shard_ms: int) -> int:
        """See Inspection. One entry is timed at a time, so those in between become due a few seconds late."""
        if shard_ms >= self.machine.now_ms + LAG_MS_MAX:
            return self.machine.applied.seq
        return self._timed_seq if shard_ms >= self._timed_due_ms else self._was_due_seq

    def apply_tail(self) -> None:
        """Only in a store that is given up (salvage.py). Nobody will ever say whether these entries were committed."""
        if not self.installing:
            self._advance(self.log.last.seq, None)

    def applied(self, after_seq: int, results: EntryResults, now: Now) -> Applied:
        """Reports the results of the entries after ``after_seq``.

        If they do not fit into one message, it has none of them, and the owner asks for them.
        """
        summary = self.machine.summary(self.shard_ms(now))
        if results.room_bytes < 0:
            after_seq = self.committed.seq
        return Applied(
            self.shard, self.promised, after_seq, self.committed.seq, results.results, summary, results.dead_letters
        )

    def answer(self, message: Ask, now: Now, room_bytes: int = RESULTS_BYTES_MAX) -> Answered | Stale:
        """The results of operations by their ids, up to the one that fills ``room_bytes``. The others are PENDING."""
        if message.token != self.promised:
            return self.stale(message.token)
        answers: list[tuple[int, int, AnswerState, Result | None]] = []
        may_read = not self.installing  # the rows that have its contents are being replaced
        for session, counter in message.operations:
            known, result = (
                self.machine.answer(session, counter, skips_damage=self.skips_damage)
                if may_read and room_bytes > 0
                else (False, None)
            )
            room_bytes -= result_bytes(result)
            answers.append((session, counter, AnswerState.DONE if known else AnswerState.PENDING, result))
        waiting, have_more = self._read_outbox(message) if may_read and message.outbox_max else ([], None)
        fenced = self.machine.fenced_calls() if message.wants_fences and may_read else None
        summary = self.machine.summary(self.shard_ms(now))
        return Answered(self.shard, message.token, answers, summary, waiting, fenced, have_more)

    def _read_outbox(self, message: Ask) -> tuple[list[OutboxMessage], bool | None]:
        """Around an upgrade, the owner may ask in the way of the other version. It gets nothing, and asks again."""
        if (message.lanes_after is not None) != (self.machine.version >= versions.OUTBOX_LANES):
            return [], None
        if message.lanes_after is None:
            return first_that_fit(self.machine.read_outbox(0, message.outbox_max)), None
        count, messages = self.machine.read_lanes(message.lanes_after, message.outbox_max)
        fitting = first_that_fit(messages)
        return fitting, count > len(fitting)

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
        """As after a restart, so all its writes must have ended. It is suspended again if it meets more damage."""
        if self._to_load is None:
            self.suspended, self.quarantined = False, ""
        else:
            self._load(self._to_load)

    def entry_in_memory(self, seq: int) -> bytes | None:
        return encode(self._unapplied[seq].entry) if seq in self._unapplied else None

    def tail_after(self, position: Position) -> list[LogEntry] | None:
        """The entries that a suspended replica has to keep with a snapshot of ``position``: it may have confirmed them.

        None: the snapshot is too old, is of another history, or would need a damaged entry.
        """
        last = self.log.last
        if position.seq < max(self.log.start.seq, 1) or not self.writes.is_idle:
            return None
        if position.seq > last.seq or not self.log.holds(position):
            return [] if position.seq > self.committed.seq else None
        try:
            limit_bytes = CHECKPOINT_LOG_BYTES_MAX if position.seq < self.committed.seq else sys.maxsize
            tail = self._store.read_log(self.shard, position.seq, last.seq, limit_bytes)
        except DamagedError:
            return None
        return tail if len(tail) == last.seq - position.seq else None

    # --- copying ---------------------------------------------------------------------------------------------------

    def fetch(self, message: Fetch) -> Log | Stale:
        """The log after a seq, with its uncommitted tail.

        An owner asks only after its Fenced, so all of it is written.
        """
        if message.token != self.promised:
            return self.stale(message.token)
        if message.after_seq < self.log.start.seq:
            return Log(self.shard, message.token, message.after_seq, [], available=False)
        entries = self._store.read_log(self.shard, message.after_seq, self.log.last.seq, APPEND_BYTES_MAX)
        data, previous = [item.data for item in entries], self.log.at(message.after_seq)
        return Log(self.shard, message.token, message.after_seq, data, available=True, previous=previous)

    def committed_log(self, after_seq: int) -> list[LogEntry] | None:
        """Committed entries after a seq, for another node. None: the log begins later."""
        if self.installing:
            return None if after_seq < self.install.position.seq else []
        if after_seq < self.log.start.seq:
            return None
        return self.retained.read(after_seq, self.durable_seq)

    @property
    def durable_seq(self) -> int:
        """The last committed entry that is on disk, so that it can be read."""
        return self.writes.on_disk(self.committed.seq)

    @property
    def is_durable(self) -> bool:
        """Whether everything that is committed is on disk."""
        return not self.installing and self.durable_seq == self.committed.seq

    def adopt(self, entries: list[LogEntry]) -> int:
        """Takes over entries that another node has committed. Returns ``matched``, to be sent once they are written."""
        if entries and not self.quarantined and not self.installing and entries[0].seq <= self.committed.seq + 1:
            encoded = [item.data for item in entries]
            end = self._place(entries[0].seq - 1, list(map(checked_entry, encoded)), encoded)
            if not self.quarantined:
                self.matched = max(self.matched, end)
                self._advance(end, None)
        return self.matched

    def commit_held(self, position: Position) -> bool:
        """The log is committed up to ``position``. If this log has it too, applies it, and returns True.

        Then a snapshot of ``position`` must not be installed, since later entries of this log may be acknowledged.
        Source: Ongaro & Ousterhout 2014, section 7 (the receiver of a snapshot retains the entries that follow it).
        """
        if position.seq <= self.committed.seq:
            if not self.log.holds(position):
                self._diverge(position)
            return True
        if self.quarantined or self.installing or position.seq > self.log.last.seq or not self.log.holds(position):
            return False
        self.matched = max(self.matched, position.seq)
        self._advance(position.seq, None)
        return position.seq <= self.committed.seq

    def would_lose(self, position: Position) -> bool:
        """Whether a snapshot of ``position`` could delete acknowledged entries that only this replica has."""
        return self.diverged or (
            bool(self.quarantined) and position.seq < self.log.last.seq and self.log.holds(position)
        )

    def begin_install(self, number: int, position: Position, tail: Sequence[LogEntry] = ()) -> None:
        """A staged snapshot will replace log and rows. ``tail``: the end of the log, which stays.

        Until it is written and loaded, appends are answered with Gap. The present messages leave the memory, which may
        have no room for both.
        """
        if not tail:
            self.doubt_tail(max(self.promised.epoch, position.epoch))
        self.installing = True
        self.machine.forget_messages()
        self.install = Install(number, position, self.log.last if tail else position)
        commit_seq = self.install.commit_seq(self.committed.seq)
        self.writes.next = ShardWrite(
            self.shard, install=number, promised=self.promised, entries=list(tail), commit_seq=commit_seq
        )

    def finish_install(self, machine: Machine | None) -> None:
        """The snapshot is written and loaded. A promise made meanwhile stays."""
        position, commit_seq = self.install.position, self.install.commit_seq(self.committed.seq)
        self._load(ReplicaRecord(self.shard, self.promised, commit_seq, position, position, self.install.last), machine)
        self.matched = position.seq

    # --- checkpoints -----------------------------------------------------------------------------------------------

    def is_dirty(self) -> bool:
        return self.writes.next is not None or self.checkpoint_due

    @property
    def checkpoint_due(self) -> bool:
        return self._may_checkpoint and self.checkpoints.is_due(self.machine)

    @property
    def has_log_to_trim(self) -> bool:
        """Whether a checkpoint would free disk space: of log entries, and of rows that those entries have deleted."""
        return self._may_checkpoint and self.log.start.seq < self.committed.seq

    @property
    def has_unsaved_messages(self) -> bool:
        return self._may_checkpoint and self.machine.has_arrivals

    @property
    def has_contents_to_save(self) -> bool:
        """Whether a checkpoint would let more contents be released from memory."""
        return self._may_checkpoint and self.checkpoints.log_bytes > SHORT_LOG_BYTES_MAX

    @property
    def _may_checkpoint(self) -> bool:
        return not (self.installing or self.quarantined or self.checkpoint_waits)

    def make_checkpoint(self, *, trim_log: bool) -> None:
        """Adds a checkpoint of the applied state to the next write.

        ``trim_log`` deletes the log up to the checkpoint, to free disk space. A short piece of log stays until the next
        checkpoint: otherwise a replica that is slightly behind would have to copy the whole queue.
        """
        try:
            self.checkpoint_waits = True
            self.machine.read_copied()
            self.checkpoint_waits = False
            changes = self.machine.take_changes()
        except DamagedError as error:
            if not (self.checkpoint_waits and isinstance(error, DamagedRecordError)):
                self.suspend(str(error))
            return
        self.checkpoint = self.machine.applied
        self.writes.pending().checkpoint = Checkpoint(self.checkpoint, changes, self.retained.outcomes.take())
        self.retained.add_piece(self.checkpoint, self.checkpoints.log_bytes, frees_space=trim_log)
        self.checkpoints.begin_at(self.checkpoint.seq)

    def release_log(self) -> None:
        """No copy needs the log any more. Trims it to its usual size, since an idle queue makes no checkpoint."""
        self.retained.needed_after = None
        if self._may_checkpoint:
            self.retained.trim(self.checkpoint)

    def expire_log_before(self, unix_ms: int) -> None:
        """Raises DamagedError."""
        if self.has_log_to_trim and self.machine.version >= versions.LOG_AGE:
            self.expire_log(self.retained.seq_before(unix_ms, self.durable_seq))

    def expire_log(self, seq: int) -> None:
        """Deletes the committed entries up to this one. Those after the checkpoint go with the next one."""
        self.retained.expired_seq = max(self.retained.expired_seq, min(seq, self.committed.seq))
        if self._may_checkpoint:
            self.retained.trim(self.checkpoint)

    def checkpoint_written(self) -> None:
        """The checkpoint is on disk: its outcomes, and contents beyond this shard's part, leave the memory."""
        self.retained.outcomes.written()
        self.machine.checkpoint_written()
        self.release_contents()

    def release_contents(self) -> None:
        self.machine.release_contents(min(CONTENT_BYTES_MAX, self.contents_bytes_max))

    def _digest(self) -> str:
        try:
            return self.machine.digest()
        except DamagedError:
            return ""

    def inspect(
        self, digest: bool, queue: bool = False, now: Now | None = None, consumption: bool = False
    ) -> Inspection:
        """Without ``now``, ages are those at the last applied entry."""
        machine = self.machine
        shard_ms = machine.now_ms if now is None else self.shard_ms(now)
        logged = end = None
        if queue:
            newest_ms = machine.now_ms + machine.unix_offset_ms
            end = LogEnd(newest_ms, *machine.next_numbers, self._retired and self.blank, machine.replica_set)
            if machine.queue.version:
                logged = LoggedQueue(machine.queue, machine.replica_set, newest_ms, machine.sealed)
        return Inspection(
            self.shard,
            self.promised,
            self.log.last,
            self.committed.seq,
            self.machine.applied.seq,
            self.checkpoint.seq,
            self.machine.messages(),
            self._digest() if digest and self.has_machine and not self.installing else "",
            self.quarantined,
            self.machine.version,
            logged,
            machine.consumption(shard_ms) if consumption else None,
            end,
            self._due_seq(shard_ms),
        )
