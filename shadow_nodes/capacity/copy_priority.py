"""Lets the copies that a node serves, to other nodes and to backups, yield to live traffic.

Model: while live traffic waits for the node's processor, disk or links, all copies together get a small, fixed rate.
Those of a growing log get more.
Invariant: no copy pauses for so long that its reader gives up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from shadow_nodes.core.node import NodeCore
from shadowq.protocol.limits import MIB

YIELDING_BYTES_PER_SECOND = 2 * MIB
PAUSE_SECONDS_MAX = 2.0
STEP_SECONDS = 1 / 32
FREE_PER_COMMIT = 1.5
"""A copy of a log gets so many entries on top for each that the shard commits, or a flood would outrun it."""


class LogAllowance:
    """Of one response. ``committed_seq``: of the shard, now."""

    def __init__(self, committed_seq: Callable[[], int]) -> None:
        self._committed_seq, self._counted_seq = committed_seq, committed_seq()
        self._free_entries = self._entry_bytes = 0.0

    def use(self, entries: int, size_bytes: int) -> None:
        """The last part's debt has been paused for."""
        self._free_entries, self._entry_bytes = max(0, self._free_entries) - entries, size_bytes / entries

    def owed_bytes(self) -> float:
        before, self._counted_seq = self._counted_seq, self._committed_seq()
        self._free_entries += FREE_PER_COMMIT * (self._counted_seq - before)
        return -self._free_entries * self._entry_bytes


class CopyPriority:
    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._pausing = 0

    async def give_way(self, owed_bytes: Callable[[], float], to_region: str | None = None) -> None:
        """Call it after each part of a copy. ``owed_bytes``: what counts towards the rate. It may shrink meanwhile."""
        core = self._core
        if not core.traffic.is_saturated(core.room.load, (core.config.region, to_region) if to_region else None):
            return
        self._pausing += 1
        try:
            bytes_per_s, paused_s = YIELDING_BYTES_PER_SECOND / self._pausing, 0.0
            while (due_s := min(owed_bytes() / bytes_per_s, PAUSE_SECONDS_MAX)) > paused_s:
                await asyncio.sleep(min(STEP_SECONDS, due_s - paused_s))
                paused_s += STEP_SECONDS
        finally:
            self._pausing -= 1
