"""What the failure of a region costs the clients of the others, in virtual time. And the model of etcd's members."""

from __future__ import annotations

from itertools import pairwise

import pytest

from distribution_manager.core.etcd.transactions import Put, Transaction
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.outages.script import REGIONS, Script, fault
from tests.simulation.plan import Fault

OUTAGE_S = 7
OUTAGES = {
    "dark": (fault("region_dark", OUTAGE_S), 1.0),
    "killed": (fault("region_killed", OUTAGE_S), 1.0),
    "near link cut": (fault("link_cut", OUTAGE_S, "ab"), 1.0),
    "far link cut": (fault("link_cut", OUTAGE_S, "ac"), 1.0),
    "deaf": (fault("region_deaf", OUTAGE_S), 1.0),
    "flapping": (fault("region_flapping", OUTAGE_S), 1.0),
    "lossy": (fault("region_lossy", OUTAGE_S), 2.0),
}
"""Each with the seconds that a call may take."""
MANY_QUEUES_S = 1.5


@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.slow
def test_an_outage_delays_no_call_for_long(outage: str) -> None:
    failure, longest_s = OUTAGES[outage]
    assert Script(failure).longest_call_s() <= longest_s


@pytest.mark.parametrize("queues", [30, pytest.param(100, marks=pytest.mark.long)])
@pytest.mark.parametrize("outage", ["dark", pytest.param("killed", marks=pytest.mark.long)])
@pytest.mark.slow
def test_many_queues_are_taken_over_as_quickly(outage: str, queues: int) -> None:
    assert Script(OUTAGES[outage][0], queues=queues).longest_call_s() <= MANY_QUEUES_S


@pytest.mark.parametrize(("minutes", "takeovers_max"), [(1, 2), pytest.param(10, 6, marks=pytest.mark.long)])
@pytest.mark.slow
def test_a_little_loss_on_all_links_seldom_moves_an_owner(minutes: int, takeovers_max: int) -> None:
    """Here each loss costs a retransmission timeout, so two links stall together about once in six minutes.

    ``python -m benchmarks.failover --price`` counts takeovers over real TCP.
    """
    run = Script(fault("light_loss", 60 * minutes), think_us=SECOND, seed=2)
    assert len(run.history.lapses) > 100 * minutes
    assert len(run.history.takeovers) <= takeovers_max
    assert run.longest_call_s() < 3


class Writes(Script):
    """Each manager also writes to etcd, again and again."""

    def __init__(self, failure: Fault) -> None:
        self._written_us: dict[str, list[int]] = {}
        super().__init__(failure, think_us=SECOND)

    def _start_clients(self, kind: object) -> None:
        for name in self.managers:
            self._write(name)

    def _write(self, name: str) -> None:
        def done(outcome: object) -> None:
            if outcome is not None:
                self._written_us.setdefault(name, []).append(self.loop.now_us)

        if self.managers[name].alive:
            self.managers[name].etcd.transact(Transaction([], [Put("probe", b"")]), done)
        self.loop.later(100 * MS, self._write, name)

    def gap_s(self, manager: str) -> float:
        return max(later - earlier for earlier, later in pairwise(self._written_us[manager])) / SECOND


@pytest.mark.slow
def test_etcd_commits_nothing_until_it_has_replaced_a_dark_leader_and_extends_leases_then() -> None:
    run = Writes(fault("region_dark", 12))
    assert run.members.elections == 1
    assert 2 < run.gap_s("mb") < 6
    assert run.gap_s("ma") >= 12
    assert [manager.etcd.lease <= len(REGIONS) for manager in run.manager_list] == [False, True, True]


def test_a_dark_follower_of_etcd_costs_the_others_nothing() -> None:
    run = Writes(fault("region_dark", 6, "c"))
    assert run.members.elections == 0
    assert run.gap_s("mb") < 0.2


def test_a_manager_needs_time_to_find_a_member_that_has_a_leader() -> None:
    run = Writes(fault("link_cut", 8, "ab"))
    assert run.members.elections == 0
    assert 1.5 < run.gap_s("mb") < 5
