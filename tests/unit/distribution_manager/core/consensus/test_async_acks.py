"""Asynchronous queues: what is acknowledged early, what may then be lost, and what may not."""

from __future__ import annotations

import pytest

from distribution_manager.core.consensus import async_acks, replication_and_commit
from distribution_manager.core.limits import AHEAD_MS_MAX, HANDOFF_PAUSE_MS, QUORUM_HEARD_MS_MAX
from distribution_manager.core.manager_messages import Handoff, Verdict
from distribution_manager.core.moves import handoff
from shadow_nodes.core import checkpoint_policy
from shadowq.protocol.commands import Content, Offer, Receive, Refusal, Refused, Send, Submit
from shadowq.protocol.node_messages import Append
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.crowded_world import CrowdedWorld
from tests.simulation.cluster.sharded_world import QUORUM_MS, ShardedWorld, bodies


@pytest.fixture
def world() -> ShardedWorld:
    made = ShardedWorld(1, Acknowledge="first")
    made.run(500)
    return made


def is_early(world: ShardedWorld, text: str = "x", manager: str = "m1") -> bool:
    answers = world.submit(Send([Content(text)]), manager=manager)
    world.run(QUORUM_MS // 8)
    return answers == [(Verdict.DONE, None, None)]


def reach_only_the_first_node(world: ShardedWorld) -> None:
    world.loses = lambda source, target, message: source == "m1" and target != "a" and isinstance(message, Append)


def counted(world: ShardedWorld) -> tuple[int, int]:
    losses = [node.core.losses for node in world.nodes.values()]
    return sum(one.lost for one in losses), sum(one.in_doubt for one in losses)


def test_a_send_waits_for_one_disk_until_the_attribute_is_changed(world: ShardedWorld) -> None:
    assert is_early(world)
    world.delays["a", "disk"] = 10
    assert not is_early(world)
    world.delays["a", "disk"] = 0
    world.change(Acknowledge="majority")
    assert not is_early(world)
    assert world.take("m1", 10) == ["x"] * 3


def test_a_send_that_waits_for_the_opening_entry_then_waits_for_one_disk(world: ShardedWorld) -> None:
    world.managers["m2"].take(SHARD)
    world.wait(lambda: world.managers["m2"].core.ownership.owners[SHARD].has_led)
    answers = world.submit(Send([Content("x")]), manager="m2")
    world.wait(lambda: world.managers["m2"].core.ownership.leader(SHARD))
    world.run(QUORUM_MS // 8)
    assert answers == [(Verdict.DONE, None, None)]


def test_each_region_is_answered_by_its_own_shard() -> None:
    world = ShardedWorld(3, Acknowledge="first")
    world.run(500)
    assert all(is_early(world, manager=manager) for manager in world.managers)
    assert world.held() == [1, 1, 1]


def test_a_shard_that_closes_has_all_that_it_acknowledged() -> None:
    world = ShardedWorld(2, Acknowledge="first")
    shard, answers = world.stored.shard(1), []
    owner = next(one for one in world.managers.values() if shard in one.owners)
    world.change(Shards="1")
    while Refused(Refusal.CLOSED) not in answers:
        owner.submit(shard, Offer([Content("x")]), 0, lambda request, verdict, result, summary: answers.append(result))
        world.run(10)
    assert world.held()[1] == answers.count(None) > 0


def test_a_task_waits_for_its_result(world: ShardedWorld) -> None:
    answers = world.submit(Submit([Content("x")]))
    assert world.wait(lambda: answers) >= QUORUM_MS


def test_receives_and_counts_wait_for_what_was_acknowledged(world: ShardedWorld) -> None:
    world.delays |= {("b", "disk"): 200, ("c", "disk"): 200}
    assert is_early(world)
    counts, received = world.submit(None), world.submit(Receive())
    world.run(200)
    assert not counts + received
    world.wait(lambda: counts and received)
    assert (counts[0][2].held, bodies(received[0])) == (1, ["x"])


def test_sends_run_ahead_for_a_bounded_time(world: ShardedWorld) -> None:
    reach_only_the_first_node(world)
    assert is_early(world)
    world.run(AHEAD_MS_MAX - 10)
    assert is_early(world)
    world.run(10)
    assert not is_early(world)


def test_sends_run_ahead_by_a_bounded_number(world: ShardedWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(async_acks, "AHEAD_MESSAGES_MAX", 2)
    assert [is_early(world) for _ in range(3)] == [True, True, False]
    world.run(2 * QUORUM_MS)
    assert is_early(world)


def test_an_idle_owner_that_hears_no_quorum_acknowledges_nothing(world: ShardedWorld) -> None:
    world.deaf = {"b", "c"}
    world.run(QUORUM_HEARD_MS_MAX + 1)
    assert not is_early(world)


def test_an_owner_that_was_paused_has_heard_no_quorum(world: ShardedWorld) -> None:
    world.deaf, manager = {"b", "c"}, world.managers["m1"]
    manager.pause()
    world.run(5_000)
    manager.resume()
    manager.tick()
    assert not is_early(world)


def test_a_node_that_may_not_have_joined_acknowledges_nothing() -> None:
    """The next owner asks only the set that etcd has."""
    world = CrowdedWorld()
    shard = [world.add_queue(Acknowledge="first") for _ in range(2)][-1]
    world.add_node("a2", "a")
    world.wait(lambda: shard in world.managers["m1"].core.planner.node_balance.moves.under_way, step_ms=1)
    world.wait(lambda: world.record_of(shard).learner, step_ms=1)
    world.loses = lambda source, target, message: (source, target) == ("m1", "etcd")
    world.wait(lambda: len(world.managers["m1"].leader(shard).replication.voters.sets) == 2)
    world.loses = lambda source, target, message: source == "m1" and target not in {"a2", "m2"}
    world.send_to(shard, 1)
    world.run(200)
    assert world.sent_to[shard] == 1


def test_the_death_of_the_owner_alone_loses_nothing(world: ShardedWorld) -> None:
    world.delays["a", "m2"] = 60  # it answers last
    reach_only_the_first_node(world)
    assert is_early(world)
    world.crash("m1")
    assert (world.take("m2"), counted(world)) == (["x"], (0, 0))


@pytest.mark.parametrize("snapshot", [False, True])
def test_the_loss_of_a_region_is_counted_when_its_node_returns(
    world: ShardedWorld, monkeypatch: pytest.MonkeyPatch, snapshot: bool
) -> None:
    assert is_early(world, "kept")
    reach_only_the_first_node(world)
    assert all(is_early(world, "lost") for _ in range(3))
    world.crash("m1")
    world.crash("a")
    if snapshot:
        monkeypatch.setattr(
            replication_and_commit, "_KEPT_BYTES_MAX", dict.fromkeys(replication_and_commit._KEPT_BYTES_MAX, 0)
        )
        monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_ROWS_MAX", 1)
        for node in "bc":
            world.nodes[node].core.replicas[SHARD].retained.share_bytes = 0
    assert world.take("m2", 10) == ["kept"]
    for _ in range(3):
        world.give("m2", "later")
        world.run(200)
    world.start("a")
    world.run(3_000)
    assert counted(world) == ((0, 4) if snapshot else (3, 0))
    assert [loss.queue for loss in world.nodes["a"].core.losses.unreported] == ["q"]


@pytest.mark.parametrize("act", ["stop", "promote"])
def test_a_planned_change_of_the_owner_loses_nothing(world: ShardedWorld, act: str) -> None:
    """The next owner is quicker at the other nodes than the entries are, and cannot reach the first node."""
    for manager in ("m2", "m3"):
        world.unlink(manager, "a")
    world.delays |= {("m1", "b"): 150, ("m1", "c"): 150}
    assert is_early(world)
    if act == "stop":
        world.managers["m1"].offer_shards()
    else:
        assert not world.managers["m1"].promote(SHARD, "b", "by hand")
    for _ in range(150):
        is_early(world)
    world.run(2_000)
    assert world.record.owner.manager != "m1"
    assert world.ask(None)[2].held == 151


def test_a_manager_that_stops_waits_for_the_majority_in_all_queues(
    world: ShardedWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handoff, "HANDOFFS_AT_STOP_MAX", 0)
    world.managers["m1"].offer_shards()
    assert not is_early(world)


@pytest.mark.slow
def test_a_handoff_that_does_not_happen_slows_the_queue_only_for_a_while(world: ShardedWorld) -> None:
    world.loses = lambda source, target, message: isinstance(message, Handoff)
    manager = world.managers["m1"]
    manager.step(manager.core.handoffs.give_away, SHARD)
    assert not is_early(world)
    world.run(HANDOFF_PAUSE_MS)
    assert is_early(world)
