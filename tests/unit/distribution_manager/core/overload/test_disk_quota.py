"""A window before a disk with a quota, as clouds and control groups have: quick, until a slice's bytes are used up."""

import random
from collections import defaultdict

import pytest

from distribution_manager.core.overload.congestion_window import CongestionWindow

TRIP_MS, SLICE_MS, SLICE_BYTES, RAMP_MS, RUN_MS = 44, 100, 1_000_000, 3_000, 20_000


def flood(seed, cost):
    """Returns the share of the quota that is used, and the p99 of the latency. The node commits in groups."""
    chance, now_ms = random.Random(seed), 0
    phase_ms = chance.randrange(SLICE_MS)
    window = CongestionWindow(lambda: now_ms)
    gathered, writing, answers, latencies, left, unwritten = [], [], defaultdict(list), [], 0, 0
    for now_ms in range(RAMP_MS + RUN_MS):
        for sent_ms in answers.pop(now_ms, ()):
            window.flight -= cost
            window.acknowledged(cost, sent_ms, now_ms, True)
            if now_ms >= RAMP_MS:
                latencies.append(now_ms - sent_ms)
        while window.flight < window.limit and (window.next_send_ms <= now_ms or not window.flight):
            window.flight += cost
            window.pace(cost, now_ms)
            gathered.append(now_ms)
        if now_ms % SLICE_MS == phase_ms:
            left = SLICE_BYTES * chance.uniform(0.8, 1.2)
        if not writing:
            writing, gathered, unwritten = gathered, [], cost * len(gathered)
        left, unwritten = max(0, left - unwritten), max(0, unwritten - left)
        if not unwritten:
            answers[now_ms + TRIP_MS + chance.randrange(3)] += writing
            writing = []
    return len(latencies) * cost / (SLICE_BYTES * RUN_MS / SLICE_MS), sorted(latencies)[int(0.99 * len(latencies))]


@pytest.mark.parametrize("cost", [10_000, 50_000])
def test_quick_operations_between_stalls_do_not_inflate_the_window(cost):
    for seed in range(10):
        used, p99_ms = flood(seed, cost)
        assert used > 0.85, seed
        assert p99_ms < 3 * TRIP_MS, seed
