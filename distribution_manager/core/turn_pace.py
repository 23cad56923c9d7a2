"""Limits how often a busy manager ends a turn, because a frame or a write costs more than an operation in it.

Model: turns that send something may come at one per *interval* on average, and BURST_TURNS_MAX in a row. Beyond that, a
turn waits, and gathers what arrives meanwhile. The interval is a share of the time that the quickest recent call has
taken. So nothing waits while an asynchronous queue or a nearby quorum is in use, or while there is little to gather.
Invariant: a turn waits for one interval at most.
"""

from math import inf

INTERVALS_PER_CALL = 8
INTERVAL_MS_MAX = 5
CALLS_PER_INTERVAL_MIN = 2
"""With fewer calls, waiting would save few frames."""
BURST_TURNS_MAX = 16
"""Clients that wait for their answers call in bursts, which this lets pass."""
QUICKEST_KEPT_MS = 10_000
"""A quick call is remembered for one to two times as long."""


class TurnPace:
    def __init__(self) -> None:
        self._calls = self._ticked_ms = self._interval_ms = self._free_from_ms = 0
        self._quickest_ms = self._quickest_before_ms = inf
        self._has_waited = False

    def answered(self, took_ms: int) -> None:
        """Count a call that was carried out for a client or for another manager."""
        self._calls += 1
        if took_ms < self._quickest_ms:
            self._quickest_ms = took_ms

    def tick(self, now_ms: int) -> None:
        """Choose the interval by the calls since the last tick."""
        interval_ms = int(min(INTERVAL_MS_MAX, min(self._quickest_ms, self._quickest_before_ms) / INTERVALS_PER_CALL))
        is_busy = self._calls * interval_ms >= CALLS_PER_INTERVAL_MIN * (now_ms - self._ticked_ms)
        if now_ms // QUICKEST_KEPT_MS != self._ticked_ms // QUICKEST_KEPT_MS:
            self._quickest_before_ms, self._quickest_ms = self._quickest_ms, inf
        self._calls, self._ticked_ms, self._interval_ms = 0, now_ms, interval_ms if is_busy else 0

    def wait_ms(self, now_ms: int) -> int:
        """Return for how long a turn that begins now should gather."""
        if not self._interval_ms or now_ms >= self._free_from_ms:
            return 0
        self._has_waited = True
        return self._free_from_ms - now_ms

    def sent(self, now_ms: int) -> None:
        """Count a turn that has sent something."""
        if interval_ms := self._interval_ms:
            earliest_ms = now_ms - (BURST_TURNS_MAX - 1) * interval_ms
            self._free_from_ms = min(now_ms, max(self._free_from_ms, earliest_ms)) + interval_ms

    def take_interval_ms(self) -> int:
        """Return the interval if a turn has waited since the last call, and otherwise 0."""
        has_waited, self._has_waited = self._has_waited, False
        return self._interval_ms if has_waited else 0
