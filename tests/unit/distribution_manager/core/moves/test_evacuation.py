"""An evacuated node or region loses its replicas while it works. No queue ever has fewer replicas than before."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import PropertyMock

import msgspec
import pytest

from distribution_manager.core.change_reasons import EVACUATED
from distribution_manager.core.consensus import membership_changes
from distribution_manager.core.consensus.membership_steps import AddLearner, DropLearner, MembershipStep, PromoteLearner
from distribution_manager.core.etcd.records import (
    Drain,
    ReplicaId,
    ShardRecord,
    decode_record,
    encode_record,
    meta_key,
    node_drain_key,
    region_drain_key,
)
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.moves.drain_progress import DrainProgress, drain_progress
from distribution_manager.core.placement.placement import Site
from distribution_manager.core.placement.repair_plan import Situation, next_step
from shadow_nodes.core.replica_catch_up import Copies
from shadow_nodes.core.retained_log import RetainedLog
from shadowq.protocol.commands import Content, Send, shard_key
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import World

EVACUATE = encode_record(Drain(since_ms=1, evacuate=True))


class Evacuation(World):
    """Managers in regions a, b and c. ``complete_min``: the fewest replicas that had all messages, at any time."""

    def __init__(self, spares: str = "d", factor: int = 2) -> None:
        super().__init__(managers=3, spares=spares)
        self.run(500)
        self.tell("before")
        self.set_factor(factor)
        self.run(5_000)
        self._told_seq = min(self.nodes[name].core.replicas[SHARD].log.last.seq for name in self.members)
        self.complete_min = len(self.members)
        self.etcd.listeners.append(self._count_complete)

    def _count_complete(self) -> None:
        held = [self.nodes[name].core.replicas.get(SHARD) for name in self.members if self.nodes[name].alive]
        complete = sum(1 for replica in held if replica is not None and replica.log.last.seq >= self._told_seq)
        self.complete_min = min(self.complete_min, complete)

    def tell(self, body: str, manager: str = "m3") -> None:
        verdict, _, _ = self.ask(Send([Content(body)]), manager=manager)
        assert verdict is Verdict.DONE

    def evacuate(self, key: str) -> None:
        self.put(key, EVACUATE)

    def undo(self, key: str) -> None:
        self.etcd.transact(Transaction([], [Remove(key)]))

    def progress(self, key: str) -> DrainProgress:
        core = self.managers["m3"].core
        replicas = {name: dict.fromkeys(node.core.replicas, "") for name, node in self.nodes.items() if node.alive}
        return drain_progress(core.directory, key.rpartition("/")[2], key, replicas, core.topology.sites())


@pytest.mark.parametrize("name", ["a", "c"])
@pytest.mark.parametrize("key_of", [node_drain_key, region_drain_key])
def test_every_replica_moves_before_the_old_one_leaves(name: str, key_of: Callable[[str], str]) -> None:
    """a has the primary, c a shadow."""
    world, key = Evacuation(), key_of(name)
    assert not world.progress(key).evacuated
    world.evacuate(key)
    world.run(8_000)
    assert world.members == "abcd".replace(name, "")
    assert world.complete_min == 3
    assert world.progress(key).evacuated
    world.crash(name)
    world.tell("after", manager="m2")
    for core in (manager.core for manager in world.managers.values()):
        assert not any(core.planner.repair.missing(leader.shard, leader.record) for leader in core.ownership.leaders())


@pytest.mark.parametrize("factor", [0, 2])
@pytest.mark.parametrize("end", ["copied", "too long", "a member fails"])
def test_a_learner_copies_the_history_before_it_joins(monkeypatch, factor, end):
    monkeypatch.setattr(membership_changes, "HISTORY_WAIT_MS_MAX", 20_000)
    world, lacking = Evacuation(spares="d", factor=factor), PropertyMock(return_value=True)
    before = world.members
    monkeypatch.setattr(RetainedLog, "may_lack", lacking, raising=False)
    monkeypatch.setattr(Copies, "copies_history", lambda *_: lacking())
    world.evacuate(region_drain_key(before[0]))
    world.run(10_000)
    assert world.members == before
    world.tell("meanwhile")
    if end == "copied":
        lacking.return_value = False
    elif end == "a member fails" and factor:
        world.crash(before[0])
    else:
        world.run(10_000)
    world.run(6_000)
    assert len(world.members) == len(before)
    assert before[0] not in world.members


def test_a_region_is_not_evacuated_while_it_holds_a_queue_that_etcd_lacks() -> None:
    """etcd was restored from a backup that is older than the queue. An operator may still put it back."""
    world, key = Evacuation(), region_drain_key("a")
    world.evacuate(key)
    world.run(8_000)
    directory = world.managers["m3"].directory
    found = drain_progress(directory, "a", key, {"a": {shard_key(99, 0): ""}}, [])
    assert (found.unlisted, found.holding, found.evacuated) == (1, (), False)


def test_a_drain_leaves_replicas_where_they_are() -> None:
    world, key = Evacuation(), region_drain_key("a")
    world.put(key, encode_record(Drain()))
    world.run(8_000)
    assert world.members == "abc"
    found = world.progress(key)
    assert (found.safe, found.evacuated, found.holding) == (True, False, ("q",))


def test_without_a_fit_node_replicas_stay_until_there_is_one_or_fewer_are_asked_for() -> None:
    world, key = Evacuation(spares="d"), region_drain_key("a")
    world.crash("d")
    world.evacuate(key)
    world.run(8_000)
    found = world.progress(key)
    assert (world.members, found.drained, found.holding, found.without_place) == ("abc", True, ("q",), ("q",))
    world.start("d")
    world.run(3_000)
    assert (world.members, world.complete_min, world.progress(key).evacuated) == ("bcd", 3, True)

    world.evacuate(region_drain_key("b"))
    world.run(8_000)
    assert world.progress(region_drain_key("b")).without_place == ("q",)
    world.set_factor(1)
    world.run(3_000)
    assert world.members == "cd"
    assert world.progress(region_drain_key("b")).evacuated


def test_only_allowed_regions_count_as_places() -> None:
    world, key = Evacuation(), region_drain_key("a")
    wanted = msgspec.structs.replace(world.queue, attributes={"AllowedRegions": "a,b,c"}, version=2)
    world.put(meta_key(QUEUE_ID), encode_record(wanted))
    world.evacuate(key)
    world.run(8_000)
    assert (world.members, world.progress(key).without_place) == ("abc", ("q",))


@pytest.mark.parametrize(("factor", "allowed"), [(2, "bcd"), (2, "abd"), (2, "cd"), (2, "b"), (0, "d"), (1, "cd")])
def test_replicas_and_their_logs_leave_the_regions_that_are_no_longer_allowed(factor: int, allowed: str) -> None:
    world = Evacuation(factor=factor)
    attributes = {"AllowedRegions": ",".join(allowed)}
    wanted = msgspec.structs.replace(world.queue, attributes=attributes, shadow_factor=len(allowed) - 1, version=9)
    world.put(meta_key(QUEUE_ID), encode_record(wanted))
    world.run(15_000)
    world.tell("after")
    world.run(500)
    logs = {name: node.core.replicas[SHARD].log for name, node in world.nodes.items() if SHARD in node.core.replicas}
    assert world.members == "".join(sorted(name for name, log in logs.items() if log.last.seq)) == allowed
    assert world.complete_min == min(1 + factor, len(allowed))


def test_a_queue_without_shadows_moves_too() -> None:
    world, key = Evacuation(factor=0), node_drain_key("a")
    assert world.members == "a"
    world.evacuate(key)
    world.run(15_000)
    assert world.members in {"b", "c"}
    assert world.complete_min == 1
    assert world.progress(key).evacuated
    world.crash("a")
    world.tell("after")


def test_a_queue_that_was_never_used_moves_too() -> None:
    world, key = World(managers=3, spares="d"), region_drain_key("a")
    owner = world.managers["m1"].core.env.me
    world.put(f"shards/{SHARD}", encode_record(msgspec.structs.replace(world.record, owner=owner)))
    world.put(key, EVACUATE)
    world.run(8_000)
    assert world.members == "bcd"


def test_a_dead_node_is_evacuated_without_waiting() -> None:
    """``heal_after_ms`` 0: by itself, the cluster would never replace it."""
    world, key = Evacuation(), node_drain_key("c")
    world.crash("c")
    world.run(2_000)
    world.evacuate(key)
    world.run(3_000)
    assert world.members == "abd"
    assert world.progress(key).evacuated


def test_an_evacuation_that_is_undone_leaves_the_replicas_where_they_are() -> None:
    world, key = Evacuation(), node_drain_key("c")
    world.deaf.add("d")
    world.evacuate(key)
    world.run(500)
    assert (world.members, world.record.learner, world.progress(key).copying) == ("abc", "d", 1)
    world.undo(key)
    world.run(1_000)
    assert (world.members, world.record.learner) == ("abc", "")


def test_if_a_learner_s_node_is_evacuated_another_node_is_chosen() -> None:
    world = Evacuation(spares="de")
    world.deaf.add("d")
    world.evacuate(node_drain_key("c"))
    world.run(500)
    assert world.record.learner == "d"
    assert world.progress(node_drain_key("d")).holding == ("q",)
    world.evacuate(node_drain_key("d"))
    world.run(3_000)
    assert (world.members, world.complete_min) == ("abe", 3)
    assert world.progress(node_drain_key("d")).evacuated


def test_two_regions_are_evacuated_at_once() -> None:
    world = Evacuation(spares="de")
    for name in "ab":
        world.evacuate(region_drain_key(name))
    world.run(12_000)
    assert world.members == "cde"
    assert world.complete_min == 3


# --- the next step -------------------------------------------------------------------------------------------------


class Near:
    def round_trip_ms(self, region: str, other: str) -> float:
        return 10.0 * abs(ord(region) - ord(other))


def situation(
    members: str,
    *,
    evacuated: str,
    gone: str = "",
    learner: str = "",
    well: str = "",
    nodes: str = "a1 b1 c1 b2 d1",
    count: int = 3,
) -> Situation:
    """Nodes are named after their region: b1 and b2 are in region b."""
    names = members.split()
    record = ShardRecord(
        primary=names[0], replicas=tuple(ReplicaId(node=node, incarnation="1") for node in names), learner=learner
    )
    leaving, away = frozenset(evacuated.split()), frozenset(gone.split())
    sites = [Site(node, node[0], "1", reachable=node not in away, draining=node in leaving) for node in nodes.split()]
    return Situation(record, count, away, frozenset(well.split()), frozenset(), sites, leaving & set(names))


@pytest.mark.parametrize(
    ("given", "step"),
    [
        (situation("a1 b1 c1", evacuated="a1"), None),  # the primary is moved first
        (situation("a1 b1 c1", evacuated="b1"), AddLearner("b2")),  # in the same region, which is the nearest
        (situation("a1 b1 c1", evacuated="b1", learner="b2", well="a1 b1 c1 b2"), PromoteLearner("b1", EVACUATED)),
        # a replica that is gone comes first: the queue has fewer than it asks for
        (situation("a1 b1 c1", evacuated="b1", gone="c1"), AddLearner("d1")),
        (situation("a1 b1 c1", evacuated="b1", gone="c1", learner="d1", well="d1"), PromoteLearner("c1")),
        (situation("a1 b1 c1", evacuated="b1", gone="c1", nodes="a1 b1 c1 b2"), AddLearner("b2")),
        # never two replicas in one region
        (
            situation("a1 b1 c1", evacuated="b1", gone="c1", learner="b2", well="b2"),
            PromoteLearner("b1", EVACUATED),
        ),
        (situation("a1 b1 c1", evacuated="c1", learner="b2", well="b2"), AddLearner("d1")),
        (situation("a1 b1 c1", evacuated="c1", learner="b2", well="b2", nodes="a1 b1 c1 b2"), DropLearner()),
        # too few replicas, and no further region: the node is evacuated all the same
        (situation("a1 b1 c1", evacuated="b1", count=4), AddLearner("d1")),
        (situation("a1 b1 c1", evacuated="b1", count=4, nodes="a1 b1 c1 b2"), AddLearner("b2")),
        (
            situation("a1 b1 c1", evacuated="b1", count=4, learner="b2", well="b2"),
            PromoteLearner("b1", EVACUATED),
        ),
    ],
)
def test_the_next_step(given: Situation, step: MembershipStep | None) -> None:
    assert next_step(given, Near(), {"a": 1.0}) == step


def test_release_0_1_0_takes_an_evacuation_for_a_drain() -> None:
    """It reads the same record, without the field that it does not know."""

    class OldDrain(msgspec.Struct, frozen=True):
        since_ms: int = 0
        format: int = 1

    assert msgspec.json.decode(EVACUATE, type=OldDrain) == OldDrain(since_ms=1)
    key = node_drain_key("a")
    assert decode_record(Drain, key, b'{"since_ms":1}') == Drain(since_ms=1, evacuate=False)
