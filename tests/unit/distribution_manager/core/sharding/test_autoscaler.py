"""Shards come and go."""

from __future__ import annotations

import pytest

from distribution_manager.core.etcd.records import QueueMetadata, node_key
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.moves.promotion_config import PromotionConfig
from distribution_manager.core.placement.placement import NotEnoughRegionsError
from distribution_manager.core.sharding.scaling_policy import Demand, choose_open
from shadowq.protocol.commands import Content, Receive, Refusal, Refused, Send
from tests.simulation.cluster.sharded_world import ShardedWorld, bodies


@pytest.mark.slow
def test_a_closed_shard_is_drained_by_consumers_and_opened_again_when_needed() -> None:
    world = ShardedWorld(MessageRetentionPeriod="20")
    world.give("m3", "old")
    world.change(Shards="1")
    world.reach("open", "idle", "closed")
    world.give("m3", "new")
    assert world.held() == [1, 0, 1]
    assert world.take("m2") == ["old"]
    world.run(3_000)
    assert world.states[2] == "closed", "its message is in flight"
    world.reach("open", "idle", "idle")
    world.change(Shards="3")
    world.reach("open", "open", "open")


def test_an_empty_shard_is_read_until_its_owner_has_heard_that_it_is_closed() -> None:
    world = ShardedWorld()
    world.delays["watch", "m3"] = 8_000
    world.change(Shards="2")
    world.run(3_000)
    world.give("m3", "x")
    assert (world.states[2], world.held()[2], world.take("m1")) == ("closed", 1, ["x"])


def test_no_shard_is_placed_on_nodes_that_are_away() -> None:
    """They may have lost their stores, and then it would have no quorum for good."""
    world = ShardedWorld(1)
    placer = world.managers["m1"].core.shard_placer
    world.crash("b")
    world.run(100)
    assert choose_open(world.stored, [placer.place_in("a", world.stored, [])], 2, placer, {}) == [0, 1]
    world.crash("c")
    world.run(100)
    with pytest.raises(NotEnoughRegionsError):
        choose_open(world.stored, [placer.place_in("a", world.stored, [])], 3, placer, {})


@pytest.mark.slow
def test_a_queue_grows_past_an_idle_shard_that_has_lost_most_of_its_stores() -> None:
    world = ShardedWorld(1)
    world.add_node("d", "d")
    world.run(1_000)
    world.change(Shards="2")
    world.reach("open", "open")
    assert {replica.node for replica in world.stored.layout[1].replicas} == {*"abd"}
    world.change(Shards="1")
    world.reach("open", "idle")
    world.crash("m2")  # a living owner would fill the new stores
    for name in "ad":
        world.replace_store(name)
    world.start("m2")
    world.run(3_000)
    world.change(Shards="2")
    world.reach("open", "idle", "open")
    assert [place.region for place in world.stored.layout] == [*"abb"]
    world.give("m2", "x")
    assert world.take("m1") == ["x"]
    world.run(10_000)
    assert world.states == ("open", "idle", "open")


def test_no_shard_is_added_for_one_that_is_merely_silent() -> None:
    world = ShardedWorld(2)
    world.change(Shards="1")
    world.reach("open", "idle")
    silent = world.stored.shard(1)
    world.loses = lambda source, target, message: target == "m2" and source == "m1" and silent in repr(message)
    world.change(Shards="2")
    world.run(10_000)
    assert world.states == ("open", "idle")
    world.loses = lambda source, target, message: False
    world.reach("open", "open")


def test_shards_that_a_restored_etcd_lacks_come_back_with_their_messages() -> None:
    world = ShardedWorld(1)
    backup = world.etcd.backup()
    world.change(Shards="3")
    world.reach("open", "open", "open")
    world.give("m3", "x")
    world.etcd.restore(backup)
    assert world.states == ("open",)
    world.reach("open", "open", "open")
    assert bodies(world.ask(Receive(), 5_000, within_ms=6_000)) == ["x"]


def test_a_shard_returns_to_its_region_after_an_outage() -> None:
    world = ShardedWorld()
    world.give("m3", "x")
    for name in ("m3", "c"):
        world.crash(name)
    assert world.take("m1") == ["x"]
    world.run(3_000)
    for name in ("c", "m3"):
        world.start(name)
    shard = world.stored.shard(2)
    world.wait(lambda: world.managers["m3"].core.ownership.leader(shard), step_ms=250)


def test_a_region_that_was_away_when_shards_were_added_gets_one_later() -> None:
    world = ShardedWorld(1)
    world.crash("c")
    world.change(Shards="3")
    world.reach("open", "open", "open")
    world.start("c")
    world.reach("open", "open", "idle", "open")
    assert [place.region for place in world.stored.layout] == [*"abac"]


def test_a_region_gets_the_place_of_one_that_has_left_for_good() -> None:
    world = ShardedWorld(2)
    assert [place.region for place in world.stored.layout] == [*"ab"]
    world.add_node("d", "d")
    for name in ("m2", "b"):
        world.crash(name)
    world.etcd.transact(Transaction([], [Remove(node_key("b"))]))
    world.wait(lambda: [place.region for place in world.stored.layout if place.state == "open"] == [*"ac"], step_ms=250)


def test_the_first_owner_of_a_new_shard_has_not_restarted() -> None:
    world = ShardedWorld(2)
    owner = world.managers["m2"].core.ownership.owners[world.stored.shard(1)]
    assert owner.cause == "created"


def test_shards_follow_the_load_to_its_region_and_go_with_it() -> None:
    world = ShardedWorld(1, MaxShards="2", ShardMessageRate="20", MessageRetentionPeriod="5")
    world.wait(lambda: world.give("m3", *"0123456789") or world.states == ("open", "open"), step_ms=200)
    assert world.stored.layout[1].region == "c"
    world.wait(lambda: world.states == ("open", "idle"), within_ms=120_000, step_ms=500)


@pytest.mark.parametrize("size", ["MaxMessagesPerShard", "MaxBytesPerShard"])
def test_a_queue_grows_at_four_fifths_of_its_size_and_refuses_only_when_all_shards_are_full(size: str) -> None:
    world = ShardedWorld(1, MaxShards="2", **{size: "10"})
    world.give("m1", *"1234567")
    world.run(5_000)
    assert world.states == ("open",)
    world.give("m1", "8")
    world.reach("open", "open")
    for _ in range(12):
        world.give("m1", "x")
    assert world.ask(Send([Content("x")]))[1] == Refused(Refusal.FULL)
    assert world.held() == [10, 10]


def shards_for(rates: list[int], managers: int = 8) -> list[int]:
    """After each minute. A shard is busy with 100 messages a second."""
    queue = QueueMetadata(queue_id="0", name="q", attributes={"ShardMessageRate": "100"})
    demand = Demand(1, PromotionConfig(), 0)
    return [
        demand.observe(queue, rate, [], managers, 60_000 * minute) or demand.shards for minute, rate in enumerate(rates)
    ]


def test_a_forecast_adds_a_shard_before_the_load_does() -> None:
    assert shards_for([75] * 60)[-1] == 1
    assert shards_for(list(range(0, 76, 2)))[-1] == 2


def test_a_swinging_load_changes_the_shards_once_and_no_load_asks_for_more_than_the_managers() -> None:
    assert set(shards_for([85, 60] * 40)) == {2}
    assert shards_for([10_000], managers=3) == [3]
