"""Replica sets are repaired, grow and shrink. The cores of managers and nodes run on virtual time."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from distribution_manager.core.consensus.membership_steps import (
    AddLearner,
    DropLearner,
    MembershipStep,
    PromoteLearner,
    RemoveMember,
)
from distribution_manager.core.etcd.records import ReplicaId, ShardRecord
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.metadata import queue_transactions
from distribution_manager.core.placement.placement import Preferences, Site
from distribution_manager.core.placement.repair_plan import Situation, next_step
from shadow_nodes.core.memory_budget import MemoryBudget
from shadow_nodes.core.replica_fencing import refuses_replaced_owner
from shadowq.protocol.commands import Content, Send
from shadowq.protocol.node_messages import (
    Append,
    Fence,
    Fenced,
    Hello,
    Position,
    Retire,
    Retired,
    Stale,
    Token,
    ToManager,
    ToNode,
)
from shadowq.protocol.node_messages import Learn as LearnMessage
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import World

HEAL_AFTER_MS = 3_000

SEND = Send([Content("body")])


class Line:
    """Regions on a line, in the order of the alphabet."""

    def round_trip_ms(self, region: str, other: str) -> float:
        return 10.0 * abs(ord(region) - ord(other))


def situation(
    members: str,
    count: int,
    *,
    gone: str = "",
    well: str = "",
    learner: str = "",
    retiring: str = "",
    nodes: str = "abcdef",
    unfit: str = "",
    full: str = "",
) -> Situation:
    record = ShardRecord(
        primary=members[0], replicas=tuple(ReplicaId(node=node, incarnation="1") for node in members), learner=learner
    )
    sites = [
        Site(
            node,
            node,
            "1",
            reachable=node not in gone,
            disk_free=0.05 if node in unfit else 1.0,
            short_of="disk" * (node in full),
        )
        for node in nodes
    ]
    return Situation(record, count, frozenset(gone), frozenset(well), frozenset(retiring), sites)


@pytest.mark.parametrize(
    ("given", "step"),
    [
        (situation("abc", 3), None),
        (situation("abc", 3, gone="c"), AddLearner("d")),
        (situation("abc", 3, gone="bc"), AddLearner("d")),
        (situation("abc", 3, gone="a"), None),  # the primary is moved first
        (situation("abc", 3, gone="c", retiring="d"), AddLearner("e")),
        (situation("abc", 3, gone="c", unfit="de"), AddLearner("f")),
        (situation("abc", 3, gone="c", nodes="abc"), None),
        (situation("abc", 3, gone="cd", learner="d"), AddLearner("e")),
        (situation("abc", 3, gone="cd", learner="d", nodes="abcd"), DropLearner()),
        (situation("abc", 3, gone="c", learner="d"), None),
        (situation("abc", 3, gone="c", learner="d", unfit="d"), AddLearner("e")),
        (situation("abc", 3, gone="c", learner="d", well="abd"), PromoteLearner("c")),
        (situation("abc", 3, well="abc", learner="d"), DropLearner()),
        (situation("a", 3, nodes="abc", unfit="abc"), AddLearner("b")),
        (situation("a", 3, nodes="abc", unfit="abc", learner="b"), None),
        (situation("a", 3, nodes="abc", unfit="abc", full="bc"), None),
        (situation("abc", 3, gone="c", unfit="def"), AddLearner("d")),
        (situation("abc", 3, gone="c", learner="d", unfit="def", full="d"), AddLearner("e")),
        (situation("abc", 5), AddLearner("d")),
        (situation("abc", 5, learner="d", well="abcd"), PromoteLearner("")),
        (situation("abcd", 5, gone="b", nodes="abcde"), AddLearner("e")),
        (situation("abc", 7, nodes="abcd"), AddLearner("d")),
        (situation("abcde", 3, well="abcde"), RemoveMember("d")),
        (situation("abcde", 3, well="acde"), RemoveMember("b")),
        (situation("abc", 1, well="abc"), RemoveMember("b")),
        (situation("cab", 1, well="abc"), RemoveMember("a")),
        (situation("abc", 2, gone="c", well="ab"), RemoveMember("c")),
        (situation("abc", 2, learner="d"), DropLearner()),
    ],
)
def test_the_next_step(given: Situation, step: MembershipStep | None) -> None:
    assert next_step(given, Line(), {"a": 1.0}) == step


def test_new_members_come_from_allowed_regions() -> None:
    preferences = Preferences(allowed_regions=frozenset("abce"))
    assert next_step(situation("abc", 4), Line(), {}, preferences) == AddLearner("e")
    assert next_step(situation("abc", 5, learner="e", well="abce"), Line(), {}, preferences) == PromoteLearner("")
    assert next_step(situation("abce", 5), Line(), {}, preferences) is None
    assert next_step(situation("abcd", 3, well="abcd"), Line(), {}, preferences) == RemoveMember("d")


def send(world: World, body: str) -> None:
    verdict, _, _ = world.ask(Send([Content(body)]))
    assert verdict is Verdict.DONE


def stuck_with_learner(world: World) -> None:
    """c is gone. d is to replace it, but receives nothing, and its link will soon be closed."""
    world.crash("c")
    world.run(HEAL_AFTER_MS - 300)
    world.deaf.add("d")
    world.run(1_000)
    assert (world.members, world.record.learner) == ("abc", "d")


def grown(spares: str = "de", heal_after_ms: int = HEAL_AFTER_MS) -> World:
    world = World(spares=spares, heal_after_ms=heal_after_ms)
    world.run(500)
    send(world, "before")
    return world


def blank(world: World, name: str) -> bool:
    held = world.nodes[name].core.replicas.get(SHARD)
    return held is not None and held.blank


def test_a_node_is_replaced_only_if_it_does_not_return_in_time() -> None:
    world = grown()
    world.crash("c")
    world.run(HEAL_AFTER_MS - 1_000)
    world.start("c")
    world.run(HEAL_AFTER_MS)
    assert world.members == "abc"
    assert world.record.outside == ()
    world.crash("c")
    world.run(HEAL_AFTER_MS + 3_000)
    assert world.members == "abd"
    assert world.record.outside == ("c",)
    assert world.managers["m1"].core.planner.repair.finished == 1
    send(world, "after")
    world.run(500)
    digests = {world.nodes[name].core.replicas[SHARD].machine.digest() for name in "abd"}
    assert len(digests) == 1


def test_the_node_of_a_primary_is_replaced_too() -> None:
    world = grown()
    world.crash("a")
    world.run(HEAL_AFTER_MS + 3_000)
    assert world.members in {"bcd", "bce"}
    assert world.record.primary in "bc"


def test_no_replica_is_replaced_if_repair_is_off_or_no_node_is_free() -> None:
    for world in (grown(heal_after_ms=0), grown(spares="")):
        world.crash("c")
        world.run(10 * HEAL_AFTER_MS)
        assert world.members == "abc"
        core = world.managers["m1"].core
        assert [core.planner.repair.missing(leader.shard, leader.record) for leader in core.ownership.leaders()] == [1]


def test_if_a_learner_dies_another_node_is_chosen() -> None:
    world = grown()
    stuck_with_learner(world)
    world.crash("d")
    world.run(13_000)
    assert world.members == "abe"
    assert world.record.outside == ("c", "d")


def test_a_replica_stays_if_it_returns_before_the_learner_is_ready() -> None:
    world = grown()
    stuck_with_learner(world)
    world.start("c")
    world.run(1_500)
    assert (world.members, world.record.learner) == ("abc", "")
    world.deaf.clear()
    world.crash("d")
    world.start("d")
    world.run(1_500)
    assert world.record.outside == ("d",)
    assert blank(world, "d")


def test_the_replica_set_grows_and_shrinks_with_the_shadow_factor() -> None:
    world = grown()
    for factor, members in ((4, "abcde"), (0, "a"), (2, "abc"), (1, "ab"), (4, "abcde")):
        world.set_factor(factor)
        world.run(6_000)
        assert world.members == members
        send(world, f"at {factor}")
        assert all(blank(world, name) for name in "abcde" if name not in members)
    assert world.record.outside == ()


def test_a_removed_replica_keeps_its_promise_after_a_restart() -> None:
    """P8: no manager may get a quorum of the old set again."""
    world = grown()
    world.set_factor(1)
    world.run(2_000)
    assert world.members == "ab"
    node = world.nodes["c"]
    promised = node.core.replicas[SHARD].promised
    assert blank(world, "c")
    assert promised == world.record.token
    world.crash("c")
    world.start("c")
    assert node.core.replicas[SHARD].promised == promised
    assert refuses_replaced_owner(node.core.replicas[SHARD], Token(promised.epoch - 1, 1))


def test_an_owner_with_an_older_set_gets_no_quorum() -> None:
    """P8: {a, b, c} becomes {a, b, d}, then {a, d, e}. The first owner asks b and c, a quorum of the first set."""
    world = World(managers=2, spares="de", heal_after_ms=HEAL_AFTER_MS)
    world.run(500)
    send(world, "before")
    old, life = world.record.token, world.managers["m1"].core.config.process_id
    world.crash("c")
    world.crash("m1")
    assert world.ask(Send([Content("after")]), manager="m2")[0] is Verdict.DONE
    world.run(HEAL_AFTER_MS + 3_000)
    world.crash("b")
    world.run(HEAL_AFTER_MS + 3_000)
    assert world.members == "ade"
    world.start("b")
    world.run(1_500)
    assert blank(world, "b")

    def fenced_by_the_old_owner(name: str) -> ToManager:
        node = world.nodes[name]
        node.core.connected(99, Hello(OLDEST_DATA, "test", "m1", life, "a", NEWEST), node.now())
        node.core.receive(99, [Fence(SHARD, old)], node.now())
        batch = node.core.take_batch()
        return next(message for _, message in batch.sends if isinstance(message, Fenced | Stale))

    assert isinstance(fenced_by_the_old_owner("c"), Fenced)  # c was down all the time, and knows no newer set
    assert isinstance(fenced_by_the_old_owner("b"), Stale)


def test_a_replica_that_was_removed_while_down_retires_when_it_returns() -> None:
    world = grown()
    world.crash("c")
    world.run(HEAL_AFTER_MS + 3_000)
    assert world.members == "abd"
    assert not world.nodes["c"].core.replicas[SHARD].blank
    world.start("c")
    world.run(1_500)
    assert blank(world, "c")
    requests = [message for _, node, message in world.sent if node == "c" and isinstance(message, Retire)]
    world.run(5_000)
    assert [message for _, node, message in world.sent if node == "c" and isinstance(message, Retire)] == requests


def test_a_new_owner_continues_with_the_existing_learner() -> None:
    world = World(managers=2, spares="d", heal_after_ms=HEAL_AFTER_MS)
    world.run(500)
    send(world, "before")
    stuck_with_learner(world)
    world.crash("m1")
    world.deaf.clear()
    verdict, _, _ = world.ask(Send([Content("to the next")]), manager="m2")
    assert verdict is Verdict.DONE
    world.run(3_000)
    assert world.members == "abd"
    assert world.record.owner is not None
    assert world.record.owner.manager == "m2"


def test_a_change_with_an_unknown_outcome_ends_although_the_new_member_died() -> None:
    world = grown(spares="d")
    world.deaf.add("d")
    world.set_factor(3)
    world.run(1_000)
    assert world.record.learner == "d"
    world.deaf.clear()
    manager = world.managers["m1"]
    world.crash("d")
    world.start("d")
    while not manager.leader(SHARD).membership.busy:
        world.run(1)
    world.etcd.set_available(False)
    world.crash("d")
    world.run(1_000)
    world.etcd.set_available(True, world.ms)
    send(world, "meanwhile")
    world.run(3_000)
    assert world.members == "abcd"
    send(world, "after")


def test_a_deleted_queue_leaves_nothing_on_former_replicas() -> None:
    world = grown()
    world.set_factor(0)
    world.run(3_000)
    procedure = queue_transactions.delete_queue(world.queue, 1)
    found = world.etcd.transact(next(procedure))
    deleted = world.etcd.transact(procedure.send(found))
    assert deleted.succeeded
    world.run(500)
    assert [name for name, node in world.nodes.items() if SHARD in node.core.replicas] == []
    assert QUEUE_ID in world.managers["m1"].directory.tombstones


def test_the_number_of_learners_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distribution_manager.core.placement.repair.LEARNERS_MAX", 0)
    world = grown()
    world.set_factor(3)
    world.run(2_000)
    assert world.record.learner == ""
    monkeypatch.setattr("distribution_manager.core.placement.repair.LEARNERS_MAX", 1)
    world.run(2_000)
    assert world.members == "abcd"


def test_a_stuck_learner_does_not_block_others_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    """The learner of another shard has the only slot, and never finishes."""
    monkeypatch.setattr("distribution_manager.core.placement.repair.LEARNERS_MAX", 1)
    monkeypatch.setattr("distribution_manager.core.placement.repair.LEARNER_SLOT_MS", 8_000)
    world = grown()
    repair = world.managers["m1"].core.planner.repair
    repair.record_changed("other/0", ShardRecord(learner="e"))
    world.set_factor(3)
    world.run(6_000)
    assert world.record.learner == ""
    world.run(5_000)
    assert world.members == "abcd"
    assert repair.learners == {"other/0": "e"}


def quarantine(world: World, name: str) -> None:
    """The node's next replica is quarantined from the start."""
    core = world.nodes[name].core
    make = core._new_replica

    def made(shard: str) -> Any:
        replica = make(shard)
        replica.quarantined = "for the test"
        return replica

    core._new_replica = made  # type: ignore[method-assign]


def test_a_quarantined_learner_is_replaced_by_another_node() -> None:
    world = grown()
    quarantine(world, "d")
    world.set_factor(3)
    world.run(6_000)
    assert world.members == "abce"
    requests = [message for _, node, message in world.sent if node == "d" and isinstance(message, LearnMessage)]
    assert len(requests) < 5, "a quarantined replica is not asked again and again"


def test_a_node_that_is_short_of_memory_does_not_hinder_a_repair() -> None:
    world = World(managers=2, spares="de", heal_after_ms=HEAL_AFTER_MS)
    world.ask(SEND)
    node = world.nodes["d"]
    node.memory = MemoryBudget(has_room=False, spare_bytes=-1)
    node.measure()
    world.run(1_000)
    world.crash("c")
    world.run(15_000)
    assert world.members == "abe"


def test_a_quarantined_learner_is_tried_again_later_if_no_other_node_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distribution_manager.core.placement.repair.LEARNER_SLOT_MS", 20_000)
    world = grown(spares="d")
    quarantine(world, "d")
    world.set_factor(3)
    world.run(10_000)
    assert (world.members, world.record.learner) == ("abc", "")
    transactions = world.transactions("m1")
    world.run(5_000)
    assert world.transactions("m1") - transactions < 3
    del world.nodes["d"].core._new_replica
    world.nodes["d"].core.replicas[SHARD].quarantined = ""
    world.nodes["d"].core.census.forget(SHARD)
    world.run(20_000)
    assert world.members == "abcd"


# --- the node's part -----------------------------------------------------------------------------------------------


def test_a_node_ignores_messages_of_a_managers_older_link() -> None:
    """A Retire must not overtake a later request to learn the shard again."""
    world = grown()
    node, manager = world.nodes["b"], world.managers["m1"]
    token = world.record.token
    late = world.managers["m1"].links["b"].number
    core = manager.core
    node.core.connected(
        99, Hello(OLDEST_DATA, "test", "m1", core.config.process_id, core.env.region, NEWEST), node.now()
    )
    node.core.receive(late, [Retire(SHARD, token)], node.now())
    assert not blank(world, "b")
    node.core.receive(99, [Retire(SHARD, token)], node.now())
    assert blank(world, "b")


def test_a_node_that_retires_promises_the_token() -> None:
    world = grown()
    node, token = world.nodes["b"], world.record.token
    number = world.managers["m1"].links["b"].number

    def answers_to(*messages: ToNode) -> list[object]:
        node.core.receive(number, list(messages), node.now())
        batch = node.core.take_batch()
        node.store.write(batch.writes)
        node.core.written(batch)
        return [message for _, message in [*node.core.take_sends(), *batch.sends]]

    older = Token(token.epoch - 1, 5)
    (stale,) = answers_to(Retire(SHARD, older))
    assert not isinstance(stale, Retired)
    assert not blank(world, "b")
    newer = Token(token.epoch + 1, 5)
    assert answers_to(Retire(SHARD, newer)) == [Retired(SHARD, newer)]
    assert blank(world, "b")
    (answer,) = answers_to(Append(SHARD, token, Position(0, 0, 0), [], 0, want_results=False))
    assert msgspec.structs.asdict(answer)["promised"] == newer  # type: ignore[call-overload]
    assert node.store.read_records()[0].promised == newer
