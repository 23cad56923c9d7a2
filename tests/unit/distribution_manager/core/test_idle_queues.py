"""Queues heal without any request, whether or not they were ever used, and cost nothing while they are whole."""

from __future__ import annotations

import pytest

from distribution_manager.core.etcd.records import Drain, encode_record, node_drain_key
from distribution_manager.core.limits import ADOPTIONS_MAX
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS
from tests.simulation.cluster.crowded_world import CrowdedWorld


def has_all_votes(world: CrowdedWorld, shard: ShardKey) -> bool:
    return all(one.incarnation == world.nodes[one.node].incarnation for one in world.record_of(shard).replicas)


@pytest.mark.parametrize("used", [False, True], ids=["unused", "idle"])
@pytest.mark.parametrize("owner", ["runs", "restarts", "dies"])
def test_a_rebuilt_node_gets_its_vote_and_another_node_may_then_fail(used: bool, owner: str) -> None:
    world = CrowdedWorld()
    shard = world.add_queue(used=used)
    world.run(1_000)
    if owner != "runs":
        world.crash("m1")
    if owner == "restarts":
        world.start("m1")
    world.replace_store("b")
    world.wait(lambda: has_all_votes(world, shard))
    world.run(1_000)
    world.crash("c")
    world.send_to(shard, 1)
    world.wait(lambda: world.sent_to[shard] == 1 + used)


@pytest.mark.parametrize("used", [False, True], ids=["unused", "idle"])
def test_a_queue_with_two_replicas_heals_although_no_takeover_would_find_a_quorum(used: bool) -> None:
    world = CrowdedWorld()
    shard = world.add_queue("a b", used=used)
    world.run(1_000)
    world.replace_store("b")
    world.wait(lambda: has_all_votes(world, shard))
    world.send_to(shard, 1)
    world.wait(lambda: world.sent_to[shard] == 1 + used)


@pytest.mark.parametrize("is_lost", [False, True], ids=["evacuated", "lost"])
def test_a_replica_of_an_unused_queue_is_replaced(is_lost: bool) -> None:
    world = CrowdedWorld(after_ms=0, heal_after_ms=1_000)
    shard = world.add_queue(used=False)
    world.add_node("b2", "b")
    if is_lost:
        world.crash("b")
    else:
        world.put(node_drain_key("b"), encode_record(Drain(evacuate=True)))
    world.wait(lambda: world.nodes_of(shard) == "a b2 c")


def test_a_manager_takes_a_shard_again_if_a_restored_etcd_names_it_and_the_later_owner_is_gone() -> None:
    world = CrowdedWorld()
    shard = world.add_queue()
    world.run(1_000)
    backup = world.etcd.backup()
    world.managers["m2"].take(shard)
    world.wait(lambda: shard not in world.managers["m1"].owners)
    world.crash("m2")
    world.etcd.restore(backup)
    world.replace_store("b")
    world.wait(lambda: has_all_votes(world, shard))


def test_a_manager_takes_its_shard_again_if_a_rival_has_given_up_its_claim() -> None:
    world = CrowdedWorld()
    shard = world.add_queue()
    world.run(1_000)
    first, rival = world.managers["m1"].core, world.managers["m2"].core.env.me
    first.ownership.owners[shard].lose()
    world.managers["m1"].step(lambda: None)
    first.directory.hint(shard, world.record_of(shard).epoch + 1, rival)
    world.replace_store("b")
    world.wait(lambda: has_all_votes(world, shard))


def test_a_new_queue_is_opened_although_its_first_owner_has_lost_etcd() -> None:
    world = CrowdedWorld()
    first = world.managers["m1"]
    first.etcd.watch.interrupted, first.directory.age_ms = True, 1
    world.loses = lambda source, target, _: (source, target) == ("m1", "etcd")
    shard = world.add_queue(used=False)
    world.etcd.expire(first.etcd.lease)
    world.replace_store("b")
    world.wait(lambda: has_all_votes(world, shard))


def test_unused_queues_are_opened_a_few_at_a_time_and_then_cost_no_alarm_or_message() -> None:
    world = CrowdedWorld()
    world.managers["m1"].pause()
    shards = {world.add_queue(used=False) for _ in range(3 * ADOPTIONS_MAX)}
    world.managers["m1"].resume()
    core = world.managers["m1"].core
    world.wait(lambda: core.ownership.owners, step_ms=HEARTBEAT_INTERVAL_MS // 2)
    assert len(core.ownership.owners) == ADOPTIONS_MAX
    world.wait(lambda: len(core.ownership.leaders()) == len(shards))
    world.run(5_000)
    world.sent.clear()
    core.ownership.active.clear()
    world.run(20_000)
    assert not core.ownership.active
    assert not [message for _, _, message in world.sent if getattr(message, "shard", None) in shards]
