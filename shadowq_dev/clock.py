"""A clock that tests can put forward."""

from __future__ import annotations

from shadowq.now import Now
from shadowq.runtime.clock import Clock


class MovableClock(Clock):
    """``ahead_ms``: how far it is ahead of this machine's clocks."""

    ahead_ms = 0

    def now(self) -> Now:
        real = super().now()
        return Now(real.monotonic_ms + self.ahead_ms, real.clock_ms + self.ahead_ms)

    def timer_s(self, monotonic_ms: int) -> float:
        return super().timer_s(monotonic_ms - self.ahead_ms)
