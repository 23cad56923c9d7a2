"""The pace that all clients share."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

from benchmarks.failover.history import Recorder

PAUSE_S = 0.02
PATIENCE_S = 60.0
"""A call without an answer has failed after this time."""
BATCH = 10


async def repeat(record: Recorder, work: Callable[[], Awaitable[object]], pause_s: float = PAUSE_S) -> None:
    """Until the stop."""
    await asyncio.sleep(random.random() * pause_s)
    while not record.stopped:
        await work()
        await asyncio.sleep(pause_s)
