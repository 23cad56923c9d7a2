"""How many open shards a queue with MaxShards needs.

Model: its load, in shards, is the greater of two: the rate of sends or its forecast, and what it holds, by its size.
Invariant: shards are added at once, but closed only after a whole cool-down in which fewer would have been half idle.
So a load that swings around a threshold changes them once.
"""

from __future__ import annotations

from collections.abc import Collection

from distribution_manager.core.cluster.records import QueueMetadata
from distribution_manager.core.cluster.shard_layout import SHARD_BYTES, SHARD_RATE, SHARD_RATE_DEFAULT, SHARD_SIZE
from distribution_manager.core.placement.load_signals import Outlook
from distribution_manager.core.placement.promoter import PromotionConfig
from shadowq.protocol.commands import Summary

GROW_SHARE = 0.8
SHRINK_SHARE = 0.5


class Demand:
    """``shards``: what the load asks for. It begins with those that are open."""

    def __init__(self, shards: int, config: PromotionConfig, now_ms: int) -> None:
        self.shards = shards
        self._cooldown_ms = config.cooldown_ms
        self._outlook = Outlook(config.timing, now_ms, config.network)
        self._needed_ms = now_ms
        """When all of them were last needed."""
        self._enough = 1
        """How many would have done since then."""

    def observe(
        self, queue: QueueMetadata, rate: float, summaries: Collection[Summary], managers: int, now_ms: int
    ) -> None:
        """For the rate, it asks for no more shards than there are ``managers``: those would make nothing faster."""
        peak = max(rate, self._outlook.look(rate, now_ms))
        busy = peak / (int(queue.attributes.get(SHARD_RATE, 0)) or SHARD_RATE_DEFAULT)
        held = {SHARD_SIZE: sum(one.held for one in summaries), SHARD_BYTES: sum(one.held_bytes for one in summaries)}
        sizes = {name: int(queue.attributes.get(name, 0)) for name in held}
        filled = max((held[name] / size for name, size in sizes.items() if size), default=0.0)

        def needed(share: float) -> int:
            return 1 + max(min(int(busy / share), managers - 1), int(filled / share))

        self.shards = max(self.shards, needed(GROW_SHARE))
        self._enough = max(self._enough, needed(SHRINK_SHARE))
        if self._enough >= self.shards or now_ms - self._needed_ms >= self._cooldown_ms:
            self.shards = min(self.shards, self._enough)
            self._needed_ms, self._enough = now_ms, 1
