"""A store in memory, for ``shadowq dev``, tests and the simulation. It uses no clock, random numbers, files or threads.

Invariant: a write that does not fit its shard makes the store unusable, as with the stores on disk.
tests/simulation/cluster/faulty_store.py adds crashes and damage.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from shadow_nodes.core.store_interface import (
    LogEntry,
    ReplicaRecord,
    Row,
    RowChanges,
    RowKey,
    ShardWrite,
    Store,
    StoreIdentity,
)
from shadow_nodes.storage.chunks import first_values, in_chunks
from shadow_nodes.storage.transitions import after_write, check_erase
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.history import Earlier
from shadowq.protocol.node_messages import Position


class MemoryShard:
    """``log`` has the entries after ``record.log_start``, without gaps."""

    def __init__(self, record: ReplicaRecord) -> None:
        self.record = record
        self.log: deque[LogEntry] = deque()
        self.rows: dict[RowKey, bytes] = {}
        self.outcomes: list[tuple[int, bytes]] = []

    def position_at(self, seq: int) -> Position:
        entry = self.log[seq - self.log[0].seq]
        return Position(entry.epoch, seq, entry.attempt)

    def cut(self, after_seq: int) -> None:
        while self.log and self.log[-1].seq > after_seq:
            self.log.pop()

    def trim(self, log_start: Position) -> None:
        self.outcomes = [chunk for chunk in self.outcomes if chunk[0] > log_start.seq]
        while self.log and self.log[0].seq <= log_start.seq:
            self.log.popleft()

    def change_rows(self, changes: RowChanges) -> None:
        written = {(kind, number): value for kind, number, value in changes.all_puts}
        for kind, below in changes.drop:
            for key in [key for key in self.rows if key[0] == kind and key[1] < below]:
                del self.rows[key]
        self.rows |= written
        for row_key in changes.deletes:
            self.rows.pop(row_key, None)


class MemoryStore(Store):
    """Its methods raise OSError after ``close``."""

    shard_type = MemoryShard

    next_write_is_long = False
    has_space_to_reclaim = False

    def __init__(self, incarnation: str) -> None:
        self.identity = StoreIdentity(incarnation)
        self._shards: dict[ShardKey, MemoryShard] = {}
        self._staged: dict[ShardKey, tuple[int, Position, dict[RowKey, bytes]]] = {}
        self._gone = ""

    def read_records(self) -> list[ReplicaRecord]:
        self._check_usable()
        return [shard.record for shard in self._shards.values()]

    def start_writing(self) -> None:
        self._check_usable()

    def write(self, writes: list[ShardWrite], identity: StoreIdentity | None = None) -> None:
        """Raises ValueError if a write does not fit its shard. The store cannot be used any more then."""
        self._check_usable()
        self.identity = identity or self.identity
        try:
            for write in writes:
                self._apply(write)
        except ValueError as error:
            self._gone = f"not usable any more: {error}"
            raise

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
            entries.append(entry)
            size_bytes += len(entry.data)
        return entries

    def read_outcomes(self, shard: ShardKey, after_seq: int, up_to_seq: int) -> list[bytes]:
        self._check_usable()
        chunks: list[bytes] = []
        for seq, data in self._shards[shard].outcomes if shard in self._shards else ():
            if seq > after_seq:
                chunks.append(data)
            if seq >= up_to_seq:
                break
        return chunks

    def log_epochs(self, shard: ShardKey) -> list[Position]:
        self._check_usable()
        state = self._shards.get(shard)
        runs = groupby(state.log if state else (), attrgetter("epoch", "attempt"))
        return [Position(epoch, next(entries).seq, attempt) for (epoch, attempt), entries in runs]

    def read_rows(self, shard: ShardKey, without: Collection[int] = ()) -> Iterable[Row]:
        """The present rows; later writes do not change them."""
        self._check_usable()
        rows = self._shards[shard].rows if shard in self._shards else {}
        return [(kind, key, rows[kind, key]) for kind, key in sorted(rows) if kind not in without]

    def read_row(self, shard: ShardKey, kind: int, key: int) -> bytes | None:
        self._check_usable()
        state = self._shards.get(shard)
        return state.rows.get((kind, key)) if state else None

    def read_ahead(self, shard: ShardKey, kind: int, keys: list[int], limit_bytes: int) -> dict[int, bytes]:
        return first_values(((key, self.read_row(shard, kind, key)) for key in keys), limit_bytes)

    def rows_after(self, shard: ShardKey, after: RowKey, rows_max: int, limit_bytes: int) -> list[Row]:
        rows = [row for row in self.read_rows(shard) if row[:2] > after]
        return next(in_chunks(rows[:rows_max], limit_bytes), [])

    def rewrite(self, shard: ShardKey, entries: list[LogEntry], rows: list[Row]) -> None:
        self._check_usable()
        state = self._shards[shard]
        for entry in entries:
            state.log[entry.seq - state.log[0].seq] = entry
        state.rows |= {(kind, key): value for kind, key, value in rows}

    def prepend(self, shard: ShardKey, position: Position, earlier: Earlier) -> bool:
        self._check_usable()
        if (state := self._shards.get(shard)) is None or state.record.log_start != position:
            return False
        state.log.extendleft(reversed(earlier.entries))
        state.record, state.outcomes = replace(state.record, log_start=earlier.start), earlier.outcomes + state.outcomes
        return True

    def snapshot(self, shard: ShardKey, chunk_bytes: int) -> tuple[ReplicaRecord, Iterator[list[Row]]]:
        """Raises KeyError if the store does not have the shard."""
        self._check_usable()
        return self._shards[shard].record, in_chunks(self.read_rows(shard), chunk_bytes)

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

    def _check_usable(self) -> None:
        if self._gone:
            raise OSError(f"the store {self.identity.incarnation} is {self._gone}")

    def _apply(self, write: ShardWrite) -> None:
        if write.erase:
            check_erase(write)
            self._shards.pop(write.shard, None)
            self._staged.pop(write.shard, None)
            return
        state = self._shards.get(write.shard) or self.shard_type(ReplicaRecord(write.shard))
        number, position, rows = self._staged.get(write.shard, (None, None, {}))
        staged = position if number == write.install else None
        record = after_write(state.record, write, state.position_at, staged)
        if write.install is not None:
            state = self.shard_type(record)
            state.rows = rows
            del self._staged[write.shard]
        if write.cut_after is not None:
            state.cut(write.cut_after)
        state.log += write.entries
        if write.checkpoint is not None:
            state.change_rows(write.checkpoint.changes)
            state.outcomes += write.checkpoint.outcomes
        if write.trim is not None:
            state.trim(record.log_start)
        state.record = record
        self._shards[write.shard] = state
