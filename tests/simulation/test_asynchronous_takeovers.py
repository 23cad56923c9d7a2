"""P10: an asynchronous queue keeps its owner through a short outage of any kind, and leaves it in a long one."""

from __future__ import annotations

from contextlib import nullcontext
from math import inf
from unittest.mock import patch

import pytest

from distribution_manager.core.consensus.takeover import Takeover
from distribution_manager.core.environment import Environment
from distribution_manager.core.failover import evidence
from distribution_manager.core.link_health.link import NodeLink
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.gray.matrix import Gray, between, places
from tests.simulation.gray.world import ASYNCHRONOUS, FAR, FAR_US, GrayWorld
from tests.simulation.outages.script import BEGIN_US, LocalClient, Script, fault
from tests.simulation.plan import Fault

pytestmark = pytest.mark.slow

OVERSEAS = {one: {other: 100 if one == other else 75 * MS for other in "abc"} for one in "abc"}


def moves_ms(kind, lasts_s, **plan):
    """How long after the fault's beginning each takeover came."""
    world = Script(fault(kind, lasts_s), think_us=400 * MS, **plan)
    return [(one.at_us - world.history.faults[0].began_us) // MS for one in world.history.takeovers]


@pytest.mark.parametrize("kind", ["region_reset", "owner_reset", "region_dark"])
def test_a_short_outage_moves_nothing(kind):
    assert moves_ms(kind, 0.5, **ASYNCHRONOUS) == []


@pytest.mark.parametrize("kind", ["region_reset", "owner_reset", "region_killed"])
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
        cut = self.faults._reset_and_cut if resets else self.faults._cut
        with self.faults.noted():
            self.faults._lasting(lasts_ms * MS, cut(list(ways)))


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


def test_an_owner_serves_between_regular_resets():
    cuts = [("ma", node, at_ms, at_ms + 1, True) for node in ("nb", "nc") for at_ms in range(0, 8_000, 560)]
    world = BrokenLinks(*cuts, latency_us=OVERSEAS)
    assert world.history.takeovers == []
    assert world.longest_call_s() < 3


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


@pytest.mark.parametrize("seed", [2, 4, 16])
def test_small_answers_do_not_keep_an_owner_whose_work_stalls(seed):
    """The seeds give a timing in which the trial saves a second. Other timings take up to 4.5 s in any case."""
    limit = Gray("mtu", between(places("a"), places("bc")), amount=1_400)
    world = GrayWorld(limit, body_bytes=2_000, seed=seed, held_s=7, think_us=400 * MS, **ASYNCHRONOUS | FAR)
    assert world.run().violations == []
    check_us = 2 * FAR_US["bc"]
    assert world.history.takeovers[0].at_us - world.began_us < 4 * SECOND + check_us


class ClientsEverywhere(Script):
    clients_in = "aabc"

    def _start_clients(self, kind):
        for number, region in enumerate(self.clients_in):
            LocalClient(self, f"c{number}", region, "s0").start()


@pytest.mark.parametrize("seed", [1, 3, 4])
def test_a_restarted_owner_does_not_depose_its_successor(seed):
    restart = Fault(BEGIN_US, "owner_restart", 0, seed, ("a",))
    world = ClientsEverywhere(restart, think_us=60 * MS, etcd_us=40 * MS, seed=seed, **ASYNCHRONOUS)
    assert len(world.history.takeovers) == 1
    assert world.longest_call_s() < 1


class Steps(ClientsEverywhere):
    """Each step has a time and a duration in ms, a method, and its arguments."""

    def __init__(self, *steps, **plan):
        self._steps = steps
        super().__init__(think_us=60 * MS, load_us=9 * SECOND, **ASYNCHRONOUS, **plan)

    def _start_clients(self, kind):
        super()._start_clients(kind)
        for at_ms, *step in self._steps:
            self.loop.later(BEGIN_US + at_ms * MS, self._begin, *step)

    def _begin(self, lasts_ms, method, *arguments):
        with self.faults.noted():
            self.faults._lasting(lasts_ms * MS, getattr(self, method)(*arguments))

    def lose_etcd(self, manager):
        return self.faults._cut_from_etcd(manager)

    def restart(self, name):
        return self.faults._crash(self.processes[name])

    def wipe(self, node):
        restart = self.restart(node)
        self.nodes[node].replace_store()
        return restart

    def freeze(self, name):
        return self.faults._pause(self.processes[name])

    def cut(self, name, others):
        return self.faults._cut(list(between([name], others.split())))

    def reset(self, name, others):
        return self.faults._reset_and_cut(list(between([name], others.split())))

    def delay_lease(self, manager):
        """The manager reads etcd and could write a lock, but its registration is late."""
        registered = Environment.registered.fget
        late = patch.object(
            Environment, "registered", property(lambda env: env.me.manager != manager and registered(env))
        )
        late.start()
        return late.stop


class UnrecordedSuccessor(Steps):
    """mb replaces ma, and cannot tell etcd."""

    def __init__(self, *steps, **plan):
        super().__init__((-50, 7_000, "lose_etcd", "mb"), (-50, 7_000, "lose_etcd", "mc"), *steps, **plan)


RETURNS = 0, 3_500, "restart", "ma"
HEARS_NO_MANAGER = 0, 7_000, "cut", "ma", "mb mc"


def nodes_forget(at_ms):
    return [(at_ms, 50, "restart", "na"), (at_ms, 50, "restart", "nc"), (at_ms, 1_000, "freeze", "mb")]


RETURNS_OF_AN_OWNER = {
    "with its node": [RETURNS, (2_900, 550, "restart", "na")],
    "to a node that has not heard of the successor": [RETURNS, HEARS_NO_MANAGER, (-10, 5_000, "cut", "mb", "na")],
    "to a node that forgets twice": [
        RETURNS,
        HEARS_NO_MANAGER,
        (0, 7_000, "cut", "ma", "nb"),
        (-10, 7_000, "cut", "mb", "na"),
        (3_350, 50, "restart", "nc"),
        (3_350, 500, "freeze", "mb"),
        (3_850, 1_300, "cut", "ma", "nc"),
        (5_100, 50, "restart", "nc"),
        (5_100, 700, "freeze", "mb"),
    ],
    "twice": [RETURNS, HEARS_NO_MANAGER, (-10, 7_000, "cut", "mb", "na"), (5_000, 100, "restart", "ma")],
    "to a wiped node, while the others are slow": [
        RETURNS,
        HEARS_NO_MANAGER,
        (-10, 7_000, "cut", "mb", "na"),
        (3_000, 50, "wipe", "na"),
        (3_500, 600, "cut", "ma", "nb nc"),
    ],
    "to nodes that forgot": [RETURNS, HEARS_NO_MANAGER, (0, 7_000, "cut", "ma", "nb"), *nodes_forget(3_400)],
    "from a partition to nodes that forgot": [
        HEARS_NO_MANAGER,
        (0, 7_000, "cut", "ma", "nb"),
        (0, 3_900, "cut", "ma", "na nc"),
        *nodes_forget(3_900),
    ],
}


@pytest.mark.parametrize("how", RETURNS_OF_AN_OWNER)
def test_a_successor_without_etcd_stays_when_the_former_owner_returns(how):
    assert [one.manager for one in UnrecordedSuccessor(*RETURNS_OF_AN_OWNER[how]).history.takeovers] == ["mb"]


def test_a_successor_without_etcd_stays_when_the_former_owner_returns_without_a_lease():
    class NoClientsThere(UnrecordedSuccessor):
        clients_in = "bc"

    world = NoClientsThere(RETURNS, HEARS_NO_MANAGER, (0, 6_500, "delay_lease", "ma"))
    assert [one.manager for one in world.history.takeovers] == ["mb"]


def test_a_former_owner_that_reaches_only_one_node_takes_no_lock():
    cuts = HEARS_NO_MANAGER, (0, 7_000, "cut", "ma", "nb nc"), (2_800, 4_000, "cut", "mb", "na")
    world = UnrecordedSuccessor(RETURNS, (2_900, 50, "restart", "na"), *cuts)
    assert [one.manager for one in world.history.takeovers] == ["mb"]


def test_an_owner_that_resigns_without_a_lease_finds_its_successor_through_the_nodes():
    class Resignation(Steps):
        def expire(self, manager):
            self.cluster.expire(self.managers[manager].etcd.lease)
            return lambda: None

        def resign(self, manager):
            self.managers[manager].core.ownership.leaders()[0].deposed = True
            return lambda: None

    steps = (0, 1, "expire", "ma"), (30, 7_000, "lose_etcd", "ma"), HEARS_NO_MANAGER, (1_000, 1, "resign", "ma")
    assert Resignation(*steps).longest_call_s("a") < 3


class Interrupted(Steps):
    """Further steps count from when mb first calls this method of its takeover."""

    def __init__(self, method, further, *steps, **plan):
        original, further = getattr(Takeover, method), list(further)

        def interrupt(takeover, *arguments, **named):
            while further and takeover._env.me.manager == "mb":
                at_ms, *step = further.pop(0)
                if at_ms:
                    self.loop.later(at_ms * MS, self._begin, *step)
                else:
                    self._begin(*step)
            original(takeover, *arguments, **named)

        with patch.object(Takeover, method, interrupt):
            super().__init__(*steps, **plan)


def test_a_candidate_that_wakes_up_with_an_outdated_check_spares_the_successor():
    further = (5, 1_000, "freeze", "mb"), (800, 3_000, "cut", "mc", "nb"), (850, 50, "restart", "nb")
    world = Interrupted("_begin_check", further, (-50, 7_000, "lose_etcd", "mc"), (0, 7_000, "restart", "ma"))
    assert [one.manager for one in world.history.takeovers if not one.offered] == ["mc"]


def test_an_owner_that_recovers_during_the_check_stays():
    class OneCandidate(Interrupted):
        clients_in = "aab"

    steps = (-1_000, 9_000, "restart", "mc"), (0, 1_900, "cut", "ma", "na nb nc")
    world = OneCandidate("_begin_check", [(0, 4_000, "cut", "mb", "na nc")], *steps)
    assert world.history.takeovers == []


def test_an_owner_that_recovers_while_the_claim_reaches_no_node_stays():
    class OneCandidate(Interrupted):
        clients_in = "aab"

    further = [(0, 1_000, "reset", "mb", "na nb nc")]
    steps = (-1_000, 9_000, "restart", "mc"), (0, 2_100, "cut", "ma", "na nb nc")
    assert OneCandidate("_begin_claim", further, *steps).history.takeovers == []


def test_a_lock_that_etcd_has_missed_is_not_repeated_without_another_check(monkeypatch):
    claim = Takeover._begin_claim

    def is_refused_at_mb(takeover, replaces):
        return takeover._lock_instead() if takeover._env.me.manager == "mb" else claim(takeover, replaces)

    monkeypatch.setattr(Takeover, "_begin_claim", is_refused_at_mb)
    world = Steps((1_000, 3_500, "lose_etcd", "mb"), (1_000, 6_000, "lose_etcd", "mc"), (0, 7_000, "restart", "ma"))
    assert [one.manager for one in world.history.takeovers] == ["mc"]


@pytest.mark.parametrize("resets_ms", [(), range(4_000, 8_000, 750)], ids=["steady links", "one link flaps"])
def test_a_dead_successor_is_replaced_although_no_node_remembers_its_name(resets_ms):
    steps = [(3_000, 50, "restart", node) for node in ("na", "nb", "nc")]
    steps += [(at_ms, 1, "reset", "ma", "nb") for at_ms in resets_ms]
    world = UnrecordedSuccessor(RETURNS, (2_900, 6_000, "restart", "mb"), (1_000, 7_900, "restart", "mc"), *steps)
    assert [one.manager for one in world.history.takeovers] == ["mb", "ma"]
    assert world.history.takeovers[1].at_us - world.history.faults[0].began_us < 7 * SECOND
