"""Scripted gray failures of the owner's region, in virtual time. The profile ``gray`` draws others."""

from __future__ import annotations

from statistics import median

import pytest

from distribution_manager.admin.monitoring.impairment_report import impairment_rows
from distribution_manager.core.link_health import detours
from distribution_manager.core.routing.nearby_replica import NearbyReplicas
from tests.simulation.cluster.loop import SECOND
from tests.simulation.gray.matrix import Gray, between, places
from tests.simulation.gray.world import ASYNCHRONOUS, GrayWorld
from tests.simulation.outages.script import BEGIN_US, line_plan
from tests.simulation.world import World

REGION = between(places("a"), places("bc"))
EVERYWHERE = REGION + between(places("b"), places("c"))
MTU = Gray("mtu", REGION, amount=1_200)
SLOW = Gray("slow", REGION, amount=400)
THROTTLED = Gray("throttled", processes=("ma", "na"), amount=180)
FIREWALL = Gray("cut", between(["ma"], ["mb", "mc"]))
NO_QUORUM = Gray("down", processes=("nc",)), Gray("cut", between(["ma"], ["nb"]))
FAILBACK = {"held_s": 25, "attributes": {"Failback": "true"}, "quick_promotion": True, "think_us": SECOND}


class Run(GrayWorld):
    """It must pass all checks. Its fields say how things stood just before the faults were lifted."""

    def __init__(self, *matrix, then=lambda run: None, then_s=0, **more):
        """``then`` is called so long after the faults have begun."""
        super().__init__(*matrix, **more)
        self._then = BEGIN_US + then_s * SECOND, then, self
        assert self.run().violations == []

    def _start_clients(self, kind):
        super()._start_clients(kind)
        self.loop.later(self.plan.load_us - 1, self._look)
        self.loop.later(*self._then)

    def _look(self):
        core = self.managers["mb"].core
        self.problems = " ".join(f"{row['where']}: {row['problem']}" for row in impairment_rows(core.env))
        self.causes = [cause for cause, count in core.ownership.failovers.items() if count]
        self.in_doubt = [name for name, manager in self.managers.items() if manager.core.reach.doubt]
        self.moves = [one.manager for one in self.history.takeovers]
        (self.record,) = self.records().values()


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        (MTU, "packets over about 1,200 bytes do not arrive between a and b"),
        pytest.param(SLOW, "a - b: round trips have risen", marks=pytest.mark.slow),
        pytest.param(THROTTLED, "ma: this manager is paused", marks=pytest.mark.slow),
    ],
)
def test_a_gray_region_loses_its_queue_and_its_clients_and_is_named(fault, problem):
    run = Run(fault, body_bytes=4_000, held_s=11)
    assert (run.moves, run.in_doubt) == (["mb"], ["ma"])
    assert max(run.took_s()) < 1.5
    assert median(run.took_s(2, "send")) < 0.13
    assert problem in run.problems


@pytest.mark.slow
@pytest.mark.parametrize("fault", [MTU, SLOW, THROTTLED])
def test_no_failback_goes_to_a_region_that_is_still_gray(fault):
    assert Run(fault, body_bytes=2_000, **FAILBACK).moves == ["mb"]


@pytest.mark.slow
def test_no_failback_goes_behind_slow_links_that_pass_for_distance():
    def forget_distances(run):
        """As a rolling restart does."""
        for one in run.manager_list:
            one.core.env.links.node_probes.clear()

    assert Run(SLOW, then=forget_distances, then_s=3, **FAILBACK).moves == ["mb"]


@pytest.mark.slow
def test_a_manager_that_stops_hands_nothing_to_a_gray_one():
    def stop(run):
        run.managers["ma"].input_now(run.managers["ma"].core.handoffs.release)

    for gray, healthy in ("bc", "cb"):
        slow = Gray("slow", between(places(gray), places("a" + healthy)), amount=200)
        assert Run(slow, clients_in="a", then=stop, then_s=3, held_s=5).moves == [f"m{healthy}"]


def test_small_messages_are_served_as_ever_if_all_links_drop_large_packets():
    run = Run(Gray("mtu", EVERYWHERE, amount=1_200), held_s=4)
    assert (run.moves, run.in_doubt) == ([], [])
    assert max(run.took_s()) < 0.5


@pytest.mark.slow
def test_links_that_fail_their_proofs_are_used_if_there_are_no_others():
    """P10 does not cover the first seconds: calls at a manager that is still without links may fail."""

    def reset(run):
        for connection in list(run.network.connections.values()):
            connection.reset()

    run = Run(Gray("mtu", EVERYWHERE, amount=1_200), then=reset, held_s=10, think_us=SECOND // 2, seed=4)
    assert {op.status for op in run.calls()} == {"ok"}
    assert max(run.took_s(6)) < 1


@pytest.mark.slow
@pytest.mark.parametrize(("running", "moves"), [(0.1, ["mb"]), (0.9, [])], ids=["a quota", "overload"])
def test_an_owner_without_cpu_time_is_replaced_unless_it_uses_that_itself(running, moves):
    def measure(run):
        env = run.managers["ma"].core.env
        env.load.cpu, env.load.cpu_running = 1.0, running

    assert Run(Gray("throttled", processes=("ma",), amount=180), then=measure, held_s=4).moves == moves


@pytest.mark.slow
@pytest.mark.parametrize("bytes_per_s", [60_000, 80_000])
def test_a_queue_leaves_a_region_whose_links_are_too_thin_for_it(bytes_per_s):
    """From 90 KB/s on, the links are often idle, and a move depends on chance."""
    run = Run(Gray("thin", REGION, amount=bytes_per_s), body_bytes=20_000, held_s=12)
    assert run.moves == ["mb"]


@pytest.mark.slow
def test_a_failback_that_has_failed_is_not_repeated(monkeypatch):
    """The links look well as soon as the queue has left. Only a return can show otherwise, which makes three moves."""
    monkeypatch.setattr(f"{GrayWorld.__module__}.MOVES_MAX", 3)
    monkeypatch.setattr(NearbyReplicas, "choose", lambda *_: "")  # so an owner's links carry more than a shadow's
    failback = {"attributes": {"Failback": "true"}, "quick_promotion": True}
    run = Run(Gray("thin", REGION, amount=120_000), body_bytes=20_000, held_s=55, **failback)
    assert run.moves == ["mb", "ma", "mb"]


def test_managers_without_a_link_are_all_served_by_the_same_owner():
    run = Run(FIREWALL, clients_in="abc", held_s=6)
    assert (run.moves, run.in_doubt) == ([], [])
    assert max(run.took_s()) < 1


@pytest.mark.slow
def test_the_check_fails_without_detours(monkeypatch):
    monkeypatch.setattr(detours.Detours, "route_to", lambda *_: None)
    assert "P10" in dict(GrayWorld(FIREWALL).run().violations)


@pytest.mark.slow
@pytest.mark.parametrize(("plan", "longest_s"), [({}, 1.5), (ASYNCHRONOUS, 2.5)])
@pytest.mark.parametrize("clients_in", ["a", "bc"])
def test_an_owner_without_a_quorum_is_replaced_though_too_few_nodes_miss_it(plan, longest_s, clients_in):
    run = Run(*NO_QUORUM, clients_in=clients_in, **plan)
    assert (run.moves, run.causes) == (["mb"], ["owner without quorum"])
    assert max(run.took_s()) < longest_s


@pytest.mark.slow
def test_a_slow_owner_stays_if_all_are_slow_or_sends_could_be_lost():
    assert Run(Gray("slow", EVERYWHERE, amount=100)).moves == []
    assert Run(SLOW, **ASYNCHRONOUS).moves == []


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "amount"), [("disk_hung", 0), ("disk_slow", 400), ("throttled", 180)])
def test_a_slow_primary_is_replaced(kind, amount):
    run = Run(Gray(kind, processes=("na",), amount=amount))
    assert (run.moves, run.record.primary, run.record.promoted_for) == ([], "nb", "failure")
    assert max(run.took_s(kind="receive")) < 0.6


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "node"), [("disk_hung", "na"), ("disk_hung", "nb"), ("disk_slow", "nb")])
def test_a_replica_with_a_sick_disk_is_replaced_like_a_dead_one(kind, node):
    run = Run(Gray(kind, processes=(node,), amount=400), regions="abcd", heal_after_ms=2_000, held_s=10)
    assert sorted(run.record.nodes) == sorted({"na", "nb", "nc", "nd"} - {node})


def test_creating_and_deleting_queues_counts_as_no_takeover():
    run = World(line_plan(weights={"send": 1, "recreate": 1}, clients=1, think_us=SECOND // 20, load_us=8 * SECOND))
    assert run.run().violations == []
    assert any(op.status == "ok" for op in run.history.of("drop"))
    assert {(one.core.ownership.takeovers, one.core.ownership.losses) for one in run.manager_list} == {(0, 0)}
