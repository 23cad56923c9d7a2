"""What late operations do to a window. tests/simulation/test_overload.py has whole paths."""

import pytest

from distribution_manager.core.overload.congestion_window import QUIET_CUT_MS, CongestionWindow
from shadowq.protocol.limits import KIB, MIB


def full_window(cost):
    window = CongestionWindow(lambda: 0, 6 * MIB)
    window.acknowledged(cost, 0, 40, is_limiting=False)
    for _ in range(20):
        window.acknowledged(cost, 0, 51, is_limiting=False)
    window.flight = int(window.size)
    return window


@pytest.mark.parametrize(
    ("cost", "latency_ms", "apart_ms", "share"),
    [(MIB, 90, 50, 0.5), (MIB, 80, 50, 1), (100 * KIB, 90, 50, 1), (MIB, 90, 1, 1), (MIB, 90, 2_000, 1)],
    ids=["cut once", "not late", "not huge", "one stall", "rare stalls"],
)
def test_huge_operations_give_way_to_quiet_ones_that_are_often_late(cost, latency_ms, apart_ms, share):
    window = full_window(cost)
    before = window.size
    for sent_ms in range(100, 100 + 20 * apart_ms, apart_ms):
        window.quiet_acknowledged(sent_ms, sent_ms + latency_ms)
    assert window.size == share * before


def test_two_operations_stay_in_flight_and_the_cut_ends():
    window = full_window(MIB)
    window.size = 3 * MIB
    for sent_ms in range(100, 1_000, 100):
        window.quiet_acknowledged(sent_ms, sent_ms + 90)
    window.acknowledged(MIB, 1_000, 1_040, is_limiting=True)
    assert window.size == pytest.approx(2 * MIB, rel=0.01)
    window.acknowledged(MIB, QUIET_CUT_MS + 1_000, QUIET_CUT_MS + 1_040, is_limiting=True)
    assert window.size > 2.02 * MIB


def test_two_stalls_with_harmless_operations_between_them_are_no_queue():
    window = full_window(KIB)
    for sent_ms, latency_ms in (100, 300), (500, 80), (900, 300):
        window.acknowledged(KIB, sent_ms, sent_ms + latency_ms, is_limiting=False, harmless_ms=100)
    assert window.size > 5.9 * MIB


def test_a_latency_just_above_the_harmless_one_neither_cuts_the_window_nor_begins_a_probe():
    window = full_window(64 * KIB)
    for sent_ms in range(100, 5_000, 20):
        window.acknowledged(64 * KIB, sent_ms, sent_ms + (130 if sent_ms % 500 else 110), True, harmless_ms=120)
        assert window.limit > 5 * MIB


def test_huge_operations_that_take_seconds_get_no_more_than_one_place_on_each_hop():
    window = CongestionWindow(lambda: 0)
    window.to_owner_ms = 40
    for now_ms in range(3_000, 60_000, 1_000):
        window.flight = int(window.size)
        window.acknowledged(1_000_000, now_ms - 3_000, now_ms, True)
        assert window.size <= 3_000_000
