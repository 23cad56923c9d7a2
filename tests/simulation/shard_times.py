"""A shard's time never goes back, and never runs ahead of the true time. P2 and P4 rest on that.

Model: clients notice a gain only if a period spans it, and their checkers allow for the skew of the whole run. So each
committed entry is compared with the one before it. Only a takeover between them excuses a gain: by the time that its
Fence took, or by any amount if no up-to-date replica has kept counting (docs/design/storage.md).
"""

from __future__ import annotations

from collections import defaultdict
from math import inf
from typing import TYPE_CHECKING

from distribution_manager.core.consensus.takeover import Takeover
from shadowq.protocol.commands import Entry, ShardKey
from tests.simulation.cluster.loop import MS

if TYPE_CHECKING:
    from tests.simulation.watch import Watch

ALLOWANCE_MS = 10
"""Clocks are read in whole milliseconds."""


class ShardTimes:
    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._excuses = defaultdict[ShardKey, list[tuple[int, float]]](list)
        """When each takeover ended, and how many milliseconds it may have gained."""

    def taken(self, takeover: Takeover, now_ms: int) -> None:
        """``now_ms`` is the new owner's monotonic time."""
        last = max(one.last for one in takeover.fenced.values())
        witnesses = [node for node, one in takeover.fenced.items() if one.last == last and one.leeway_ms is not None]
        gain_ms = max((now_ms - takeover._fence_asked_ms.get(node, now_ms) for node in witnesses), default=inf)
        self._excuses[takeover.shard].append((self._watch.world.loop.now_us, gain_ms))

    def applied(self, shard: ShardKey, before: Entry, entry: Entry) -> None:
        """The entries of a restored queue's log were made by no owner, and are not judged."""
        began_us, ended_us = (self._watch.made_us.get((one.attempt, one.seq)) for one in (before, entry))
        if began_us is None or ended_us is None:
            return
        passed_ms, counted_ms = (ended_us - began_us) / MS, entry.now_ms - before.now_ms
        excused_ms = sum(gain_ms for at_us, gain_ms in self._excuses[shard] if began_us <= at_us <= ended_us)
        if not 0 <= counted_ms <= passed_ms * (1 + self._watch.world.plan.drift) + excused_ms + ALLOWANCE_MS:
            self._watch.violation("time", f"{shard}: entry {entry.seq} counts {counted_ms} ms for {passed_ms} ms")
