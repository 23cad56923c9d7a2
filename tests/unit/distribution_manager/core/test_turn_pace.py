"""Only a steady load of slow calls is paced, and never by more than a share of the quickest call."""

import pytest

from distribution_manager.core.turn_pace import BURST_TURNS_MAX, INTERVAL_MS_MAX, QUICKEST_KEPT_MS, TurnPace


def waits(pace, *, calls_per_ms=1.0, took_ms=40, turn_every_ms=1, from_ms=0, for_ms=2_000):
    """Offer turns at this rate, and return the wait of each."""
    found, busy_until_ms, calls = [], 0, 0.0
    for now_ms in range(from_ms + 1, from_ms + for_ms + 1):
        calls += calls_per_ms
        while calls >= 1:
            pace.answered(took_ms)
            calls -= 1
        if now_ms % 250 == 0:
            pace.tick(now_ms)
        if now_ms % turn_every_ms == 0 and now_ms > busy_until_ms:
            found.append(pace.wait_ms(now_ms))
            pace.sent(busy_until_ms := now_ms + found[-1])
    return found


@pytest.mark.parametrize(("took_ms", "interval_ms"), [(16, 2), (40, 5), (3_000, INTERVAL_MS_MAX)])
def test_a_steady_load_gets_one_turn_for_each_interval(took_ms, interval_ms):
    pace = TurnPace()
    waits(pace, took_ms=took_ms)
    found = waits(pace, took_ms=took_ms, from_ms=2_000)
    assert len(found) == pytest.approx(2_000 / interval_ms, abs=2)
    assert max(found) <= interval_ms
    assert [pace.take_interval_ms(), pace.take_interval_ms()] == [interval_ms, 0]


@pytest.mark.parametrize(
    "load",
    [{"calls_per_ms": 0.3}, {"took_ms": 7}, {"turn_every_ms": 5}, {"calls_per_ms": 0}],
    ids=["few calls", "quick calls", "few turns", "no calls"],
)
def test_nothing_waits(load):
    pace = TurnPace()
    assert not any(waits(pace, **load))
    assert pace.take_interval_ms() == 0


def test_a_burst_passes():
    pace = TurnPace()
    waits(pace, turn_every_ms=100)
    found = waits(pace, from_ms=2_100, for_ms=100)
    assert not any(found[:BURST_TURNS_MAX])
    assert any(found)


def test_one_quick_call_ends_the_pace_until_it_is_forgotten():
    pace = TurnPace()
    waits(pace)
    pace.answered(1)
    pace.tick(2_001)
    assert not any(waits(pace, from_ms=2_001, for_ms=QUICKEST_KEPT_MS))
    assert any(waits(pace, from_ms=2_001 + QUICKEST_KEPT_MS, for_ms=QUICKEST_KEPT_MS))
