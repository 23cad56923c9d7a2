"""Changes of a shard's record: one at a time, and safe even if the transaction's outcome is unknown."""

from __future__ import annotations

import pytest

from distribution_manager.core import change_reasons
from distribution_manager.core.etcd.records import ShardRecord
from distribution_manager.core.etcd.transactions import Transaction
from distribution_manager.core.limits import MEMBERSHIP_RETRY_MS, PROMOTE_AFTER_MS
from distribution_manager.core.manager_messages import Verdict
from shadow_nodes.core.replica_catch_up import Pull
from shadowq.protocol.commands import Content, Send
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import Answer, World

SEND = Send([Content("body")])
DONE: Answer = (Verdict.DONE, None, None)
HEAL_AFTER_MS = 1_000


def serving(managers: int = 1, heal_after_ms: int = 0) -> World:
    """a, b and c hold the queue. d is free."""
    world = World(managers=managers, spares="d", heal_after_ms=heal_after_ms)
    assert world.ask(SEND) == DONE
    world.run(500)
    return world


def changes_the_set(source: str, target: str, message: object) -> bool:
    """Whether this is the transaction by which d joins the set."""
    if target != "etcd" or not isinstance(message, Transaction):
        return False
    return any(b'"node":"d"' in change.value for change in message.changes if change.key.startswith("shards/"))


def answers_the_change(source: str, target: str, message: object) -> bool:
    return source == "etcd" and isinstance(message, tuple) and changes_the_set(target, source, message[0])


def until_sent(world: World, matches: object) -> None:
    for _ in range(10_000):
        if any(matches(*item) for item in world.sent):
            return
        world.run(1)
    raise AssertionError("it was not sent")


# --- the set -------------------------------------------------------------------------------------------------------


def test_a_learner_joins_only_when_it_holds_everything_committed() -> None:
    world = serving()
    world.loses = lambda source, target, message: isinstance(message, Pull)
    world.set_factor(3)
    world.run(10_000)
    assert (world.members, world.record.learner) == ("abc", "d")
    assert world.ask(SEND) == DONE
    world.loses = lambda source, target, message: False
    world.run(10_000)
    assert (world.members, world.record.learner, world.record.version) == ("abcd", "", 2)
    assert world.nodes["d"].core.replicas[SHARD].machine.messages() == 2


def test_a_set_shrinks_only_when_a_quorum_of_the_rest_holds_everything_committed() -> None:
    """The primary a lags. In the new set of two, both members are needed for a quorum."""
    world = serving()
    world.delays["a", "disk"] = 1_000
    assert world.ask(SEND) == DONE
    world.set_factor(1)
    world.run(800)
    assert world.members == "abc"
    world.delays.clear()
    world.run(5_000)
    assert (len(world.members), world.record.version) == (2, 2)


def test_a_new_store_replaces_the_old_one_only_when_it_has_caught_up() -> None:
    world = serving()
    world.loses = lambda source, target, message: isinstance(message, Pull)
    world.replace_store("c")
    world.run(5_000)
    assert {replica.incarnation for replica in world.record.replicas} == {"a1", "b1", "c1"}
    world.loses = lambda source, target, message: False
    world.run(10_000)
    assert {replica.incarnation for replica in world.record.replicas} == {"a1", "b1", "c2"}
    assert world.record.version == 2


# --- transactions of unknown outcome -------------------------------------------------------------------------------


def test_a_change_that_did_not_reach_etcd_is_repeated() -> None:
    world = serving()
    world.loses = changes_the_set
    world.set_factor(3)
    until_sent(world, changes_the_set)
    world.run(2_000)
    assert world.members == "abc"
    assert world.ask(SEND) == DONE
    world.loses = lambda source, target, message: False
    world.run(5_000)
    assert (world.members, world.record.version) == ("abcd", 2)
    assert world.ask(SEND) == DONE


def test_a_change_with_a_lost_outcome_is_found_in_the_record() -> None:
    world = serving()
    world.loses = answers_the_change
    world.set_factor(3)
    until_sent(world, answers_the_change)
    world.loses = lambda source, target, message: False
    assert (world.members, world.record.version) == ("abcd", 2)
    world.run(10 * MEMBERSHIP_RETRY_MS)
    assert (world.members, world.record.version) == ("abcd", 2), "it was made once"
    assert world.ask(SEND) == DONE


def test_while_the_outcome_is_unknown_commits_need_a_quorum_of_both_sets() -> None:
    """d replaces c. With b gone as well, a and d are a quorum of the new set only, and etcd may not have that set."""
    world = serving(heal_after_ms=HEAL_AFTER_MS)
    world.crash("c")
    world.loses = answers_the_change
    until_sent(world, answers_the_change)
    world.etcd.set_available(False)
    assert world.members == "abd"
    assert world.ask(SEND) == DONE, "a and b are a quorum of both"
    world.crash("b")
    answers = world.submit(SEND)
    world.run(2_000)
    assert answers == []
    world.loses = lambda source, target, message: False
    world.etcd.set_available(True, world.ms)
    world.run(5_000)
    assert answers == [DONE], "etcd has the new set, so a quorum of that is enough"


# --- the lock ------------------------------------------------------------------------------------------------------


def test_a_replaced_owner_cannot_change_the_record() -> None:
    """The record is also the lock, so etcd refuses the change of a manager that has lost it."""
    world = serving(managers=2)
    world.managers["m1"].etcd.watch.interrupted = True
    world.set_factor(3)
    world.deaf = {"a", "b", "c", "d"}
    world.managers["m2"].take(SHARD)
    world.run(20)
    taken = world.record
    assert taken.owner is not None
    assert taken.owner.manager == "m2"
    world.managers["m1"].promote(SHARD, "b", change_reasons.BY_HAND)
    world.run(500)
    assert world.record == taken
    world.deaf.clear()
    assert world.ask(SEND, within_ms=5_000) == DONE
    assert world.record.owner == taken.owner


# --- the primary ---------------------------------------------------------------------------------------------------


def test_an_unreachable_primary_is_replaced() -> None:
    world = serving()
    before = world.record
    world.crash("a")
    world.run(PROMOTE_AFTER_MS // 2)
    assert world.record == before, "a short outage changes nothing"
    world.run(2 * PROMOTE_AFTER_MS)
    assert world.record.primary in {"b", "c"}
    assert world.record.promoted_for == change_reasons.FAILURE
    assert world.record.replicas == before.replicas


@pytest.mark.parametrize("in_time", [True, False], ids=["catches up", "stays behind"])
def test_a_planned_promotion_waits_until_the_replica_has_caught_up(in_time: bool) -> None:
    world = serving()
    world.delays["b", "disk"] = 2_000 if in_time else 10**9
    sent = world.submit(SEND)
    world.run(20)
    assert sent == [DONE]
    world.managers["m1"].leader(SHARD).membership.want_primary("b", world.ms + 5_000, change_reasons.BY_HAND)
    world.run(1_000)
    assert primary(world.record) == "a"
    world.run(5_000)
    assert primary(world.record) == ("b" if in_time else "a")


def primary(record: ShardRecord) -> str:
    return record.primary
