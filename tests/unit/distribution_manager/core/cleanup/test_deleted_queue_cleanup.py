"""etcd forgets a deleted queue once no node holds anything of it."""

from __future__ import annotations

import pytest

from distribution_manager.core.cleanup import deleted_queue_cleanup
from distribution_manager.core.etcd.records import Tombstone, encode_record, meta_key, shard_record_key, tombstone_key
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from distribution_manager.core.limits import SHARD_LISTS_INTERVAL_MS, TOMBSTONE_KEPT_MS, TOMBSTONE_KEPT_MS_MIN
from distribution_manager.core.manager_messages import Verdict
from shadowq.protocol.commands import Batch, Content, Delete, Receive, Send
from shadowq.protocol.node_messages import Fence, Shards, Token
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.sharded_world import ShardedWorld
from tests.simulation.cluster.virtual_cluster import World

OTHER_ID = f"{8:016x}"


def delete(world: World, queue_id: str, age_ms: int) -> None:
    deleted_ms = world.managers["m1"].now().clock_ms - age_ms
    tombstone = Tombstone(name="q", deleted_ms=deleted_ms, replicas=("a", "b", "c"))
    records = Remove(meta_key(queue_id)), Remove(shard_record_key(f"{queue_id}/0"))
    world.etcd.transact(Transaction([], [*records, Put(tombstone_key(queue_id), encode_record(tombstone))]))


def test_etcd_does_not_grow_with_each_deletion() -> None:
    world = World(managers=2)
    world.ask(Send([Content("x")]))
    delete(world, OTHER_ID, TOMBSTONE_KEPT_MS)
    world.run(3_000)
    assert tombstone_key(OTHER_ID) not in world.etcd._items


@pytest.mark.slow
def test_it_is_remembered_while_a_node_may_still_hold_it() -> None:
    world = World(managers=2)
    world.ask(Send([Content("x")]))
    world.run(1_000)
    world.crash("c")
    delete(world, QUEUE_ID, TOMBSTONE_KEPT_MS)
    world.run(SHARD_LISTS_INTERVAL_MS + 1_000)
    assert tombstone_key(QUEUE_ID) in world.etcd._items
    world.start("c")
    world.run(3_000)
    assert SHARD not in world.nodes["c"].core.replicas
    assert tombstone_key(QUEUE_ID) not in world.etcd._items


def test_it_is_remembered_for_a_while() -> None:
    world = World(managers=2)
    world.run(1_000)
    delete(world, OTHER_ID, TOMBSTONE_KEPT_MS - 60_000)
    world.run(3_000)
    assert tombstone_key(OTHER_ID) in world.etcd._items


@pytest.mark.slow
def test_etcd_does_not_fill_with_queues_that_live_for_a_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deleted_queue_cleanup, "TOMBSTONES_MAX", 2)
    world = World(managers=2)
    world.run(1_000)
    old = [f"{number:016x}" for number in range(100, 102)]
    for queue_id in old:
        delete(world, queue_id, TOMBSTONE_KEPT_MS_MIN)
    world.run(SHARD_LISTS_INTERVAL_MS)
    assert all(tombstone_key(queue_id) in world.etcd._items for queue_id in old)
    delete(world, OTHER_ID, 0)
    world.run(SHARD_LISTS_INTERVAL_MS)
    assert tombstone_key(OTHER_ID) in world.etcd._items
    assert not all(tombstone_key(queue_id) in world.etcd._items for queue_id in old)


@pytest.mark.slow
def test_an_answer_from_before_the_deletion_does_not_count() -> None:
    """It may have been under way when the node had not heard of the deletion, and might still forget it in a crash."""
    world = World(managers=1)
    world.ask(Send([Content("x")]))
    world.run(1_000)
    delete(world, OTHER_ID, TOMBSTONE_KEPT_MS - 2_000)
    world.run(10)
    core = world.managers["m1"].core
    for node in "abc":
        world.managers["m1"].step(core.nodes.hear, node, [Shards([])])
    world.run(4_000)
    assert tombstone_key(OTHER_ID) in world.etcd._items
    world.run(SHARD_LISTS_INTERVAL_MS)
    assert tombstone_key(OTHER_ID) not in world.etcd._items


@pytest.mark.slow
def test_a_node_that_has_a_deleted_queue_again_erases_it() -> None:
    """Its disk may have been set back to when it was a member, so the tombstone does not name it."""
    world = World(managers=1)
    world.ask(Send([Content("x")]))
    world.run(1_000)
    tombstone = Tombstone(name="q", deleted_ms=world.managers["m1"].now().clock_ms, replicas=("a", "b"))
    world.etcd.transact(Transaction([], [Put(tombstone_key(QUEUE_ID), encode_record(tombstone))]))
    world.run(SHARD_LISTS_INTERVAL_MS + 1_000)
    assert SHARD not in world.nodes["c"].core.replicas


@pytest.mark.slow
def test_a_queue_that_is_back_in_a_restored_etcd_is_not_erased() -> None:
    """P9: clients use it again, while a manager that has not read the restored etcd yet still knows its tombstone."""
    world = World(managers=2)
    world.ask(Send([Content("before")]), manager="m2")
    world.run(1_000)
    backup = world.etcd.backup()
    delete(world, QUEUE_ID, 0)
    world.run(1_000)
    assert not any(SHARD in node.core.replicas for node in world.nodes.values())
    world.managers["m1"].etcd.watch.interrupted = True
    world.etcd.restore(backup)
    world.run(1_000)
    assert world.ask(Send([Content("since")]), manager="m2", within_ms=9_000)[0] is Verdict.DONE
    for name in world.nodes:
        world.crash(name)
        world.start(name)
        world.run(3_000)
    world.run(SHARD_LISTS_INTERVAL_MS)
    _, result, _ = world.ask(Receive(10), manager="m2", within_ms=9_000)
    assert isinstance(result, Batch)
    assert [message.content.body for message in result.messages] == ["since"]


def test_a_node_with_the_log_of_a_deleted_queue_does_not_stop_the_queue_that_is_back() -> None:
    """P9: it was away when the queue was deleted, and until clients used it again. Node b is slower to answer."""
    world = World(managers=2, delays={("m1", "b"): 20, ("m2", "b"): 20})
    world.ask(Send([Content("before")]))
    world.run(1_000)
    backup = world.etcd.backup()
    for manager in ("m2", "m1", "m2"):
        world.managers[manager].take(SHARD)
        world.run(1_000)
        for _ in range(10):
            world.ask(Send([Content("before")]), within_ms=9_000)
    _, result, _ = world.ask(Receive(10))
    assert isinstance(result, Batch)
    handles = [(message.key, message.delivery) for message in result.messages]
    world.crash("c")
    delete(world, QUEUE_ID, 0)
    world.run(1_000)
    world.etcd.restore(backup)
    world.run(1_000)
    assert world.ask(Send([Content("since")]), within_ms=9_000)[0] is Verdict.DONE
    world.run(1_000)
    world.start("c")
    world.run(5_000)
    assert world.ask(Receive(10, 100), within_ms=9_000)[0] is Verdict.DONE
    world.run(200)
    world.ask(Delete(handles))
    _, result, _ = world.ask(Receive(10))
    assert isinstance(result, Batch)
    assert [message.content.body for message in result.messages] == ["since"]


def test_shards_that_a_restored_etcd_lacked_at_the_deletion_are_erased_too() -> None:
    world = ShardedWorld(1)
    backup = world.etcd.backup()
    world.change(Shards="2")
    world.reach("open", "open")
    world.etcd.restore(backup)
    delete(world, QUEUE_ID, 0)
    world.crash("c")  # it lists its shards when it is back
    world.start("c")
    world.run(3_000)
    assert not world.nodes["c"].core.replicas


@pytest.mark.slow
def test_an_empty_replica_that_a_late_fence_has_made_is_erased_too() -> None:
    world = World()
    world.ask(Send([Content("x")]))
    delete(world, OTHER_ID, TOMBSTONE_KEPT_MS - 5_000)
    world.run(3_000)
    manager = world.managers["m1"]
    manager.step(manager.core.env.send, "c", Fence(f"{OTHER_ID}/0", Token(1, 1)))
    world.run(10)
    assert len(world.nodes["c"].core.replicas) == 2
    world.run(SHARD_LISTS_INTERVAL_MS)
    assert list(world.nodes["c"].core.replicas) == [SHARD]


def test_a_late_answer_of_etcd_brings_no_removed_key_back() -> None:
    world, key = World(), tombstone_key(OTHER_ID)
    delete(world, OTHER_ID, 0)
    world.run(100)
    late = world.etcd.transact(Transaction([], [], [key]))
    world.etcd.transact(Transaction([], [Remove(key)]))
    world.run(100)
    world.managers["m1"].directory.outcome(late)
    assert not world.managers["m1"].directory.tombstones
