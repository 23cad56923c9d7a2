"""When a link may send its next fragment, so that the network stays busy and its buffers nearly empty.

Model: the window grows while acknowledgements come within a target delay, and shrinks otherwise, as in FAST TCP.
It is paced over the base round trip, and grows only while it is in use.
Invariants: it holds what the link has lately delivered in a round trip, so a delay that it does not cause cannot shrink
it to nothing. A fragment leaves every PAUSE_S_MAX whatever happens: late acknowledgements must not make us silent.
"""

from __future__ import annotations

from collections import deque
from math import inf

from distribution_manager.core.cluster.link_credit import LinkEstimate
from distribution_manager.core.cluster.return_wait import ReturnWait
from shadowq.protocol.limits import KIB, MIB, PULSE_INTERVAL_MS

SIZE_BYTES_MIN, SIZE_BYTES_INITIAL, SIZE_BYTES_MAX = 32 * KIB, 128 * KIB, 32 * MIB
FRAGMENTS_PER_WINDOW = 10
FILTERED_TRIPS = 6
"""The least of so many counts, as in LEDBAT: a queue delays them all, and a busy process only some."""
DELAY_S, DELAY_SHARE = 0.015, 0.25
"""The target: so much more than the base round trip, or this share of it."""
GAIN, RAMP_GAIN = 0.5, 1.0
"""Per round trip: of the error, and of the size while there is hardly any delay."""
RETURN_WAIT_S_MAX, YIELDING_RETURN_WAIT_S_MAX = 0.05, 0.03
"""Any more counts as the link's own delay. Quiet calls wait on both ways."""
BURST_S = 0.003
PAUSE_S_MAX = PULSE_INTERVAL_MS / 1000
PERIOD_S = 2.0
FOREIGN_KEPT = 0.92
"""If a period misses the target with the least window, the excess is *foreign*: others' traffic, or a longer route.
After any other period, this share of it is kept."""


class FragmentWindow:
    def __init__(self) -> None:
        self.link = LinkEstimate(inf)
        """The caller keeps it current."""
        self._probed_s, self._full_trip_s = -inf, 0.0
        """When it last sent in a probe, and the round trip for which it was sized before."""
        self._size: float = SIZE_BYTES_INITIAL
        self._unacknowledged: deque[tuple[float, int]] = deque()
        self._flight_bytes = 0
        self._sent_s = self._paced_s = self._period_ends_s = -inf
        self._least_s, self._foreign_s = inf, 0.0
        """The base round trip is their sum."""
        self._return_wait = ReturnWait()
        """It is not foreign, or links in opposite directions would allow for each other's queues, and keep growing."""
        self._trips_s = deque[float](maxlen=FILTERED_TRIPS)
        self._returns_s = deque[float](maxlen=FILTERED_TRIPS)
        self._ramps_up = True
        self._bytes_per_s = self._unpaced_bytes_per_s = 0.0
        """In the last period; and before pacing began, if that was in this one."""
        self._period_least_s = inf
        self._period_bytes, self._late_byte_s = 0, 0.0

    @property
    def fragment_bytes(self) -> int:
        return int(self._size) // FRAGMENTS_PER_WINDOW

    @property
    def due_s(self) -> float:
        """Of the next fragment. An acknowledgement may make it earlier."""
        return min(self._paced_s if self._flight_bytes < self._limit_bytes else inf, self._sent_s + PAUSE_S_MAX)

    @property
    def _limit_bytes(self) -> float:
        """In a probe, what the same rate needs with only its own queue. With less, a replica would not catch up."""
        if not (self.link.is_probing and self._full_trip_s):
            return self._size
        return self._size * min(1, (self._least_s + DELAY_S + min(self._returns_s)) / self._full_trip_s)

    @property
    def _delay_s(self) -> float:
        return max(DELAY_S, DELAY_SHARE * (self._least_s + self._foreign_s))

    def start_from(self, link: LinkEstimate) -> None:
        """Pacing may begin on a busy link. Its queue must not pass for distance, nor its throughput dip."""
        if not self._unacknowledged:
            self._least_s = min(self._least_s, link.trip_ms / 1000 + BURST_S)
            self._return_wait.last, self._unpaced_bytes_per_s = link.return_wait_ms / 1000, 1000 * link.bytes_per_ms
            needed_bytes = self._unpaced_bytes_per_s * (self._least_s + self._delay_s)
            self._size = max(self._size, link.carried_bytes, needed_bytes)

    def sent(self, size_bytes: int, now_s: float) -> None:
        self._flight_bytes += size_bytes
        self._unacknowledged.append((now_s, size_bytes))
        self._sent_s = now_s
        if self.link.is_probing:
            self._probed_s = now_s
        if (base_s := self._least_s + self._foreign_s) < inf:
            paced_bytes = self._size * (2 if self._ramps_up else 1)  # as in Linux's slow start
            self._paced_s = max(self._paced_s, now_s - BURST_S) + base_s * size_bytes / paced_bytes

    def acknowledged(self, arrived_s: float, now_s: float) -> None:
        """``arrived_s``: by the receiver's clock."""
        if not self._unacknowledged:
            return
        sent_s, size_bytes = self._unacknowledged.popleft()
        self._flight_bytes -= size_bytes
        trip_s = max(now_s - sent_s, BURST_S)
        if now_s >= self._period_ends_s:
            self._begin_period(now_s)
        self._least_s, self._period_least_s = min(self._least_s, trip_s), min(self._period_least_s, trip_s)
        return_s = self._return_wait.measure(arrived_s - sent_s, trip_s - self._least_s)
        self._returns_s.append(min(return_s, YIELDING_RETURN_WAIT_S_MAX if self.link.yields else RETURN_WAIT_S_MAX))
        base_s, delay_s = self._least_s + self._foreign_s, self._delay_s
        self._trips_s.append(trip_s)
        late_s = min(self._trips_s) - min(self._returns_s) - base_s - delay_s
        self._ramps_up = trip_s < self._least_s + delay_s / 4
        gain = RAMP_GAIN if self._ramps_up else GAIN * min(1, -late_s / min(self._trips_s))
        if sent_s <= self._probed_s:
            gain = min(0, gain)
        else:
            self._full_trip_s = base_s + delay_s + min(self._returns_s)
        least_bytes = max(SIZE_BYTES_MIN, self._bytes_per_s * (base_s + min(self._returns_s) + delay_s / 2))
        most_bytes = min(SIZE_BYTES_MAX, max(self._size, 2 * (self._flight_bytes + size_bytes)))
        self._size = max(least_bytes, min(most_bytes, self._size + gain * size_bytes))
        self._period_bytes += size_bytes
        if self._size == least_bytes:
            self._late_byte_s += size_bytes * min(late_s, base_s + delay_s)  # less for a stall

    def _begin_period(self, now_s: float) -> None:
        late_s = self._late_byte_s / max(1, self._period_bytes)
        if late_s > DELAY_S / 8:
            self._foreign_s += (1 + DELAY_SHARE) * late_s + self._delay_s
        else:
            self._foreign_s *= FOREIGN_KEPT
        if now_s - self._probed_s < PERIOD_S:  # a delay that probes remove is our own paths', and grows with ours
            self._foreign_s = min(self._foreign_s, self._period_least_s - self._least_s)
        self._bytes_per_s = max(self._period_bytes / PERIOD_S, self._unpaced_bytes_per_s)
        self._period_least_s, self._unpaced_bytes_per_s = inf, 0.0
        self._period_ends_s, self._period_bytes, self._late_byte_s = now_s + PERIOD_S, 0, 0.0
