"""When a link may send its next fragment, so that the network stays busy and its buffers nearly empty.

Model: the window grows while acknowledgements come within a target delay, and shrinks otherwise, as in FAST TCP.
It is paced over the base round trip.
Invariants: it holds what the link has lately delivered in a round trip, so a delay that it does not cause cannot shrink
it to nothing. A fragment leaves every PAUSE_S_MAX whatever happens: late acknowledgements must not make us silent.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import NamedTuple

from shadowq.protocol.limits import KIB, MIB, PULSE_INTERVAL_MS

SIZE_BYTES_MIN, SIZE_BYTES_INITIAL, SIZE_BYTES_MAX = 32 * KIB, 128 * KIB, 32 * MIB
FRAGMENTS_PER_WINDOW = 10
DELAY_S, DELAY_SHARE = 0.02, 0.25
"""The target: so much more than the base round trip, or this share of it."""
GAIN, RAMP_GAIN = 0.5, 0.7
"""Per round trip: of the error, and of the size until the first delay."""
BURST_S = 0.003
PAUSE_S_MAX = PULSE_INTERVAL_MS / 1000
PERIOD_S = 2.5
"""The least round trip and the best rate are those of this period and the last."""


class _Sent(NamedTuple):
    at_s: float
    size_bytes: int
    flight_bytes: int


class FragmentWindow:
    def __init__(self) -> None:
        self._size: float = SIZE_BYTES_INITIAL
        self._unacknowledged: deque[_Sent] = deque()
        self._flight_bytes = 0
        self._sent_s = self._paced_s = self._period_ends_s = -inf
        self._trips_s, self._rates = [inf, inf], [0.0, 0.0]
        self._base_s = inf
        self._ramps_up = True

    @property
    def fragment_bytes(self) -> int:
        return int(self._size) // FRAGMENTS_PER_WINDOW

    @property
    def due_s(self) -> float:
        """Of the next fragment. An acknowledgement may make it earlier."""
        return min(self._paced_s if self._flight_bytes < self._size else inf, self._sent_s + PAUSE_S_MAX)

    def sent(self, size_bytes: int, now_s: float) -> None:
        self._flight_bytes += size_bytes
        self._unacknowledged.append(_Sent(now_s, size_bytes, self._flight_bytes))
        self._sent_s = now_s
        if self._base_s < inf:
            self._paced_s = max(self._paced_s, now_s - BURST_S) + self._base_s * size_bytes / self._size

    def acknowledged(self, now_s: float) -> None:
        if not self._unacknowledged:
            return
        sent = self._unacknowledged.popleft()
        self._flight_bytes -= sent.size_bytes
        trip_s = max(now_s - sent.at_s, BURST_S)
        least_s, bytes_per_s = self._measure(trip_s, sent.flight_bytes / trip_s, now_s)
        if not self._base_s <= least_s <= self._target_s + DELAY_S / 4:  # a longer route, or others' traffic
            self._base_s = least_s
        halfway_s = (self._base_s + self._target_s) / 2
        self._ramps_up &= trip_s < halfway_s
        gain = RAMP_GAIN if self._ramps_up else GAIN * min(1, self._target_s / trip_s - 1)
        least_bytes = max(SIZE_BYTES_MIN, bytes_per_s * halfway_s, bytes_per_s * least_s - self.fragment_bytes)
        self._size = min(SIZE_BYTES_MAX, max(least_bytes, self._size + gain * sent.size_bytes))

    @property
    def _target_s(self) -> float:
        return self._base_s + max(DELAY_S, DELAY_SHARE * self._base_s)

    def _measure(self, trip_s: float, bytes_per_s: float, now_s: float) -> tuple[float, float]:
        """Returns the least round trip and the best rate."""
        if now_s >= self._period_ends_s:
            self._period_ends_s = now_s + PERIOD_S
            self._trips_s, self._rates = [inf, self._trips_s[0]], [0.0, self._rates[0]]
        self._trips_s[0], self._rates[0] = min(self._trips_s[0], trip_s), max(self._rates[0], bytes_per_s)
        return min(self._trips_s), max(self._rates)
