"""P10: an asynchronous queue keeps its owner through a short outage of any kind, and leaves it in a long one."""

from __future__ import annotations

from contextlib import nullcontext
from math import inf

import pytest

from distribution_manager.core.cluster.failure_detector import NodeLink
from distribution_manager.core.failover import evidence
from tests.cluster.loop import MS, SECOND
from tests.simulation.gray.matrix import Gray, between, places
from tests.simulation.gray.world import ASYNCHRONOUS, FAR, GrayWorld
from tests.simulation.outages.script import BEGIN_US, LocalClient, Script, fault
from tests.simulation.plan import Fault

OVERSEAS = {one: {other: 100 if one == other else 75 * MS for other in "abc"} for one in "abc"}


def moves_ms(kind, lasts_s, **plan):
    """How long after the fault's beginning each takeover came."""
    world = Script(fault(kind, lasts_s), think_us=400 * MS, **plan)
    return [(one.at_us - world.history.faults[0].began_us) // MS for one in world.history.takeovers]


@pytest.mark.parametrize("kind", ["region_reset", "owner_reset", "region_dark"])
def test_a_short_outage_moves_nothing(kind):
    assert moves_ms(kind, 0.5, **ASYNCHRONOUS) == []


@pytest.mark.parametrize("kind", ["region_reset", "owner_reset", pytest.param("region_killed", marks=pytest.mark.slow)])
def test_a_long_outage_moves_the_queue_after_the_promised_time(kind):
    assert 1_500 <= moves_ms(kind, 3, **ASYNCHRONOUS)[0] < 2_200


def test_a_distant_owner_stays_although_its_new_links_are_not_proven_in_time():
    """It commits again two round trips before the proofs end."""
    assert moves_ms("region_reset", 0.3, latency_us=OVERSEAS, **ASYNCHRONOUS) == []


def test_a_synchronous_queue_does_not_wait():
    assert moves_ms("region_reset", 0.5)[0] < 300


def test_the_checker_sees_a_hasty_takeover(monkeypatch):
    monkeypatch.setattr(evidence, "may_lose_sends", lambda *_: False)
    with pytest.raises(AssertionError, match=r"P10.*had a quorum"):
        moves_ms("region_reset", 0.5, **ASYNCHRONOUS)


def test_an_owner_that_reaches_only_the_nodes_stays():
    """It has lost its lease, and nodes relay the other managers' requests."""
    members = GrayWorld().members.by_region.values()
    others = ["mb", "mc", *(member.name for member in members)]
    ways = tuple(way for other in others for way in (("ma", other), (other, "ma")))
    world = GrayWorld(Gray("cut", ways=ways), held_s=10, **ASYNCHRONOUS)
    assert world.run().violations == []
    assert [one for one in world.history.takeovers if not one.offered] == []


class BrokenLinks(Script):
    """Each cut has a manager, a node, its beginning and end in milliseconds, and whether it resets the connection."""

    def __init__(self, *cuts, **plan):
        self._cuts = cuts
        load_us = BEGIN_US + max(cut[3] for cut in cuts) * MS + SECOND
        super().__init__(load_us=load_us, think_us=400 * MS, **ASYNCHRONOUS, **plan)

    def _start_clients(self, kind):
        super()._start_clients(kind)
        for manager, node, from_ms, to_ms, resets in self._cuts:
            self.loop.later(BEGIN_US + from_ms * MS, self._break, between([manager], [node]), to_ms - from_ms, resets)

    def _break(self, ways, lasts_ms, resets):
        self.faults._lasting(lasts_ms * MS, (self.faults._reset_and_cut if resets else self.faults._cut)(list(ways)))
        self.faults._note(self.managers, set(self.faults._undo_by_number))


@pytest.mark.parametrize("is_planted", [False, True])
def test_losses_of_nodes_count_only_while_they_overlap(is_planted, monkeypatch):
    """The owner is soon back at nc, but mb does not hear of that."""
    cuts = ("ma", "nc", 0, 3_000, True), ("ma", "nb", 2_800, 6_800, True), ("mb", "nc", 3_050, 7_000, False)
    if is_planted:
        monkeypatch.setattr(NodeLink, "absence", lambda link, _: (link.absent_since_ms["ma"], inf))
    with pytest.raises(AssertionError, match="P10") if is_planted else nullcontext():
        assert BrokenLinks(*cuts).history.takeovers == []


def test_a_new_link_counts_even_if_the_candidate_cannot_ask_its_node():
    cuts = ("mb", "nc", 0, 5_000, True), ("ma", "nb", 1_000, 5_000, False), ("ma", "nc", 1_300, 1_600, True)
    assert BrokenLinks(*cuts, latency_us=OVERSEAS).history.takeovers == []


@pytest.mark.parametrize("resets", [2, 5])
def test_further_resets_during_the_proof_move_nothing(resets):
    cuts = [("ma", node, at_ms, at_ms + 1, True) for node in ("nb", "nc") for at_ms in range(0, resets * 450, 450)]
    assert BrokenLinks(*cuts, latency_us=OVERSEAS).history.takeovers == []


def test_a_dead_owner_is_replaced_although_the_candidates_keep_reconnecting():
    class Flapping(GrayWorld):
        def _start_clients(self, kind):
            super()._start_clients(kind)
            for at_ms in range(0, 4_000, 1_200):
                self.loop.later(BEGIN_US + at_ms * MS, self._reset)

        def _reset(self):
            for one in list(self.network.connections.values()):
                if one.listener.name in self.nodes and one.dialler.region != one.listener.region:
                    one.reset()

    world = Flapping(Gray("down", processes=("ma",)), held_s=4, think_us=400 * MS, **ASYNCHRONOUS)
    assert world.run().violations == []
    assert 1_500 * MS <= world.history.takeovers[0].at_us - world.began_us < 2_200 * MS


@pytest.mark.slow
@pytest.mark.parametrize("seed", [5, 15, 16])
def test_small_answers_do_not_keep_an_owner_whose_work_stalls(seed):
    limit = Gray("mtu", between(places("a"), places("bc")), amount=1_400)
    world = GrayWorld(limit, body_bytes=2_000, seed=seed, held_s=7, think_us=400 * MS, **ASYNCHRONOUS | FAR)
    assert world.run().violations == []
    assert world.history.takeovers[0].at_us - world.began_us < 4 * SECOND


class ClientsEverywhere(Script):
    def _start_clients(self, kind):
        for number, region in enumerate("aabc"):
            LocalClient(self, f"c{number}", region, "s0").start()


@pytest.mark.parametrize("seed", [1, 3, 4])
def test_a_restarted_owner_does_not_depose_its_successor(seed):
    restart = Fault(BEGIN_US, "owner_restart", 0, seed, ("a",))
    world = ClientsEverywhere(restart, think_us=60 * MS, etcd_us=40 * MS, seed=seed, **ASYNCHRONOUS)
    assert len(world.history.takeovers) == 1
    assert world.longest_call_s() < 1


def test_a_successor_without_etcd_stays_although_a_restarted_node_has_forgotten_its_name():
    class Reboot(ClientsEverywhere):
        def _start_clients(self, kind):
            super()._start_clients(kind)
            self.loop.later(BEGIN_US - 50 * MS, self._cut_successors)
            self.loop.later(BEGIN_US, self._restart, self.managers["ma"], 3_500)
            self.loop.later(BEGIN_US + 2_900 * MS, self._restart, self.nodes["na"], 550)

        def _cut_successors(self):
            for manager in ("mb", "mc"):
                self.faults._lasting(7 * SECOND, self.faults._cut_from_etcd(manager))

        def _restart(self, process, after_ms):
            process.crash()
            self.faults._lasting(after_ms * MS, self.faults._restart(process))

    world = Reboot(think_us=60 * MS, etcd_us=40 * MS, load_us=9 * SECOND, **ASYNCHRONOUS)
    assert [one.manager for one in world.history.takeovers] == ["mb"]
