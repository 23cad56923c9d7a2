"""A store in memory that can crash, and be damaged.

Model: ``begin`` submits a write, and ``finish`` is its fsync. A crash keeps all finished writes and, if the caller
wants, the first ones of those that were only submitted. But it undoes the last checkpoints of a shard and their trims,
as with a LogStore. Damaged data stays damaged until it is overwritten, and is noticed when it is read.
Invariants: reads see finished writes only, each as a whole or not at all. Damaged data is never returned. A store that
has noticed damage is condemned, like the SQLite store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator
from copy import deepcopy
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
from shadow_nodes.storage.memory import MemoryShard, MemoryStore
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.errors import CorruptError
from shadowq.protocol.node_messages import Position

Ticket = int


CHECKPOINTS_UNDONE_MAX = 2


class _Folded(NamedTuple):
    """What a crash goes back to: an older checkpoint, and the entries that were trimmed since."""

    checkpoint: Position
    log_start: Position
    rows: dict[RowKey, bytes]
    outcomes: list[tuple[int, bytes]]
    trimmed: list[LogEntry]


class _FaultyShard(MemoryShard):
    def __init__(self, record: ReplicaRecord) -> None:
        super().__init__(record)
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
        self.log, self.folded = deque([*trimmed, *self.log]), None

    @property
    def damaged(self) -> bool:
        return bool(self.bad_seqs or self.bad_rows or self.bad_outcomes)

    def cut(self, after_seq: int) -> None:
        super().cut(after_seq)
        self.bad_seqs = {seq for seq in self.bad_seqs if seq <= after_seq}

    def trim(self, log_start: Position) -> None:
        self.bad_outcomes = {seq for seq in self.bad_outcomes if seq > log_start.seq}
        self.bad_seqs = {seq for seq in self.bad_seqs if seq > log_start.seq}
        if self.folded is not None:
            self.folded.trimmed.extend(entry for entry in self.log if entry.seq <= log_start.seq)
        super().trim(log_start)

    def change_rows(self, changes: RowChanges) -> None:
        self.before_checkpoint()
        super().change_rows(changes)
        if self.bad_rows:
            written = {row[:2] for row in changes.ready_puts} | {(row.kind, row.key) for row in changes.late}
            self.bad_rows = {key for key in self.bad_rows if key in self.rows and key not in written}


class FaultyStore(MemoryStore):
    """Raises CorruptError after ``corrupt``, OSError after ``crash``."""

    shard_type = _FaultyShard

    def __init__(self, incarnation: str) -> None:
        super().__init__(incarnation)
        self._begun: dict[Ticket, tuple[list[ShardWrite], StoreIdentity | None]] = {}
        self._tickets = 0
        self._damage = ""
        self._bad_records = False

    def write(self, writes: list[ShardWrite], identity: StoreIdentity | None = None) -> None:
        self.finish(self.begin(writes, identity))

    def read_records(self) -> list[ReplicaRecord]:
        records = super().read_records()
        if self._bad_records:
            raise self._condemn("a shard's record is damaged")
        return records

    def read_log(self, shard: ShardKey, after_seq: int, up_to_seq: int, limit_bytes: int) -> list[LogEntry]:
        entries = super().read_log(shard, after_seq, up_to_seq, limit_bytes)
        for entry in entries:
            if entry.seq in self._shards[shard].bad_seqs:
                raise self._condemn(f"shard {shard}: log entry {entry.seq} is damaged")
        return entries

    def read_outcomes(self, shard: ShardKey, after_seq: int, up_to_seq: int) -> list[bytes]:
        if chunks := super().read_outcomes(shard, after_seq, up_to_seq):
            state = self._shards[shard]
            for seq in [seq for seq, _ in state.outcomes if seq > after_seq][: len(chunks)]:
                if seq in state.bad_outcomes:
                    raise self._condemn(f"shard {shard}: the outcomes up to entry {seq} are damaged")
        return chunks

    def read_row(self, shard: ShardKey, kind: int, key: int) -> bytes | None:
        value = super().read_row(shard, kind, key)
        if shard in self._shards and (kind, key) in self._shards[shard].bad_rows:
            raise self._condemn(f"shard {shard}: row ({kind}, {key}) is damaged")
        return value

    def read_rows(self, shard: ShardKey, without: Collection[int] = ()) -> Iterable[Row]:
        rows = super().read_rows(shard, without)
        return self._unless_damaged(shard, rows, set(self._shards[shard].bad_rows)) if rows else rows

    def _unless_damaged(self, shard: ShardKey, rows: Iterable[Row], bad: set[RowKey]) -> Iterator[Row]:
        for row in rows:
            if row[:2] in bad:
                raise self._condemn(f"shard {shard}: row {row[:2]} is damaged")
            yield row

    # --- faults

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
        super().write(*self._begun.pop(ticket))

    def crash(self, survived: int = 0) -> FaultyStore:
        """Returns the store after a power loss: with all finished writes, and the first ``survived`` unfinished ones.

        Staged snapshots are lost. Damage stays. This object cannot be used afterwards.
        """
        assert 0 <= survived <= len(self._begun)
        after = FaultyStore(self.identity.incarnation)
        after.identity = self.identity
        after._shards = self._shards
        after._staged = self._staged
        after._damage = self._damage
        after._bad_records = self._bad_records
        if not after._damage:
            for writes, identity in list(self._begun.values())[:survived]:
                after.write(writes, identity)
        for shard in after._shards.values():
            shard.go_back()
        after._staged = {}
        self._gone = "crashed"
        self._shards, self._staged, self._begun = {}, {}, {}
        return after

    def disk_image(self) -> FaultyStore:
        """A copy without the unfinished writes. Their late rows refer to the running node."""
        return deepcopy(self, {id(self._begun): {}}).crash()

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
        super()._check_usable()
        if self._damage:
            raise CorruptError(self._damage)

    def _condemn(self, reason: str) -> CorruptError:
        """Returns the error to raise. The store refuses all later calls, and will not be opened again."""
        self._damage = reason
        return CorruptError(reason)
