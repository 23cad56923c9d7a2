"""How many bytes a saturated disk takes without stalling: see docs/design/write-shaping.md.

Model: at its quota, a disk stalls *steadily*: three times in close succession, with the same throughput in between.
That is its *ceiling*. The limit *holds* below it, and then *probes*: it rises quickly. Steady stalls in a probe confirm
the ceiling. A probe without them ends the limit, and so do steady or several long stalls in a hold.
Invariant: the limit is never below HOLD_SHARE of a throughput that the disk has had without it.
"""

from __future__ import annotations

from collections.abc import Callable
from math import exp, inf

from shadowq.protocol.limits import KIB

SLOW_MS, STALL_MS, STALL_SYNCS = 3, 15, 3
"""A write is *slow*, or *stalls*, if it takes this long, plus so many syncs. What its size explains is no stall."""
EVEN_MS, ONSET_MS = 3_000, 500
"""A stall after so long without close ones begins an *onset* of this length: the disk has probably met its quota. Two
close stalls then count as steady, and pieces are smaller. Doing so always would cost an uneven disk its throughput."""
SEARCH_MS = 3_000
"""If close stalls go on for so long without a confirmed ceiling, writes are whole again: each piece may stall."""
SYNC_KEPT_MS, BEST_RATE_KEPT = 1_000, 0.99
"""The quickest sync counts for one or two such periods. The best rate ages with each tick."""
STALLED_SHARE, PROBED_STALLED_SHARE = 0.35, 0.1
"""Two stalls are close if the second has taken this share of the time since the first."""
STEADY_SHARE = 0.8
WARY_MS = 250
ALWAYS_WARY_MS = 250
"""The batch that gathers behind such a write might take so long that the node would seem to have failed."""
CEILING_MIN = 1 * KIB
HOLD_SHARE, PROBE_SHARE_MAX, PROBE_SHARE_PER_MS = 0.87, 1.7, 0.0004
HOLD_MS_FIRST, HOLD_MS = 300, 10_000
KEPT_HOLDS = 10
"""A probe rises only while the limit is used. It ends after so many times the length of its hold."""
STRIKES_MAX, STRIKE_MS = 3, 30
"""So many stalls of this length may happen in a hold."""
OVERDRAWN_MS_MAX = 200
"""How far writes may be ahead of a quota."""
REST_MS_STEP, REST_MS_MAX = 4_000, 120_000
"""After each needless limit, the next one is tried later: this disk is uneven, whatever its load."""
MEAN_MS = 1_000
PIECE_BYTES_MIN, ONSET_PIECE_BYTES_MIN = 128 * KIB, 32 * KIB
PIECE_MS, PIECE_SYNCS = 15, 8


def _are_alike(*rates: float) -> bool:
    return min(rates) >= STEADY_SHARE * max(rates)


class WriteLimit:
    """Rates are bytes per millisecond. ``sync_ms``: of the quickest writes."""

    def __init__(self, is_wanted: Callable[[], bool]) -> None:
        self.rate = self.sync_ms = self._period_sync_ms = inf
        self.wary_until_ms = -inf
        """A write was slow, and a stall may follow until then."""
        self._is_wanted = is_wanted
        self._ceiling = self._mean_rate = self._stalled_rate = 0.0
        self._best_rate = 1.0
        self._hold_ms = self._began_ms = self._strikes = self._rest_ms = self._bytes_since_stall = 0
        self._paid_ms = -inf
        """When the writes so far would have ended at the ceiling."""
        self._explained_ms = 0
        """When a stall last began an onset, or met a confirmed limit."""
        self._stalled_ms = self._written_ms = self._rests_until_ms = self._onset_until_ms = self._uneven_until_ms = -inf

    @property
    def _is_onset(self) -> bool:
        return self.rate == inf and self._written_ms < self._onset_until_ms

    @property
    def piece_bytes(self) -> float:
        """Writes of this size keep up with the load."""
        bytes_min = ONSET_PIECE_BYTES_MIN if self._is_onset else PIECE_BYTES_MIN
        return max(bytes_min, self._mean_rate * (PIECE_MS + PIECE_SYNCS * self.sync_ms))

    def bytes_per_s(self) -> float:
        return 1000 * self.rate if self.rate < inf else 0

    def still_writing(self, took_ms: float, now_ms: int) -> None:
        late_ms = took_ms - STALL_SYNCS * self.sync_ms
        is_uneven = self._explained_ms + SEARCH_MS < now_ms < self._uneven_until_ms
        if late_ms >= ALWAYS_WARY_MS or (late_ms >= SLOW_MS and not is_uneven and self._is_wanted()):
            self.wary_until_ms = now_ms + WARY_MS

    def written(self, size_bytes: int, took_ms: float, now_ms: int) -> None:
        mean_rate = self._mean_rate * exp((self._written_ms - now_ms) / MEAN_MS)
        self._mean_rate = mean_rate + size_bytes / MEAN_MS
        if now_ms // SYNC_KEPT_MS != self._written_ms // SYNC_KEPT_MS:
            self.sync_ms, self._period_sync_ms = self._period_sync_ms, inf
        if took_ms < self._period_sync_ms:
            self.sync_ms, self._period_sync_ms = min(took_ms, self.sync_ms), took_ms
        self._written_ms = now_ms
        self._bytes_since_stall += size_bytes
        self._best_rate = max(self._best_rate, size_bytes / max(1, took_ms))
        self.still_writing(took_ms, now_ms)
        lags = self.rate < inf and self._charge(size_bytes, took_ms, now_ms)
        if (stall_ms := took_ms - STALL_SYNCS * self.sync_ms - size_bytes / self._best_rate) < STALL_MS:
            return
        steady_rate = self._steady_rate(took_ms, now_ms)
        if now_ms < self._rests_until_ms or not self._is_wanted():
            self.rate = inf
        elif self.rate == inf:
            if steady_rate >= max(CEILING_MIN, STEADY_SHARE * mean_rate):
                self._hold(max(steady_rate, mean_rate), HOLD_MS_FIRST, now_ms)
        elif self.rate < self._ceiling:
            self._strikes += lags and stall_ms >= STRIKE_MS
            if self._strikes > STRIKES_MAX or (lags and steady_rate):
                self._end_as_needless(now_ms)
        elif _are_alike(steady_rate, self._ceiling) and steady_rate < HOLD_SHARE * self.rate:
            self._rest_ms = 0 if self._hold_ms == HOLD_MS else self._rest_ms
            self._hold(max(self._ceiling, mean_rate), HOLD_MS, now_ms)

    def _charge(self, size_bytes: int, took_ms: float, now_ms: int) -> bool:
        """Returns whether the write took longer than the ceiling explains. Those before it may have been a burst."""
        begins_ms = max(now_ms - took_ms, self._paid_ms)
        self._paid_ms = min(begins_ms + size_bytes / self._ceiling, now_ms + OVERDRAWN_MS_MAX)
        return now_ms > begins_ms + size_bytes / self.rate

    def _steady_rate(self, took_ms: float, now_ms: int) -> float:
        """Notes a stall. Returns 0 unless they are steady."""
        passed_ms, before = max(took_ms, now_ms - self._stalled_ms), self._stalled_rate
        is_close = took_ms >= passed_ms * (STALLED_SHARE if self.rate == inf else PROBED_STALLED_SHARE)
        self._stalled_rate = self._bytes_since_stall / passed_ms if is_close else 0
        self._stalled_ms, self._bytes_since_stall = now_ms, 0
        if now_ms >= self._uneven_until_ms:
            self._onset_until_ms = now_ms + ONSET_MS
        if now_ms >= self._uneven_until_ms or (self.rate < inf and self._hold_ms == HOLD_MS):
            self._explained_ms = now_ms
        if is_close:
            self._uneven_until_ms = now_ms + EVEN_MS
        if self._is_onset:
            return self._stalled_rate
        return (before + self._stalled_rate) / 2 if _are_alike(before, self._stalled_rate) else 0

    def _hold(self, ceiling: float, hold_ms: int, now_ms: int) -> None:
        self._ceiling, self._hold_ms, self._began_ms, self._strikes = ceiling, hold_ms, now_ms, 0
        self.rate, self._stalled_rate = HOLD_SHARE * ceiling, 0

    def _end_as_needless(self, now_ms: int) -> None:
        if now_ms - self._rests_until_ms > REST_MS_MAX:
            self._rest_ms = 0
        self.rate, self._rests_until_ms = inf, now_ms + self._rest_ms
        self._rest_ms = min(2 * self._rest_ms + REST_MS_STEP, REST_MS_MAX)

    def use(self, size_bytes: int, now_ms: int) -> float:
        """Returns how long they take at the limit."""
        takes_ms = size_bytes / self.rate
        if takes_ms and now_ms - self._began_ms >= self._hold_ms:
            self.rate += PROBE_SHARE_PER_MS * takes_ms * self._ceiling
            if self.rate > PROBE_SHARE_MAX * self._ceiling:
                self._end_as_needless(now_ms)
        return takes_ms

    def tick(self, now_ms: int) -> None:
        self._best_rate = max(1, BEST_RATE_KEPT * self._best_rate)
        if now_ms - self._began_ms > KEPT_HOLDS * self._hold_ms:
            self.rate = inf
