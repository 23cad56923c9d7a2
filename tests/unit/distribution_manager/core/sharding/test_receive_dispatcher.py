"""Where sends and receives go, and how long they take, on virtual time."""

from __future__ import annotations

import pytest

from distribution_manager.core.limits import FAR_SIGNAL_DELAY_MS, SHARD_LEAD_MAX_MS, SHARD_SILENT_MS, SHARDS_WATCHED_MS
from distribution_manager.core.manager_messages import Forward, Verdict
from shadowq.protocol.commands import Content, Receive, Send, Submit, Watch
from shadowq.protocol.tasks import TaskOptions
from tests.simulation.cluster.sharded_world import QUORUM_MS, ShardedWorld, bodies

LOCAL_MS = 6
"""For the ways within a region."""


def test_a_send_takes_one_round_trip_from_every_region() -> None:
    world = ShardedWorld()
    for manager in world.managers:
        assert world.wait(world.submit(Send([Content("x")]), manager=manager).copy) <= QUORUM_MS + LOCAL_MS
    assert world.held() == [1, 1, 1]
    world.ask(Send([Content("x"), Content("y", group_id="tenant")]), manager="m3")
    assert world.held() == [3, 1, 1], "groups stay in the home shard"


@pytest.mark.parametrize(("consumer", "way_ms"), [("m3", 0), ("m1", FAR_SIGNAL_DELAY_MS + 3 * 40)])
def test_no_message_waits_while_a_consumer_polls_anywhere(consumer: str, way_ms: int) -> None:
    world = ShardedWorld()
    answers = world.submit(Receive(), 20_000, consumer)
    world.run(2_500)
    world.submit(Send([Content("x")]), manager="m3")
    assert world.wait(answers.copy) <= way_ms + QUORUM_MS + LOCAL_MS
    assert bodies(answers[0]) == ["x"]


def test_a_consumer_that_polled_before_there_were_shards_gets_their_messages() -> None:
    world = ShardedWorld(1)
    answers = world.submit(Receive(), 20_000, "m1")
    world.change(Shards="3")
    world.reach("open", "open", "open")
    world.give("m3", "x")
    world.wait(answers.copy, within_ms=500)
    assert bodies(answers[0]) == ["x"]


@pytest.mark.parametrize(("older_ms", "first"), [(SHARD_LEAD_MAX_MS // 2, "near"), (2 * SHARD_LEAD_MAX_MS, "far")])
def test_the_near_shard_leads_only_by_a_bound(older_ms: int, first: str) -> None:
    world = ShardedWorld()
    world.give("m3", "far")
    world.run(older_ms)
    world.give("m1", "near")
    assert world.take("m1") == [first]


@pytest.mark.parametrize(("priority", "consumer", "first"), [(4, "m3", "task"), (2, "m1", "plain")])
def test_priorities_hold_across_shards(priority: int, consumer: str, first: str) -> None:
    world = ShardedWorld()
    world.give("m3", "plain")
    world.ask(Submit([Content("task", task=TaskOptions(priority))]), manager="m1")
    assert world.take(consumer) == [first]


def test_a_message_that_keeps_coming_back_starves_no_shard() -> None:
    world = ShardedWorld()
    world.give("m1", "poison")
    world.run(5_000)
    world.give("m3", "x")
    assert ["x"] in [world.take("m1", 10, 0) for _ in range(3) if not world.run(300)]


def test_a_noisy_tenant_starves_no_shard() -> None:
    world = ShardedWorld()
    world.ask(Send([Content("noisy", group_id="tenant")] * 10))
    world.take("m1")
    world.run(3_000)
    world.give("m3", "quiet")
    assert ["quiet"] in [world.take("m1") for _ in range(3) if not world.run(300)]


def test_a_silent_shard_delays_one_empty_answer_and_no_message() -> None:
    world = ShardedWorld()
    silent = world.stored.shard(2)
    world.loses = lambda source, target, message: getattr(message, "shard", "") == silent
    assert SHARD_SILENT_MS <= world.wait(world.submit(Receive()).copy) <= SHARD_SILENT_MS + 200
    assert world.wait(world.submit(Receive()).copy) <= 200
    world.give("m2", "x")
    assert world.take("m1") == ["x"]


def test_a_manager_that_reaches_no_shard_never_says_empty() -> None:
    world = ShardedWorld()
    assert world.take("m1") == []
    world.deaf = {"m1"}
    assert world.ask(Receive(), within_ms=12_000)[0] is Verdict.EXPIRED


def test_idle_consumers_cost_the_owners_nothing_and_one_message_wakes_one() -> None:
    world = ShardedWorld()
    polls = [world.submit(Receive(), 4_000) for _ in range(500)]
    world.sent.clear()
    world.run(2_000)
    world.give("m3", "x")
    world.run(1_000)
    forwarded = [type(message.command) for _, _, message in world.sent if isinstance(message, Forward)]
    assert (forwarded.count(Receive), sum(map(len, polls))) == (1, 1)
    assert forwarded.count(Watch) < 12
    world.run(SHARDS_WATCHED_MS + 2_000)
    assert all(polls)
    assert not world.managers["m1"].core._dispatchers.by_queue


def test_no_consumer_is_sent_to_an_owner_that_is_known_to_be_out_of_reach(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without etcd, nobody takes its shard over. Its messages are the oldest, and would draw all consumers."""
    monkeypatch.setattr("distribution_manager.core.failover.succession.CLAIM_REPLICAS_MIN", 4)  # takeovers need etcd
    world = ShardedWorld()
    world.give("m3", "old", "old")
    world.run(2 * SHARD_LEAD_MAX_MS)
    world.give("m2", "x")
    assert world.take("m2") == ["old"]
    world.run(300)
    world.loses = lambda source, target, message: "etcd" in (source, target)
    world.crash("m3")
    world.run(300)
    assert world.take("m2") == ["x"]


def test_a_shard_that_is_reached_only_through_another_manager_keeps_its_turn() -> None:
    world = ShardedWorld()
    world.give("m3", "old", "old")
    world.run(2 * SHARD_LEAD_MAX_MS)
    world.give("m2", "x")
    assert world.take("m2") == ["old"]
    world.unlink("m2", "m3")
    world.run(1_000)
    assert "m3" not in world.managers["m2"].core.env.links.managers
    assert world.take("m2") == ["old"]
