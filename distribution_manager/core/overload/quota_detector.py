"""Finds a quota on a path, as cloud disks and control groups have, and how large a window it is worth.

Model: such a disk is quick until its quota is used up, and then stalls. Its quick operations grow a window, and its
stalls pass for base latency, so they would get ever longer. A disk that is merely uneven needs that larger window.
The two differ in their throughput: a quota's is steady.
Invariant: if the throughput rises or falls under this limit, the limit ends.
"""

from __future__ import annotations

from collections import deque
from math import inf

SAMPLE_MS, SAMPLES_MIN, SAMPLES_MAX = 600, 3, 20
REMEMBERED_MS = 60_000
QUICK_SHARE, QUICK_MS, STALL_MS = 0.2, 10, 40
"""A sample *stalls* if this share of it is near its least latency, and another operation far above that."""
STEADY_SHARE, MOST = 0.8, 0.66
"""Under a quota, most samples stall, and reach this share of the best rate."""
SLACK_SHARE, SLACK_MS_MIN = 0.55, 24
"""The window then holds what that rate delivers in the least latency and this slack."""


class QuotaDetector:
    """``size_max``: beyond it, the window should not grow."""

    def __init__(self) -> None:
        self.size_max = inf
        self._samples: deque[tuple[float, bool]] = deque(maxlen=SAMPLES_MAX)
        """Bytes per millisecond, and whether it stalls."""
        self._began_ms = self._bytes = 0
        self._latencies: list[int] = []

    def acknowledged(self, cost: int, latency_ms: int, now_ms: int) -> None:
        """To be called while the window has a backlog."""
        if (passed_ms := now_ms - self._began_ms) >= SAMPLE_MS:
            if passed_ms >= REMEMBERED_MS:
                self._samples.clear()
                self.size_max = inf
            elif self._bytes and passed_ms < 2 * SAMPLE_MS:
                self._sample(self._bytes / passed_ms, sorted(self._latencies))
            self._began_ms, self._bytes, self._latencies = now_ms, 0, []
        self._bytes += cost
        self._latencies.append(latency_ms)

    def _sample(self, rate: float, latencies: list[int]) -> None:
        least_ms, samples = latencies[0], self._samples
        is_often_quick = latencies[int(QUICK_SHARE * len(latencies))] <= least_ms + QUICK_MS
        samples.append((rate, is_often_quick and latencies[-1] >= least_ms + STALL_MS))
        best, _ = max(samples)
        alike = sum(stalls and one >= STEADY_SHARE * best for one, stalls in samples)
        has_quota = alike >= max(SAMPLES_MIN, MOST * len(samples))
        self.size_max = best * (least_ms + max(SLACK_SHARE * least_ms, SLACK_MS_MIN)) if has_quota else inf
