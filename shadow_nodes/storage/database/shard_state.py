"""What the SQLite store keeps in memory of a shard: its record, and where its log entries are.

Model: the log is a sequence of closed ``Span``s, which are rows of the database, and one open span, the tail. States
are replaced, never changed. So a reader in another thread always has a consistent state, though perhaps not the newest.
Invariant: spans and tail have no gaps. Together they reach from ``log_start``, or before it, to ``last``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import pairwise

import msgspec

from shadow_nodes.core.store_interface import ReplicaRecord
from shadow_nodes.storage.database.tables import References, Span, StoredShard
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.node_messages import Position


class ShardState(msgspec.Struct, frozen=True, gc=False):
    space: int
    record: ReplicaRecord
    spans: list[Span]
    tail: Span | None
    rows: dict[int, int]
    """How many it has of each kind: see StoredShard."""
    drops: dict[int, int]
    """For some kinds, the key below which rows are deleted, though they may still be in the database."""
    references: dict[int, References] = {}
    """See StoredShard."""
    packed_to: dict[int, int] = {}
    """See StoredShard."""
    folded_epochs: list[Position] | None = None
    """See ``StoredShard.epochs``."""

    @property
    def last_id(self) -> int:
        """The log row of the last entry; 0 if the log is empty."""
        if self.tail is not None:
            return self.tail.ids[-1]
        return self.spans[-1].ids[-1] if self.spans else 0

    def stored(self) -> StoredShard:
        record = self.record
        return StoredShard(
            record.shard,
            record.promised,
            record.commit_seq,
            record.checkpoint,
            record.log_start,
            record.last,
            self.last_id,
            sum(self.rows.values()),
            list(self.drops.items()),
            record.retired,
            self.references,
            self.rows,
            self.packed_to,
            self.folded_epochs,
        )

    def _from(self, seq: int) -> Iterator[Span]:
        """The spans and the tail, from the one that has the entry at ``seq``."""
        for index in range(bisect_left(self.spans, seq, key=lambda span: span.end_seq), len(self.spans)):
            yield self.spans[index]
        if self.tail is not None and self.tail.end_seq >= seq:
            yield self.tail

    def position_at(self, seq: int) -> Position:
        """The position of an existing entry."""
        return next(self._from(seq)).position(seq)

    def entries(self, after_seq: int, up_to_seq: int) -> Iterator[tuple[int, Position]]:
        """(row of the log table, position) of the entries with after_seq < seq <= up_to_seq, in order."""
        seq = max(after_seq, self.record.log_start.seq) + 1
        for span in self._from(seq):
            for index in range(max(seq - span.first_seq, 0), len(span.ids)):
                if span.first_seq + index > up_to_seq:
                    return
                yield span.ids[index], span.position(span.first_seq + index)

    def epochs(self) -> list[Position]:
        """The first position of each token in the log."""
        first_seq = self.record.log_start.seq + 1
        positions: list[Position] = []
        for span in self._from(first_seq):
            if not positions or (positions[-1].epoch, positions[-1].attempt) != (span.epoch, span.attempt):
                positions.append(span.position(max(span.first_seq, first_seq)))
        return positions

    def refuse_holes(self) -> None:
        """Raises UnreadableError if spans and tail are not the complete log that the record describes."""
        record = self.record
        runs = [*self.spans, *([self.tail] if self.tail else [])]
        seq = record.log_start.seq
        if runs and runs[0].first_seq > seq + 1:
            raise UnreadableError(f"shard {record.shard}: the log's beginning after {record.log_start} is missing")
        for earlier, later in pairwise(runs):
            if later.first_seq != earlier.end_seq + 1 or later.epoch < earlier.epoch:
                raise UnreadableError(f"shard {record.shard}: log entries after {earlier.end_seq} are missing")
        end = runs[-1].position(runs[-1].end_seq) if runs else record.log_start
        if end != record.last:
            raise UnreadableError(f"shard {record.shard}: the log ends at {end} instead of {record.last}")
