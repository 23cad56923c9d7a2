"""Which shards need which segments of the log, and how many bytes of them. So a fold need not look at idle shards.

Invariant: a segment is listed while a shard needs it, even if that is 0 bytes.
"""

from __future__ import annotations

from collections.abc import Iterable

from shadowq.protocol.commands import ShardKey


class SegmentUse:
    """``size_bytes``: by segment, the sum over all shards."""

    def __init__(self) -> None:
        self.size_bytes: dict[int, int] = {}
        self._users: dict[int, dict[ShardKey, int]] = {}
        self._segments: dict[ShardKey, tuple[int, ...]] = {}

    def count(self, shard: ShardKey, parts: Iterable[tuple[int, int]]) -> None:
        """``parts``: (segment, bytes) of all that the shard needs from now on."""
        for segment in self._segments.pop(shard, ()):
            self.size_bytes[segment] -= self._users[segment].pop(shard)
            if not self._users[segment]:
                del self._users[segment], self.size_bytes[segment]
        needed: dict[int, int] = {}
        for segment, size_bytes in parts:
            needed[segment] = needed.get(segment, 0) + size_bytes
        for segment, size_bytes in needed.items():
            self._users.setdefault(segment, {})[shard] = size_bytes
            self.size_bytes[segment] = self.size_bytes.get(segment, 0) + size_bytes
        if needed:
            self._segments[shard] = tuple(needed)

    def shards_in(self, segment: int) -> list[ShardKey]:
        return list(self._users.get(segment, ()))
