"""Changes of a shard's rows that wait in memory, until they are folded into the database.

Model: checkpoints are added one after the other. What a later one deletes again is never written.
"""

from __future__ import annotations

from shadow_nodes.core.store_interface import Checkpoint, ReplicaRecord, RowChanges, RowKey
from shadow_nodes.storage.chunks import RowsByKind
from shadow_nodes.storage.transaction import Projection
from shadowq.protocol.commands import ShardKey

CHANGE_BYTES = 200
"""What a changed or deleted row takes in memory, besides its value."""


class Unfolded:
    """How a shard's rows will change with the next fold. ``drops``: see RowChanges. It comes before ``puts``."""

    __slots__ = ("deletes", "drops", "erased", "has_checkpoint", "install", "outcomes", "puts")

    def __init__(self, *, erased: bool = False, install: int | None = None) -> None:
        self.erased = erased
        self.install = install
        self.has_checkpoint = False
        self.puts: RowsByKind = {}
        self.deletes: set[RowKey] = set()
        self.drops: dict[int, int] = {}
        self.outcomes: list[tuple[int, bytes]] = []

    def add(self, checkpoint: Checkpoint, puts: RowsByKind) -> int:
        """``puts``: those of the checkpoint, some with LogParts. Returns how many bytes there are more now."""
        changes, size_bytes = checkpoint.changes, -CHANGE_BYTES * (self.rows + len(self.deletes))
        self.has_checkpoint = True
        for kind, below in changes.drop:
            self.drops[kind] = max(below, self.drops.get(kind, below))
            rows = self.puts.get(kind, {})
            for key in [key for key in rows if key < below]:
                size_bytes -= len(rows.pop(key))
        for kind, new in puts.items():
            rows = self.puts.setdefault(kind, {})
            size_bytes += sum(map(len, new.values())) - sum(len(rows[key]) for key in new.keys() & rows.keys())
            rows |= new
        for kind, key in changes.deletes:
            size_bytes -= len(self.puts.get(kind, {}).pop(key, b""))
            self.deletes.add((kind, key))
        self.outcomes += checkpoint.outcomes
        return size_bytes + CHANGE_BYTES * (self.rows + len(self.deletes))

    def values(self, kind: int, keys: list[int]) -> dict[int, bytes | None]:
        """The new values of those of these rows that have changed. None: the row is deleted."""
        puts, below = self.puts.get(kind, {}), self.drops.get(kind, 0)
        return {key: puts.get(key) for key in keys if key in puts or key < below or (kind, key) in self.deletes}

    @property
    def rows(self) -> int:
        return sum(len(rows) for rows in list(self.puts.values()))

    def projection(self, shard: ShardKey, record: ReplicaRecord | None) -> Projection:
        deletes = [(kind, key) for kind, key in self.deletes if key not in self.puts.get(kind, ())]
        changes = RowChanges([], deletes, list(self.drops.items()))
        return Projection(shard, record, self.erased, self.install, self.puts, changes, self.outcomes)
