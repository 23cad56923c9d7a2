"""Makes queues forget their sources, when those can send no repeat any more.

Model: a shard keeps a row for each source of numbered messages (``Accepted`` in machine/outbox.py). Now and then its
owner reads these rows from a replica, a page at a time, and logs a Forget for those that are not needed.
Invariant: an outbox is forgotten only if etcd has neither its queue nor the tombstone, and all nodes say that they lack
it. So a queue that a restored etcd has lost stays known, and so does a deleted one that an absent node may bring back.
"""

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import queue_id_of
from distribution_manager.core.limits import JOB_KEPT_MS, SOURCES_CHECK_MS, TOMBSTONE_KEPT_MS_MIN
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.recovery.unlisted_queues import UnlistedQueues
from distribution_manager.core.shard_scan import ShardScan
from shadowq.protocol.commands import OUTBOX_NAME, Forget
from shadowq.protocol.node_messages import ListSources, Sources

JOB_PREFIXES = ("copy/", "redrive/", "repair/", "replay/", "send/")
"""The sources of operators' commands. Kafka's partitions are never forgotten: their rows are the bridge's positions."""


class SourceCleanup:
    def __init__(self, env: Environment, ownership: Ownership, unlisted: UnlistedQueues) -> None:
        self._env = env
        self._ownership = ownership
        self._unlisted = unlisted
        self._scan = ShardScan()
        self._began_ms: int | None = None
        """When the last sweep through all shards began; at first, when this process did."""

    def tick(self) -> None:
        now_ms = self._env.now.monotonic_ms
        if self._began_ms is None:
            self._began_ms = now_ms
        if self._scan.at_start:
            if now_ms - self._began_ms < SOURCES_CHECK_MS:
                return
            self._began_ms = now_ms
        for shard in self._scan.take(self._ownership.owners):
            if (leader := self._ownership.leader(shard)) is not None:
                self._env.send(leader.replication.acting, ListSources(shard))

    def hear(self, node: str, page: Sources) -> None:
        """What is missed here is found in the next sweep."""
        leader = self._ownership.leader(page.shard)
        if leader is None:
            return
        gone = [(source, used_ms) for source, used_ms in page.sources if self._is_gone(source, page.now_ms - used_ms)]
        if gone:
            leader.log(Forget(gone))
        if page.left:
            self._env.send(node, ListSources(page.shard, page.left))

    def _is_gone(self, source: str, idle_ms: int) -> bool:
        if not OUTBOX_NAME.fullmatch(source):
            return source.startswith(JOB_PREFIXES) and idle_ms >= JOB_KEPT_MS
        # a younger queue may be missing from this manager's copy of etcd, and from the nodes' last lists
        is_old = idle_ms >= TOMBSTONE_KEPT_MS_MIN
        return is_old and self._unlisted.none_exist and not self._env.directory.is_listed(queue_id_of(source))
