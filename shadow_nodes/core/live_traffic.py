"""The entries that owners send to a node: how many wait for the disk, and whether they compete for a resource."""

from __future__ import annotations

from collections import defaultdict

from shadow_nodes.core.pending_output import LinkId
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Load

SATURATED_SHARE = 0.9
BACKLOG_BYTES_MIN = 1 * MIB
"""With group commit, a light load keeps a disk busy, too. A saturated one also has so much waiting."""
REMEMBERED_TICKS = 2
BUSY_CPU_SHARE, CORE_WAIT_SHARE = 0.6, 0.25


def has_spare_cpu(load: Load) -> bool:
    return load.cpu < BUSY_CPU_SHARE and load.loop_busy - load.cpu < CORE_WAIT_SHARE


class LiveTraffic:
    """``gathered``: the bytes that each link has brought for the next batch."""

    def __init__(self) -> None:
        self.gathered: dict[LinkId, int] = defaultdict(int)
        self._writing: dict[LinkId, int] = {}
        self._ticks = self._active_until = 0
        self._congested_until: dict[str, int] = {}
        """By the region of the manager whose entries queue."""

    def tick(self) -> None:
        self._ticks += 1

    def batch_taken(self, has_writes: bool) -> None:
        """Entries that the replicas had already cause no write."""
        if self.gathered:
            self._writing, self.gathered = self.gathered if has_writes else {}, defaultdict(int)
            self._active_until = self._ticks + REMEMBERED_TICKS

    def batch_written(self) -> None:
        self._writing.clear()

    @property
    def writing_bytes(self) -> int:
        return sum(self._writing.values())

    def unwritten_bytes(self, link: LinkId) -> int:
        return self.gathered.get(link, 0) + self._writing.get(link, 0)

    def hear_of_congestion(self, region: str) -> None:
        self._congested_until[region] = self._ticks + REMEMBERED_TICKS

    def is_saturated(self, load: Load, ends: tuple[str, str] | None = None) -> bool:
        """``ends``: the regions between which a copy goes, if they are known. A third region's links do not count."""
        backlog_bytes = sum(self.gathered.values()) + self.writing_bytes
        return (
            any(self._ticks < self._congested_until.get(region, 0) for region in ends or self._congested_until)
            or (load.cpu >= SATURATED_SHARE and self._ticks < self._active_until)
            or (load.disk_busy >= SATURATED_SHARE and backlog_bytes >= BACKLOG_BYTES_MIN)
        )
