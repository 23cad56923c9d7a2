"""Whether a manager has nothing to do. Its background work then slows down, so that idle queues cost little CPU time.

Model: a manager is idle if it has no requests, has links to all nodes, and nothing is being drained.
Invariant: after a change of a shard, a queue, a node, a manager or the clocks, scans look at every shard at their
full pace.
"""

from __future__ import annotations

from distribution_manager.core.cluster.failure_detector import FailureDetector
from distribution_manager.core.limits import IDLE_AFTER_MS
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.shard_scan import IDLE_SHARDS_PER_TICK, SHARDS_PER_TICK
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS

ROUNDS_AFTER_CHANGE = 2
"""A later successor finds an orphan in one round of its scan, and takes it in the next."""


class Idleness:
    def __init__(self, directory: Directory, links: FailureDetector) -> None:
        self.is_idle = False
        self.changes = 0
        self._directory = directory
        self._links = links
        self._unchanged_ticks = 0

    @property
    def shards_per_tick(self) -> int:
        return IDLE_SHARDS_PER_TICK if self.is_idle else SHARDS_PER_TICK

    def note_change(self) -> None:
        self.changes += 1
        self._unchanged_ticks = 0

    def tick(self, *, has_requests: bool) -> None:
        directory = self._directory
        self._unchanged_ticks += 1
        if directory.drains or directory.nodes.keys() - self._links.nodes.keys():
            self.note_change()
        scan_ticks = ROUNDS_AFTER_CHANGE * len(directory.shards) // SHARDS_PER_TICK
        self.is_idle = not has_requests and self._unchanged_ticks > IDLE_AFTER_MS // HEARTBEAT_INTERVAL_MS + scan_ticks
