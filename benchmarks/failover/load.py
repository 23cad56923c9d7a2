"""The pace that all clients share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from benchmarks.failover.history import Recorder

PAUSE_S = 0.02
PATIENCE_S = 60.0
"""A call without an answer has failed after this time."""
BATCH = 10


async def repeat(record: Recorder, work: Callable[[], Awaitable[object]]) -> None:
    """Until the stop."""
    while not record.stopped:
        await work()
        await asyncio.sleep(PAUSE_S)
