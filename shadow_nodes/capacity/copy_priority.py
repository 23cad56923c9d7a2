"""Lets the copies that a node serves, to other nodes and to backups, yield to live traffic.

Model: while live traffic waits for the node's processor, disk or links, all copies together get a small, fixed rate.
Invariant: no copy pauses for so long that its reader gives up.
"""

from __future__ import annotations

import asyncio

from shadow_nodes.core.node import NodeCore
from shadowq.protocol.limits import MIB

YIELDING_BYTES_PER_SECOND = 2 * MIB
PAUSE_SECONDS_MAX = 2.0


class CopyPriority:
    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._pausing = 0

    async def give_way(self, sent_bytes: int) -> None:
        """Call it after each part of a copy."""
        if not self._core.traffic.is_saturated(self._core.room.load):
            return
        self._pausing += 1
        try:
            await asyncio.sleep(min(self._pausing * sent_bytes / YIELDING_BYTES_PER_SECOND, PAUSE_SECONDS_MAX))
        finally:
            self._pausing -= 1
