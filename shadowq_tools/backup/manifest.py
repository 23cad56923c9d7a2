"""A backup's manifest: all that a restore needs, except the objects that it names.

Invariant: a shard's log has no gap, from its first snapshot to ``last``. Its other snapshots lie in between.
These structs are stored. Add only fields with defaults, or raise ``repository.FORMAT``.
"""

from collections.abc import Iterator

import msgspec

from distribution_manager.admin.backup_messages import BRIEF_BYTES_MAX, Access
from distribution_manager.core.etcd.records import QueueMetadata
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.node_messages import LOG_START, Position


class Snapshot(msgspec.Struct, frozen=True):
    """``chunks``: objects with rows. ``taken_ms``: the checkpoint has no entry after this time."""

    checkpoint: Position = LOG_START
    chunks: list[str] = []
    size_bytes: int = 0
    taken_ms: int = 0


class LogPiece(msgspec.Struct, frozen=True):
    """An object with log entries. ``newest_ms``: the greatest Unix time among them."""

    chunk: str
    first_seq: int
    last_seq: int
    size_bytes: int
    newest_ms: int


class ShardCopy(msgspec.Struct, frozen=True):
    """``cut_seq``: a restore of this backup ends with that entry. ``messages``: about how many it then has.

    ``copied_ms``: when its owner was last asked. ``in_step``: it is a part of the backup's consistent cut.
    ``erased_seq``: see Mark.
    """

    snapshots: list[Snapshot]
    log: list[LogPiece] = []
    last: Position = LOG_START
    cut_seq: int = 0
    messages: int = 0
    copied_ms: int = 0
    in_step: bool = False
    erased_seq: int = 0

    def pieces(self, after_seq: int, up_to_seq: int) -> list[LogPiece]:
        """Those that have one of these entries."""
        return [piece for piece in self.log if max(after_seq + 1, piece.first_seq) <= min(up_to_seq, piece.last_seq)]

    def since_newest_snapshot(self) -> ShardCopy:
        """What the next backup goes on from."""
        newest = self.snapshots[-1]
        return msgspec.structs.replace(self, snapshots=[newest], log=self.pieces(newest.checkpoint.seq, self.last.seq))

    def chunks(self) -> Iterator[str]:
        for snapshot in self.snapshots:
            yield from snapshot.chunks
        yield from (piece.chunk for piece in self.log)


class Versioned(msgspec.Struct, frozen=True):
    """What every release can read of a manifest: the cluster's version, and the release that wrote it."""

    version: int
    release: str


class Manifest(Versioned, frozen=True):
    """``unix_ms``: the backup has what was acknowledged before. ``warnings`` name the exceptions.

    ``cut``: a random name of its cut. ``stores``: see Catalog. ``withheld``: the queues whose AllowedRegions keep them
    from this place. ``carries_access``: some keys or operators are from the former backup, since etcd has lost them.
    ``placements``: the last records of queues that are left out or deleted, for restores of earlier backups. Without
    ``has_rights`` they have only the regions.
    """

    number: int
    unix_ms: int
    cut: str
    queues: list[QueueMetadata]
    shards: dict[ShardKey, ShardCopy]
    access: Access
    warnings: list[str]
    stores: list[str] = []
    withheld: list[str] = []
    carries_access: bool = False
    placements: list[QueueMetadata] = []
    has_rights: bool = False

    @property
    def all_warnings(self) -> list[str]:
        """Withheld queues do not make a backup a bad one: it is complete for the others, and allows pruning."""
        return self.warnings + [
            f"queue {name} is left out, since the place may be outside its AllowedRegions: give the backups "
            "--place-region with a region that it allows, or --place-region any to consent"
            for name in self.withheld
        ]

    def chunks(self) -> set[str]:
        return {chunk for copy in self.shards.values() for chunk in copy.chunks()}

    def small_chunks(self) -> set[str]:
        """Those that are known to have at most BRIEF_BYTES_MAX."""
        copies = self.shards.values()
        sized = [(one.size_bytes, one.chunks) for copy in copies for one in copy.snapshots]
        sized += [(piece.size_bytes, [piece.chunk]) for copy in copies for piece in copy.log]
        return {chunk for size_bytes, chunks in sized if size_bytes <= BRIEF_BYTES_MAX for chunk in chunks}
