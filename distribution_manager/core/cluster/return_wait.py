"""How much of a round trip's queueing delay was on the way back, without synchronized clocks.

Model: the least one-way time includes the offset between the clocks. What exceeds it was a wait on the way there.
Invariant: neither way has waited for longer than both. That corrects the clocks' drift and steps.
"""

from __future__ import annotations


class ReturnWait:
    """All times have the same unit. Before the first sample, ``last`` may be set to a guess."""

    def __init__(self) -> None:
        self.last = 0.0
        self._least_one_way: float | None = None

    def measure(self, one_way: float, waited: float) -> float:
        """``one_way``: the arrival by the peer's clock, less the departure by ours. ``waited``: on both ways."""
        least = one_way - waited + self.last if self._least_one_way is None else self._least_one_way
        self._least_one_way = least = min(one_way, max(least, one_way - waited))
        self.last = waited - (one_way - least)
        return self.last
