"""How many bytes of each manager's entries wait for the node's disk. Managers limit their credit by that."""

from __future__ import annotations

from collections import defaultdict

from shadow_nodes.core.pending_output import LinkId


class LiveTraffic:
    """``gathered``: the bytes that each link has brought for the next batch."""

    def __init__(self) -> None:
        self.gathered: dict[LinkId, int] = defaultdict(int)
        self._writing: dict[LinkId, int] = {}

    def batch_taken(self, has_writes: bool) -> None:
        """Entries that the replicas had already cause no write."""
        if self.gathered:
            self._writing, self.gathered = self.gathered if has_writes else {}, defaultdict(int)

    def batch_written(self) -> None:
        self._writing.clear()

    def unwritten_bytes(self, link: LinkId) -> int:
        return self.gathered.get(link, 0) + self._writing.get(link, 0)
