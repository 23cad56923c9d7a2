"""How much work may be in flight on a path: enough to keep its bottleneck busy, and little more.

Model: whatever is scarce, work queues up before it, and acknowledgements take longer than the path's *base* latency.
The window grows while that delay is below DELAY_MS, and shrinks above it, as in FAST TCP (Wei et al. 2006). To measure
the base, a path with a queue halves its flight for one round trip, as in BBR's ProbeRTT. All managers *probe* at the
same Unix time, or a latecomer would take the others' queue for distance.
Invariant: an operation of any size passes an empty path.
"""

from collections.abc import Callable
from math import inf

from shadowq.protocol.limits import KIB, MIB

SIZE_BYTES_MIN = 128 * KIB
SIZE_BYTES_MAX = 24 * MIB
DELAY_MS = 40
"""The queue that a window aims at. With less, an uneven disk or a busy processor would pass for a full one."""
EMPTY_MS = 10
"""With a delay below this, the path counts as empty, and the window grows at its quickest."""
SLACK_BYTES, SLACK_OPERATIONS = 32 * KIB, 2
"""A window may queue so much beyond that delay. It lets small windows catch up with large ones, and covers a large
operation's transfer on each of two hops."""
GAIN = 0.5
"""In each round trip, a window corrects this share of its error."""
PACING_GAIN = 1.25
"""A window is spread over a little less than a round trip, so that the window sets the rate, and pacing does not."""
BURST_MS = 20
"""So much of the paced rate may leave at once. Each burst becomes a log entry, so long ones take less CPU time."""
PROBE_INTERVAL_MS = 3_000
PROBE_MS_MIN = 160
"""Near managers hold back for long enough that distant ones can measure."""


class CongestionWindow:
    """More may be sent while ``flight`` is below ``limit``, from ``next_send_ms`` on. The caller counts the flight."""

    def __init__(self, unix_ms: Callable[[], int]) -> None:
        self.flight = 0
        self.limit = self.size = float(SIZE_BYTES_MIN)
        self.base_ms = inf
        self.next_send_ms = 0.0
        self._unix_ms = unix_ms
        self._latency_ms = 0.0
        """It is the mean over about the last window."""
        self._base_cost = 0
        """The base includes the transfer of an operation of this size."""
        self._least_wait_ms = inf
        self._next_probe_ms = 0
        self._probe_ms = self._probe_end_ms = -inf
        self._probed_ms = inf
        """It is the least latency of what was sent during the probe."""

    def acknowledged(self, cost: int, sent_ms: int, now_ms: int, is_limiting: bool) -> None:
        """``is_limiting``: whether operations wait for the window. Otherwise it has no reason to grow."""
        took_ms = now_ms - sent_ms or 1
        weight = min(1, cost / self.size) if self._latency_ms else 1
        self._latency_ms += weight * (took_ms - self._latency_ms)
        self.base_ms = min(self.base_ms, took_ms)
        if took_ms < self.base_ms + EMPTY_MS:
            self._base_cost = cost
        transfer_ms = took_ms * max(0, cost - self._base_cost) / (self.flight + cost)  # Its greater size takes time.
        self._least_wait_ms = min(self._least_wait_ms, took_ms - self.base_ms - transfer_ms)
        if self._probe_ms <= sent_ms < self._probe_end_ms:
            self._probed_ms = min(self._probed_ms, took_ms)
        else:
            if self._probed_ms < inf and sent_ms >= self._probe_end_ms:
                self.base_ms, self._probed_ms = self._probed_ms, inf
            self._resize(cost, took_ms, is_limiting)
        if now_ms >= self._next_probe_ms:
            self._next_probe_ms = now_ms + PROBE_INTERVAL_MS - self._unix_ms() % PROBE_INTERVAL_MS
            if self._latency_ms > self.base_ms + EMPTY_MS and now_ms > self._probe_end_ms + 2 * self._latency_ms:
                self._probe_ms, self._probe_end_ms = now_ms, now_ms + max(PROBE_MS_MIN, self._latency_ms)
        self.limit = self._probing_size(cost) if now_ms < self._probe_end_ms else self.size

    def _probing_size(self, cost: int) -> float:
        """With large operations, half a window is still a queue: its slack, and the last one beyond the limit.

        That queue would pass for distance here, and for a slow link in link_probe.py.
        """
        return max(min(self.size / 2, self.size - (SLACK_OPERATIONS + 1) * cost), SIZE_BYTES_MIN)

    def _resize(self, cost: int, took_ms: int, is_limiting: bool) -> None:
        error = min(
            1.0, (self.base_ms + DELAY_MS) / took_ms - 1 + max(SLACK_BYTES, SLACK_OPERATIONS * cost) / self.size
        )
        if took_ms < self.base_ms + EMPTY_MS:
            error = 1.0
        if error < 0 or (is_limiting and self.flight + cost >= self.size / 2):
            self.size = min(max(self.size + GAIN * error * cost, SIZE_BYTES_MIN), SIZE_BYTES_MAX)

    def had_standing_queue(self) -> bool:
        """Whether even the quickest operation since the last call has met a queue, as in CoDel."""
        least_ms, self._least_wait_ms = self._least_wait_ms, inf
        return EMPTY_MS < least_ms < inf

    def pace(self, cost: int, due_ms: float) -> None:
        """Spreads a window over a round trip. In one piece, it would keep only one stage of the path busy at a time."""
        pause_ms = min(1, cost / self.limit) * self._latency_ms / PACING_GAIN
        self.next_send_ms = max(self.next_send_ms, due_ms - BURST_MS) + pause_ms
