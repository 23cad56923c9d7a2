"""A store in memory, for ``shadowq dev``, tests and the simulation. It uses no clock, random numbers, files or threads.

Model: ``begin`` submits a write, and ``finish`` is its fsync. A crash keeps all finished writes and, if the caller
wants, the first ones of those that were only submitted. But it undoes the last checkpoints of a shard and their trims,
as with a LogStore. Damaged data stays damaged until it is overwritten, and is noticed when it is read.
Invariants: reads see finished writes only, each as a whole or not at all. Damaged data is never returned. A store that
has noticed damage is condemned, like the SQLite store.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

import msgspec

from shadow_nodes.core.store_interface import (
    LogEntry,
    ReplicaRecord,
    Row,
    RowChanges,
    RowKey,
    ShardWrite,
    StoreIdentity,
)
from shadow_nodes.storage.chunks import first_values, in_chunks
from shadow_nodes.storage.transitions import after_write, check_erase
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.errors import CorruptError
from shadowq.protocol.node_messages import LOG_START, Position

Ticket = int


CHECKPOINTS_UNDONE_MAX = 2


class _Folded(NamedTuple):
    """What a crash goes back to: an older checkpoint, and the entries that were trimmed since."""

    checkpoint: Position
    log_start: Position
    rows: dict[RowKey, bytes]
    outcomes: list[tuple[int, bytes]]
    trimmed: list[LogEntry]


class _Shard:
    """``log`` has the entries after ``record.log_start``, without gaps."""

    def __init__(self, record: ReplicaRecord) -> None:
        self.record = record
        self.log: deque[LogEntry] = deque()
        self.epochs: list[Position] = []
        self.rows: dict[RowKey, bytes] = {}
        self.outcomes: list[tuple[int, bytes]] = []
        self.bad_seqs: set[int] = set()
        self.bad_rows: set[RowKey] = set()
        self.bad_outcomes: set[int] = set()
        self.folded: _Folded | None = None
        self.unfolded = 0
        """How many checkpoints there were since."""

    def before_checkpoint(self) -> None:
        if self.folded is None or self.unfolded >= CHECKPOINTS_UNDONE_MAX:
            record = self.record
            self.folded = _Folded(record.checkpoint, record.log_start, dict(self.rows), list(self.outcomes), [])
            self.unfolded = 0
        self.unfolded += 1

    def go_back(self) -> None:
        """Undoes the checkpoints and trims since the last fold."""
        if self.folded is None or self.damaged:
            return
        checkpoint, log_start, self.rows, self.outcomes, trimmed = self.folded
        self.record = msgspec.structs.replace(self.record, checkpoint=checkpoint, log_start=log_start)
        entries, self.folded = [*trimmed, *self.log], None
        self.log.clear()
        self.epochs.clear()
        self.append(entries)

    @property
    def damaged(self) -> bool:
        return bool(self.bad_seqs or self.bad_rows or self.bad_outcomes)

    def position_at(self, seq: int) -> Position:
        place = bisect_right(self.epochs, seq, key=lambda first: first.seq) - 1
        return Position(self.epochs[place].epoch, seq, self.epochs[place].attempt)

    def cut(self, after_seq: int) -> None:
        while self.log and self.log[-1].seq > after_seq:
            self.log.pop()
        while self.epochs and self.epochs[-1].seq > after_seq:
            self.epochs.pop()
        self.bad_seqs = {seq for seq in self.bad_seqs if seq <= after_seq}

    def append(self, entries: list[LogEntry]) -> None:
        for entry in entries:
            last = self.epochs[-1] if self.epochs else LOG_START
            if (last.epoch, last.attempt) != (entry.epoch, entry.attempt):
                self.epochs.append(Position(entry.epoch, entry.seq, entry.attempt))
        self.log.extend(entries)

    def trim(self, log_start: Position) -> None:
        self.outcomes = [chunk for chunk in self.outcomes if chunk[0] > log_start.seq]
        self.bad_outcomes = {seq for seq in self.bad_outcomes if seq > log_start.seq}
        self.bad_seqs = {seq for seq in self.bad_seqs if seq > log_start.seq}
        while self.log and self.log[0].seq <= log_start.seq:
            entry = self.log.popleft()
            if self.folded is not None:
                self.folded.trimmed.append(entry)
        while len(self.epochs) > 1 and self.epochs[1].seq <= log_start.seq + 1:
            del self.epochs[0]
        if not self.log:
            self.epochs.clear()
        elif self.epochs[0].seq <= log_start.seq:
            self.epochs[0] = Position(self.epochs[0].epoch, log_start.seq + 1, self.epochs[0].attempt)

    def change_rows(self, changes: RowChanges) -> None:
        written = {(kind, number): value for kind, number, value in changes.all_puts}
        for kind, below in changes.drop:
            for key in [key for key in self.rows if key[0] == kind and key[1] < below]:
                del self.rows[key]
        self.rows |= written
        for row_key in changes.deletes:
            self.rows.pop(row_key, None)
        self.bad_rows = {key for key in self.bad_rows if key in self.rows and key not in written}


class MemoryStore:
    """Implements store_interface.Store. Raises CorruptError after ``corrupt``, OSError after ``crash`` or ``close``."""

    can_be_taken_over = False
    next_write_is_long = False
    has_space_to_reclaim = False
    reclaims_by_itself = False

    def __init__(self, incarnation: str) -> None:
        self._identity = StoreIdentity(incarnation)
        self._shards: dict[ShardKey, _Shard] = {}
        self._staged: dict[ShardKey, tuple[int, Position, dict[RowKey, bytes]]] = {}
        self._begun: dict[Ticket, tuple[list[ShardWrite], StoreIdentity | None]] = {}
        self._tickets = 0
        self._damage = ""
        self._bad_records = False
        self._gone = ""

    # --- the interface

    @property
    def identity(self) -> StoreIdentity:
        return self._identity

    def read_records(self) -> list[ReplicaRecord]:
        self._check_usable()
        if self._bad_records:
            raise self._condemn("a shard's record is damaged")
        return [shard.record for shard in self._shards.values()]

    def start_writing(self) -> None:
        self._check_usable()

    def write(self, writes: list[ShardWrite], identity: StoreIdentity | None = None) -> None:
        """Raises ValueError if a write does not fit its shard. The store cannot be used any more then."""
        self.finish(self.begin(writes, identity))

    def reclaim_space(self) -> bool:
        self._check_usable()
        return True

    def read_log(self, shard: ShardKey, after_seq: int, up_to_seq: int, limit_bytes: int) -> list[LogEntry]:
        self._check_usable()
        state = self._shards.get(shard)
        if state is None or not state.log:
            return []
        skipped = max(0, after_seq - state.record.log_start.seq)
        entries: list[LogEntry] = []
        size_bytes = 0
        for index in range(skipped, len(state.log)):
            entry = state.log[index]
            if entry.seq > up_to_seq or (entries and size_bytes >= limit_bytes):
                break
            if entry.seq in state.bad_seqs:
                raise self._condemn(f"shard {shard}: log entry {entry.seq} is damaged")
            entries.append(entry)
            size_bytes += len(entry.data)
        return entries

    def read_outcomes(self, shard: ShardKey, after_seq: int, up_to_seq: int) -> list[bytes]:
        self._check_usable()
        chunks: list[bytes] = []
        for seq, data in self._shards[shard].outcomes if shard in self._shards else ():
            if seq > after_seq:
                if seq in self._shards[shard].bad_outcomes:
                    raise self._condemn(f"shard {shard}: the outcomes up to entry {seq} are damaged")
                chunks.append(data)
            if seq >= up_to_seq:
                break
        return chunks

    def log_epochs(self, shard: ShardKey) -> list[Position]:
        self._check_usable()
        state = self._shards.get(shard)
        return list(state.epochs) if state else []

    def read_rows(self, shard: ShardKey, without: Collection[int] = ()) -> Iterable[Row]:
        self._check_usable()
        state = self._shards.get(shard)
        return self._scan_rows(shard, state, without) if state else []

    def read_row(self, shard: ShardKey, kind: int, key: int) -> bytes | None:
        self._check_usable()
        state = self._shards.get(shard)
        if state and (kind, key) in state.bad_rows:
            raise self._condemn(f"shard {shard}: row ({kind}, {key}) is damaged")
        return state.rows.get((kind, key)) if state else None

    def read_ahead(self, shard: ShardKey, kind: int, keys: list[int], limit_bytes: int) -> dict[int, bytes]:
        return first_values(((key, self.read_row(shard, kind, key)) for key in keys), limit_bytes)

    def snapshot(self, shard: ShardKey, chunk_bytes: int) -> tuple[ReplicaRecord, Iterator[list[Row]]]:
        """Raises KeyError if the store does not have the shard."""
        self._check_usable()
        state = self._shards[shard]
        return state.record, in_chunks(self._scan_rows(shard, state), chunk_bytes)

    def _scan_rows(self, shard: ShardKey, state: _Shard, without: Collection[int] = ()) -> Iterator[Row]:
        """The present rows; later writes do not change them."""
        rows = [(kind, key, state.rows[kind, key]) for kind, key in sorted(state.rows) if kind not in without]
        return self._unless_damaged(shard, rows, set(state.bad_rows))

    def _unless_damaged(self, shard: ShardKey, rows: list[Row], bad: set[RowKey]) -> Iterator[Row]:
        for row in rows:
            if row[:2] in bad:
                raise self._condemn(f"shard {shard}: row {row[:2]} is damaged")
            yield row

    def stage(self, shard: ShardKey, number: int, checkpoint: Position, rows: list[Row]) -> None:
        self._check_usable()
        staged = self._staged.get(shard)
        if staged is None or staged[0] != number:
            staged = self._staged[shard] = (number, checkpoint, {})
        staged[2].update({(kind, key): value for kind, key, value in rows})

    def unstage(self, shard: ShardKey, number: int) -> None:
        self._check_usable()
        if shard in self._staged and self._staged[shard][0] == number:
            del self._staged[shard]

    def snapshot_bytes_min(self, shard: ShardKey) -> int:
        return 0

    def size_bytes(self) -> int:
        """The bytes of log entries and row values."""
        self._check_usable()
        return sum(
            sum(len(entry.data) for entry in state.log) + sum(map(len, state.rows.values()))
            for state in self._shards.values()
        )

    def reusable_bytes(self) -> int:
        self._check_usable()
        return 0

    def make_reserve(self) -> None:
        self._check_usable()

    def close(self) -> None:
        self._gone = self._gone or "closed"

    # --- for tests and the simulation

    def begin(self, writes: list[ShardWrite], identity: StoreIdentity | None = None) -> Ticket:
        """Submits a write. Before ``finish`` it cannot be read, and it may be lost in a crash."""
        self._check_usable()
        self._tickets += 1
        self._begun[self._tickets] = writes, identity
        return self._tickets

    def finish(self, ticket: Ticket) -> None:
        """Makes a write durable. Writes must finish in the order in which they were submitted.

        Raises ValueError if the write does not fit its shard. The store cannot be used any more then.
        """
        self._check_usable()
        assert ticket == next(iter(self._begun)), "writes become durable in the order they were submitted"
        self._apply(*self._begun.pop(ticket))

    def crash(self, survived: int = 0) -> MemoryStore:
        """Returns the store after a power loss: with all finished writes, and the first ``survived`` unfinished ones.

        Staged snapshots are lost. Damage stays. This object cannot be used afterwards.
        """
        assert 0 <= survived <= len(self._begun)
        after = MemoryStore(self._identity.incarnation)
        after._identity = self._identity
        after._shards = self._shards
        after._staged = self._staged
        after._damage = self._damage
        after._bad_records = self._bad_records
        if not after._damage:
            for writes, identity in list(self._begun.values())[:survived]:
                after._apply(writes, identity)
        for shard in after._shards.values():
            shard.go_back()
        after._staged = {}
        self._gone = "crashed"
        self._shards, self._staged, self._begun = {}, {}, {}
        return after

    def corrupt(self, reason: str) -> None:
        """Damages everything: every later call raises CorruptError, also after a crash."""
        self._damage = reason

    def damage_records(self) -> None:
        """Damages the shards' records. They are only read when a store is opened, so the next start notices it."""
        self._bad_records = True

    def damage_log(self, shard: ShardKey, seqs: Iterable[int]) -> None:
        """Damages log entries."""
        self._shards[shard].bad_seqs.update(seqs)

    def damage_rows(self, shard: ShardKey, keys: Iterable[RowKey]) -> None:
        """Damages rows of the checkpoint."""
        self._shards[shard].bad_rows.update(keys)

    def damage_outcomes(self, shard: ShardKey, seqs: Iterable[int]) -> None:
        """Damages chunks of outcomes."""
        self._shards[shard].bad_outcomes.update(seqs)

    @property
    def damaged(self) -> bool:
        """Whether anything is damaged, noticed or not."""
        return bool(self._damage) or self._bad_records or any(state.damaged for state in self._shards.values())

    # --- inside

    def _check_usable(self) -> None:
        if self._gone:
            raise OSError(f"the store {self._identity.incarnation} is {self._gone}")
        if self._damage:
            raise CorruptError(self._damage)

    def _condemn(self, reason: str) -> CorruptError:
        """Returns the error to raise. The store refuses all later calls, and will not be opened again."""
        self._damage = reason
        return CorruptError(reason)

    def _apply(self, writes: list[ShardWrite], identity: StoreIdentity | None) -> None:
        self._identity = identity or self._identity
        try:
            for write in writes:
                self._apply_one(write)
        except ValueError as error:
            self._gone = f"not usable any more: {error}"
            raise

    def _apply_one(self, write: ShardWrite) -> None:
        if write.erase:
            check_erase(write)
            self._shards.pop(write.shard, None)
            self._staged.pop(write.shard, None)
            return
        state = self._shards.get(write.shard) or _Shard(ReplicaRecord(write.shard))
        number, position, rows = self._staged.get(write.shard, (None, None, {}))
        staged = position if number == write.install else None
        record = after_write(state.record, write, state.position_at, staged)
        if write.install is not None:
            state = _Shard(record)
            state.rows = rows
            del self._staged[write.shard]
        if write.cut_after is not None:
            state.cut(write.cut_after)
        state.append(write.entries)
        if write.checkpoint is not None:
            state.before_checkpoint()
            state.change_rows(write.checkpoint.changes)
            state.outcomes += write.checkpoint.outcomes
        if write.trim is not None:
            state.trim(record.log_start)
        state.record = record
        self._shards[write.shard] = state
