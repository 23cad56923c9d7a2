"""The checker for needless takeovers, on made-up histories and in scripted runs."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

from tests.simulation.checkers.takeovers import check_takeovers
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import ETCD, Disturbance, History, Lapse, Takeover
from tests.simulation.outages.script import Script, fault

NODES = ("1", "2", "3")


def cut(managers: str, *peers: str, harmless: bool = False) -> Disturbance:
    return Disturbance(10 * SECOND, 20 * SECOND, frozenset(product(managers, peers)), harmless)


CUT = cut("ab", *NODES)


def taken(at_ms: int, former: str = "a", shard: str = "q/0", **more: Any) -> Takeover:
    return Takeover(at_ms * MS, shard, "b" if former == "a" else "a", former, **{"nodes": NODES} | more)


def found(takeovers: list[Takeover], *faults: Disturbance, **facts: Any) -> str:
    return " ".join(text for _, text in check_takeovers(History(takeovers=takeovers, faults=[*faults], **facts)))


def test_an_owner_that_runs_undisturbed_keeps_its_shard() -> None:
    assert "without a reason" in found([taken(5_000)])
    assert "without a reason" in found([taken(5_000)], CUT)
    assert not found([taken(5_000, former_runs=False)])


def test_a_fault_is_a_reason_only_until_shortly_after_its_end() -> None:
    assert not found([taken(12_000), taken(24_000, "b")], CUT)
    assert "without a reason" in found([taken(26_000)], CUT)


def test_a_fault_of_another_process_is_no_reason() -> None:
    assert "without a reason" in found([taken(12_000, "c")], CUT)


def test_faults_are_a_reason_only_if_they_leave_no_quorum_of_this_shard_untouched() -> None:
    assert not found([taken(12_000)], cut("abc", "1"), cut("a", "2"))
    assert "without a reason" in found([taken(12_000)], cut("abc", "1"), cut("b", "2"))
    assert "without a reason" in found([taken(12_000)], cut("abc", "1", "4", "5", ETCD))
    assert "without a reason" in found([taken(12_000, nodes=tuple("12345"))], cut("a", "1", "2"))


def test_a_fault_of_etcd_is_a_reason_only_against_an_owner_that_has_lost_its_lease() -> None:
    assert not found([taken(12_000, unregistered=True)], cut("a", ETCD))
    assert "without a reason" in found([taken(12_000)], cut("a", ETCD))
    assert "without a reason" in found([taken(12_000, unregistered=True)], cut("b", ETCD))


def test_managers_may_race_for_an_orphan_but_not_for_long() -> None:
    assert not found([taken(12_000), taken(12_100, "b")], cut("a", *NODES))
    assert "without a reason" in found([taken(12_000), taken(14_000, "b")], cut("a", *NODES))


def test_late_messages_are_a_reason_if_two_nodes_have_just_missed_the_owner() -> None:
    first, second, other = (Lapse(4 * SECOND, 5 * SECOND, *link) for link in ("a1", "a2", "b2"))
    assert not found([taken(5_000)], lapses=[first, second])
    assert "without a reason" in found([taken(5_000)], lapses=[first, first, other])
    assert "without a reason" in found([taken(11_000)], lapses=[first, second])


def test_one_late_message_is_a_reason_with_a_fault_but_not_with_a_planned_move() -> None:
    lapses = [Lapse(11 * SECOND, 12 * SECOND, "a", "1")]
    assert not found([taken(12_000)], cut("a", "2"), lapses=lapses)
    for other in cut("a", "2", harmless=True), cut("a", "1"), cut("a", "4"), cut("b", "2"):
        assert "without a reason" in found([taken(12_000)], other, lapses=lapses)


def test_a_handoff_needs_an_offer_and_the_offer_a_reason() -> None:
    drain = cut("ab", "1", harmless=True)
    assert "without a reason" in found([taken(10_100, offered=True)], cut("ab", "4", harmless=True))
    assert not found([taken(10_100, offered=True)], drain)
    assert "without a reason" in found([taken(10_100)], drain)
    assert "without a reason" in found([taken(30_000, offered=True)], drain)


@pytest.mark.parametrize("move", ["follows_primary", "spreads"])
def test_an_automatic_move_is_a_reason_only_for_the_shard_that_was_offered(move: str) -> None:
    moved = taken(30_000, offered=True, **{move: True})
    assert not found([moved])
    assert "without a reason" in found([taken(30_000, **{move: True})])
    assert "without a reason" in found([moved, taken(30_000, shard="q/1", offered=True)])


def test_a_refused_time_is_a_reason_only_for_the_owner_to_begin_again() -> None:
    assert not found([Takeover(SECOND, "q/0", "a", "a", doubted=True)])
    assert "without a reason" in found([Takeover(SECOND, "q/0", "a", "a")])
    assert "without a reason" in found([taken(1_000, doubted=True)])


def test_one_late_node_is_a_reason_only_for_the_owner_to_skip_epochs() -> None:
    lapses, skip = [Lapse(0, SECOND, "a", "1")], Takeover(SECOND, "q/0", "a", "a", skips=True, nodes=NODES)
    assert not found([skip], lapses=lapses)
    assert "without a reason" in found([skip])
    assert not found([skip], Disturbance(0, SECOND, frozenset({("a", "1")})))
    assert "without a reason" in found([skip], Disturbance(0, SECOND, frozenset({("a", "4"), ("b", "1")})))
    for other in Takeover(SECOND, "q/0", "a", "a", nodes=NODES), taken(1_000, skips=True):
        assert "without a reason" in found([other], lapses=lapses)


def test_an_unanswered_lock_is_a_reason_only_for_its_holder_to_lock_again() -> None:
    assert not found([Takeover(SECOND, "q/0", "a", "a", retries=True)])
    assert "without a reason" in found([taken(1_000, retries=True)])


def test_no_fault_excuses_a_storm() -> None:
    assert "takeovers within" in found([taken(12_000 + 50 * turn, "ab"[turn % 2]) for turn in range(33)], CUT)
    assert not found([taken(12_000 + 50 * turn, shard=f"q/{turn}") for turn in range(33)], CUT)


def test_only_faults_that_reach_a_shard_allow_more_takeovers_at_once() -> None:
    six = [taken(10_000 + 50 * turn, "ab"[turn % 2]) for turn in range(6)]
    assert not found(six, CUT, cut("a", "1"))
    assert "takeovers within" in found(six, CUT, cut("c", "1"), cut("a", "4"))


def test_in_a_calm_run_one_fault_costs_one_takeover() -> None:
    twice = [taken(12_000), taken(15_000, "b")]
    assert not found(twice, CUT)
    assert "for the one fault" in found(twice, CUT, calm=True)
    assert not found([twice[0], taken(15_000, "b", offered=True)], CUT, calm=True)


def test_one_late_message_is_a_reason_only_if_it_is_long_and_a_quorum_needs_its_node() -> None:
    short, long = ([Lapse(4 * SECOND, end * SECOND, "a", "1")] for end in (5, 6))
    assert not found([taken(5_800, nodes=("1", "2"))], lapses=long)
    assert "without a reason" in found([taken(5_800, nodes=("1", "2"))], lapses=short)
    assert "without a reason" in found([taken(5_800, nodes=("2", "3"))], lapses=long)
    assert "without a reason" in found([taken(5_800)], lapses=long)


def test_no_shard_moves_when_one_node_is_down() -> None:
    """The checker alone judges, so that a mutation can show that it does."""
    run = Script(fault("node_down", 1, "c"), think_us=300 * MS)
    assert [one.links for one in run.history.faults] == [{("ma", "nc"), ("mb", "nc"), ("mc", "nc")}]


def test_no_shard_moves_when_a_restored_etcd_names_a_former_owner() -> None:
    """The checker alone judges. Where calls must succeed, a restore excuses nothing."""
    faults = fault("etcd_restore", 8), fault("owner_pause", 1, after_s=0.1)
    run = Script(*faults, think_us=300 * MS, promises_success=True)
    assert run.managers["mb"].core.records_restored


@pytest.mark.parametrize(
    ("kind", "regions", "links"),
    [
        ("owner_pause", "b", {("mb", "na"), ("mb", "nb"), ("mb", "nc"), ("mb", ETCD)}),
        ("link_cut", "bc", {("mb", "nc"), ("mc", "nb"), ("ma", ETCD), ("mb", ETCD), ("mc", ETCD)}),
        ("heirs_cut", "a", {("mb", ETCD), ("mc", ETCD)}),
        ("watch_lag", "a", set()),
        ("clock_jump", "a", set()),
        ("clocks_set", "a", set()),
    ],
)
def test_what_a_fault_reaches(kind: str, regions: str, links: set[tuple[str, str]]) -> None:
    run = Script(fault(kind, 0.3, regions), think_us=300 * MS)
    assert {link for one in run.history.faults for link in one.links} == links
