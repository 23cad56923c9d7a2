"""A flooded window before a node that commits in groups, to an uneven disk."""

import random
from collections import defaultdict
from statistics import fmean, median

import pytest

from distribution_manager.core.overload.congestion_window import CongestionWindow

TRIP_MS, RAMP_MS, RUN_MS = 44, 6_000, 20_000
CAPACITY = 10_000
"""Bytes per millisecond."""


def flood(cost, link_rate, written_ms):
    """Returns the share of the capacity that is used, and the p99 of the latency."""
    now_ms = link_free_ms = disk_free_ms = 0
    window = CongestionWindow(lambda: now_ms)
    arrivals, answers, gathered, latencies = defaultdict(list), defaultdict(list), [], []
    for now_ms in range(RAMP_MS + RUN_MS):
        for sent_ms in answers.pop(now_ms, ()):
            window.flight -= cost
            window.acknowledged(cost, sent_ms, now_ms, True)
            if now_ms >= RAMP_MS:
                latencies.append(now_ms - sent_ms)
        while window.flight < window.limit and (window.next_send_ms <= now_ms or not window.flight):
            window.flight += cost
            window.pace(cost, now_ms)
            link_free_ms = max(link_free_ms, now_ms) + cost / link_rate
            arrivals[int(link_free_ms)].append(now_ms)
        gathered += arrivals.pop(now_ms, ())
        if gathered and now_ms >= disk_free_ms:
            disk_free_ms = written_ms(now_ms, cost * len(gathered))
            answers[disk_free_ms + TRIP_MS] += gathered
            gathered = []
    return len(latencies) * cost / (CAPACITY * RUN_MS), sorted(latencies)[int(0.99 * len(latencies))]


@pytest.mark.medium
@pytest.mark.parametrize(("slow_share", "slow_ms"), [(0.01, 100), (0.02, 50), (0.1, 50), (0.2, 40)])
def test_an_uneven_disk_does_not_keep_the_link_from_filling(slow_share, slow_ms):
    chance = random.Random(0)

    def written_ms(now_ms, _):
        return now_ms + (slow_ms if chance.random() < slow_share else 2)

    assert fmean(flood(25_000, CAPACITY, written_ms)[0] for _ in range(6)) > 0.8


@pytest.mark.medium
def test_a_saturated_node_that_stalls_for_its_checkpoints_does_not_ratchet_the_window_up():
    chance = random.Random(0)

    def written_ms(now_ms, size):
        work_ms = size / CAPACITY
        return now_ms + int(1 + 0.6 * work_ms + (60 + work_ms) * (chance.random() < work_ms / 200))

    runs = [flood(25_000, 100 * CAPACITY, written_ms) for _ in range(10)]
    assert fmean(used for used, _ in runs) > 0.65, "its stalls take about 30 %"
    assert median(p99_ms for _, p99_ms in runs) < 10 * TRIP_MS
