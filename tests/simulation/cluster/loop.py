"""Virtual time: a heap of future actions.

Invariant: actions due at the same time run in the order in which they were scheduled. So a run depends only on its
seed.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

MS = 1_000
SECOND = 1_000_000


class Loop:
    """Times are virtual microseconds since the beginning."""

    def __init__(self) -> None:
        self.now_us = 0
        self.steps = 0
        self._heap: list[tuple[int, int, Callable[..., Any], tuple[Any, ...]]] = []
        self._number = 0

    def later(self, delay_us: float, action: Callable[..., Any], *args: Any) -> None:
        self._number += 1
        heappush(self._heap, (self.now_us + (int(delay_us) if delay_us > 0 else 0), self._number, action, args))

    def run(self, until_us: int) -> None:
        """Runs all actions up to this time, and those that they schedule."""
        heap = self._heap
        while heap and heap[0][0] <= until_us:
            self.now_us, _, action, args = heappop(heap)
            self.steps += 1
            action(*args)
        self.now_us = max(self.now_us, until_us)
