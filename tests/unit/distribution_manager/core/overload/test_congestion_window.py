"""A flooded window before a link, and a node that commits in groups."""

import random
from collections import defaultdict
from statistics import fmean

import pytest

from distribution_manager.core.overload.congestion_window import DELAY_MS, CongestionWindow

TRIP_MS, RAMP_MS, RUN_MS = 44, 6_000, 20_000
CAPACITY = 10_000
"""Bytes per millisecond."""


def flood(cost, link_rate, written_ms, trip_ms=lambda now_ms: TRIP_MS):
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
            answers[disk_free_ms + trip_ms(now_ms)] += gathered
            gathered = []
    return len(latencies) * cost / (CAPACITY * RUN_MS), sorted(latencies)[int(0.99 * len(latencies))]


@pytest.mark.parametrize(("slow_share", "slow_ms"), [(0.01, 100), (0.02, 50), (0.1, 50), (0.2, 40)])
def test_an_uneven_disk_does_not_keep_the_link_from_filling(slow_share, slow_ms):
    chance = random.Random(0)

    def written_ms(now_ms, _):
        return now_ms + (slow_ms if chance.random() < slow_share else 2)

    assert fmean(flood(25_000, CAPACITY, written_ms)[0] for _ in range(6)) > 0.75


@pytest.mark.parametrize("cost", [5_000, 250_000])
def test_a_link_is_filled_and_its_queue_stays_short(cost):
    used, p99_ms = flood(cost, CAPACITY, lambda now_ms, _: now_ms + 1)
    assert used > 0.9
    assert p99_ms < TRIP_MS + 2 * (DELAY_MS + 3 * cost / CAPACITY)


def test_a_path_that_has_become_longer_is_filled_again_after_a_probe():
    def written_ms(now_ms, _):
        return now_ms + 1

    used, _ = flood(25_000, CAPACITY, written_ms, lambda now_ms: TRIP_MS if now_ms < 1_000 else 4 * TRIP_MS)
    assert used > 0.8
