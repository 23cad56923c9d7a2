"""The choice of endpoints, in virtual time."""

from __future__ import annotations

import math

import pytest

from shadowq.client import failover
from shadowq.client.failover import PROBATION_S_MAX, PROBATION_S_MIN, PROBE_TIMEOUT_S, TICK_S, Failover

DARK = math.inf


class World:
    """Endpoints that answer probes after their round trip. ``call``: "new" ones begin all the time, or one is "old"."""

    def __init__(self, *round_trips_s: float) -> None:
        self.round_trips_s, self.problems = list(round_trips_s), [""] * len(round_trips_s)
        self.failover = Failover(len(round_trips_s))
        self.now_s, self.call = 0.0, "new"
        self.probes = [0] * len(round_trips_s)
        self.drops_large: set[int] = set()
        self._ends: dict[int, tuple[float, str]] = {}

    @property
    def chosen(self) -> int:
        return self.failover.choose(self.now_s)

    def step(self) -> None:
        self.now_s += TICK_S
        for index, (at_s, problem) in list(self._ends.items()):
            if at_s <= self.now_s:
                del self._ends[index]
                self.failover.probed(index, at_s, problem)
        calls = {"new": [(self.chosen, self.now_s)], "old": [(self.chosen, -60.0)], "": []}[self.call]
        for index in self.failover.tick(self.now_s, calls):
            assert index not in self._ends
            self.probes[index] += 1
            is_dropped = index in self.drops_large and self.failover.probe_headers(index)
            took_s = DARK if is_dropped else self.round_trips_s[index]
            late = took_s > PROBE_TIMEOUT_S
            self._ends[index] = self.now_s + min(took_s, PROBE_TIMEOUT_S), "timed out" if late else self.problems[index]

    def run(self, seconds: float) -> set[int]:
        """All that were chosen meanwhile."""
        chosen = set()
        for _ in range(round(seconds / TICK_S)):
            self.step()
            chosen.add(self.chosen)
        return chosen

    def seconds_until(self, index: int) -> float:
        began_s = self.now_s
        while self.chosen != index:
            self.step()
            assert self.now_s - began_s < 1000
        return self.now_s - began_s


@pytest.mark.parametrize(
    ("round_trip_s", "call", "seconds_max"), [(0.001, "new", 0.6), (0.08, "new", 0.75), (0.001, "old", 0.95)]
)
@pytest.mark.parametrize("phase", range(10))
def test_a_dark_endpoint_is_left_in_time(round_trip_s: float, call: str, seconds_max: float, phase: int) -> None:
    world = World(round_trip_s, 0.04, 0.08)
    world.call = call
    assert world.run(5 + phase * TICK_S) == {0}
    world.round_trips_s[0] = DARK
    assert failover.SILENCE_S_MIN <= world.seconds_until(1) <= seconds_max
    assert world.failover.should_leave(0)
    assert not world.failover.should_leave(1)
    assert world.run(30) == {1}


def test_the_bound_follows_the_round_trip() -> None:
    world = World(0.6, 0.01)
    assert world.run(10) == {0}
    world.round_trips_s[0] = 1.2
    assert world.run(10) == {0}


def test_a_call_may_take_long_where_probes_are_answered() -> None:
    world = World(0.04, 0.01)
    world.call = "old"
    assert world.run(60) == {0}
    assert world.probes[0] <= 2 * 60
    assert world.probes[1] <= 60 / failover.PROBE_PAUSE_IDLE_S


def test_answers_to_calls_excuse_a_late_probe() -> None:
    world = World(0.001, 0.001)
    world.run(2)
    world.round_trips_s[0] = 2.0
    for _ in range(100):
        world.failover.heard(0)
        assert world.run(0.1) == {0}


def test_a_stalled_process_accuses_nobody() -> None:
    choice = Failover(2)
    assert choice.tick(0.0) == [0, 1]
    assert choice.tick(60.0) == []
    assert choice.problem(0) == ""


def test_calls_stay_if_all_are_down_and_prefer_one_that_answers() -> None:
    world = World(DARK, DARK, 0.01)
    world.problems[2] = "not ready"
    world.run(10)
    assert world.run(10) == {2}
    assert not any(map(world.failover.should_leave, range(3)))


def test_a_failed_call_goes_on_but_only_the_probe_judges() -> None:
    world = World(0.01, 0.01, DARK)
    world.call = ""
    world.run(2.5)
    choice, probes = world.failover, world.probes[0]
    choice.failed(0)
    assert [choice.choose(world.now_s, tried) for tried in ([], [0], [0, 1])] == [0, 1, 0]
    assert world.run(0.1) == {0}
    assert world.probes[0] == probes + 1
    world.problems[0] = "cut off"
    choice.failed(0)
    assert world.seconds_until(1) < 0.11
    assert choice.problem(0) == "cut off"


def test_probation_grows_while_an_endpoint_flaps_and_is_forgiven() -> None:
    world = World(0.01, 0.01)

    def flap() -> float:
        world.problems[0] = "refused"
        world.seconds_until(1)
        world.problems[0] = ""
        return world.seconds_until(0)

    assert [flap() for _ in range(7)] == pytest.approx([5, 10, 20, 40, 80, PROBATION_S_MAX, PROBATION_S_MAX], abs=1)
    world.run(failover.FLAP_S)
    assert flap() == pytest.approx(PROBATION_S_MIN, abs=1)


def test_probation_is_better_than_down() -> None:
    world = World(0.01, 0.01)
    world.problems[0] = "refused"
    world.seconds_until(1)
    world.problems[:] = "", "refused"
    world.run(1)
    assert world.chosen == 0
    assert world.failover.should_leave(1)


def test_an_avoided_endpoint_keeps_its_calls_and_gets_no_new_ones() -> None:
    world = World(0.01, 0.01)
    world.failover.avoid(0, world.now_s)
    assert not world.failover.should_leave(0)
    assert world.seconds_until(0) == pytest.approx(failover.AVOID_S, abs=0.1)


@pytest.mark.parametrize(("other_s", "throttles", "chosen"), [(0.04, False, 1), (0.28, False, 0), (0.04, True, 0)])
def test_a_slow_endpoint_is_left_unless_it_is_busy_or_no_other_is_faster(other_s, throttles, chosen) -> None:
    world = World(0.002, other_s)
    world.run(3)
    world.round_trips_s[0] = 0.8
    if throttles:
        world.failover.throttled(0, math.inf)
    world.run(30)
    assert world.run(60) == {chosen}
    world.round_trips_s[0] = 0.002
    assert world.seconds_until(0) <= failover.AVOID_S + 1


def test_a_ready_endpoint_is_left_if_another_serves_what_it_fails_again_and_again() -> None:
    choice = Failover(2)
    for served_by in (1, 1, 0, 1, 1, 1):
        assert choice.choose(0) == 0
        choice.served(served_by, {0: 0} if served_by else {}, 0)
    assert choice.choose(0) == 1


def test_calls_that_fail_together_count_once() -> None:
    choice = Failover(2)
    for _ in range(10):
        choice.served(1, {0: 0}, 1)
    assert choice.choose(1) == 0


@pytest.mark.parametrize("count", [1, 2, 3])
def test_one_endpoint_stays_up_if_all_paths_drop_large_packets(count: int) -> None:
    world = World(*[0.01] * count)
    world.drops_large = set(range(count))
    for _ in range(1_000):
        world.step()
        assert not world.failover.problem(world.chosen)
    world.drops_large.remove(0)
    world.seconds_until(0)
    assert world.run(30) == {0}
