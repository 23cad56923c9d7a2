"""Does one kind of work for all connections in a row, in the event loop's next round.

Model: the loop first reads from all connections, then handles their requests. The same code then runs many times in a
row, from the processor's caches. And the loop has one callback, not one for each.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Generic, TypeVar

Whose = TypeVar("Whose")
What = TypeVar("What")

_log = logging.getLogger(__name__)


class Round(Generic[Whose, What]):
    def __init__(self, loop: asyncio.AbstractEventLoop, work: Callable[[Whose, What], None]) -> None:
        self._loop = loop
        self._work = work
        self._waiting: list[tuple[Whose, What]] = []

    def add(self, whose: Whose, what: What) -> None:
        if not self._waiting:
            self._loop.call_soon(self._run)
        self._waiting.append((whose, what))

    def _run(self) -> None:
        waiting, self._waiting, work = self._waiting, [], self._work
        for whose, what in waiting:
            try:
                work(whose, what)
            except Exception:
                _log.exception("the work for one connection has failed")
