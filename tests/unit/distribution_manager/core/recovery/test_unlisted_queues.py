"""Queues that a restored etcd lacks are found on the nodes, and come back with their messages when they are chosen."""

from __future__ import annotations

import msgspec
import pytest

from distribution_manager.core.etcd.records import (
    Tombstone,
    encode_record,
    meta_key,
    queue_key,
    shard_record_key,
    tombstone_key,
)
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from distribution_manager.core.events import QueuesUnlisted
from distribution_manager.core.limits import UNLISTED_LOOK_MS
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.recovery.logged_queues import FoundQueue, found_queues
from shadow_nodes.core.replica_answers import inspect
from shadow_nodes.core.replica_checkpoints import make_checkpoint
from shadowq.protocol.commands import Batch, Configure, Content, Receive, Restore, Seal, Send, decode_entry
from shadowq.protocol.node_messages import Inspected, ListShards
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.faulty_etcd import Backup
from tests.simulation.cluster.stopped_world import StoppedWorld, old_log
from tests.simulation.cluster.virtual_cluster import World

KEYS = (queue_key("q"), meta_key(QUEUE_ID), shard_record_key(SHARD))
FOUND_MS = UNLISTED_LOOK_MS + 1_000


def older_backup(world: World) -> Backup:
    """etcd as it was before the queue was made."""
    backup = world.etcd.backup()
    for key in KEYS:
        del backup.items[key]
    return backup


def send(world: World, *bodies: str, manager: str = "m1") -> None:
    for body in bodies:
        assert world.ask(Send([Content(body)]), manager=manager, within_ms=9_000)[0] is Verdict.DONE


def received(world: World, manager: str = "m1") -> list[str]:
    _, result, _ = world.ask(Receive(10), manager=manager, within_ms=9_000)
    assert isinstance(result, Batch)
    return sorted(message.content.body for message in result.messages)


def found(world: World) -> list[FoundQueue]:
    """What the nodes that are up answer."""
    answers = {}
    for name, node in world.nodes.items():
        if node.alive:
            held = [inspect(replica, False, queue=True) for replica in node.core.replicas.values()]
            answers[name] = Inspected(0, node.incarnation, held)
    return found_queues(answers)


def logged_records(world: World) -> list[int]:
    """The versions of the queue's record in the log."""
    entries = [decode_entry(item.data) for item in world.nodes["a"].core.log_for(SHARD, 0) or []]
    commands = [operation.command for entry in entries for operation in entry.operations]
    return [one.queue.version for one in commands if isinstance(one, Configure) and one.queue.version]


def test_a_queue_that_a_restored_etcd_lacks_comes_back_with_its_messages() -> None:
    world = World(managers=2, spares="de")
    send(world, "1")
    queue = msgspec.structs.replace(
        world.queue, attributes={"DelaySeconds": "0"}, tags={"team": "x"}, shadow_factor=4, version=2
    )
    world.put(meta_key(QUEUE_ID), encode_record(queue))
    world.run(5_000)
    assert world.members == "abcde"
    send(world, "2")
    world.run(1_000)
    before = world.record
    world.etcd.restore(older_backup(world))
    world.run(FOUND_MS)
    for manager in world.managers.values():
        assert manager.core.cleanup.unlisted.shards == [SHARD]
        assert [event for event in manager.events if isinstance(event, QueuesUnlisted)] == [QueuesUnlisted(1)]
    (offer,) = found(world)
    shard = offer.shards[SHARD]
    assert (offer.metadata, shard.messages, shard.holders, shard.empty) == (queue, 2, 5, 0)
    assert world.etcd.transact(offer.put_back()).succeeded
    assert world.record.epoch > before.epoch
    assert (world.record.replicas, world.record.version) == (before.replicas, before.version)
    assert received(world, "m2") == ["1", "2"]
    assert not world.etcd.transact(offer.put_back()).succeeded
    world.run(1_000)
    assert world.managers["m1"].core.cleanup.unlisted.count == 0


def test_a_queue_comes_back_under_another_name_if_its_own_is_taken() -> None:
    world = World()
    send(world, "1")
    world.run(1_000)
    world.etcd.restore(older_backup(world))
    world.put(queue_key("q"), b"%016x" % 8)
    (offer,) = found(world)
    outcome = world.etcd.transact(offer.put_back())
    assert not outcome.succeeded
    assert list(outcome.found) == [queue_key("q")]
    assert world.etcd.transact(offer.renamed("r").put_back()).succeeded
    assert received(world) == ["1"]
    assert found(world)[0].metadata.name == "r", "the log knows the new name"


def test_keys_that_somebody_removed_by_hand_are_noticed() -> None:
    world = World()
    send(world, "1")
    world.run(10_000)
    world.etcd.transact(Transaction([], [*map(Remove, KEYS)]))
    world.run(FOUND_MS)
    assert world.managers["m1"].core.cleanup.unlisted.count == 1


def test_the_log_has_each_version_of_the_record_once() -> None:
    world = World(managers=2)
    send(world, "1")
    world.crash("m1")
    send(world, "2", manager="m2")
    world.put(meta_key(QUEUE_ID), encode_record(msgspec.structs.replace(world.queue, version=2)))
    send(world, "3", manager="m2")
    world.run(1_000)
    assert logged_records(world) == [1, 2]


def test_a_replica_keeps_the_record_through_a_restart() -> None:
    world = World()
    send(world, "1")
    world.run(1_000)
    make_checkpoint(world.nodes["a"].core.replicas[SHARD], trim_log=True)
    world.nodes["a"].wake()
    world.run(100)
    world.crash("a")
    world.start("a")
    assert world.nodes["a"].core.replicas[SHARD].machine.queue.version == 1


@pytest.mark.parametrize("is_restored", [False, True])
def test_the_disks_have_the_record_once_the_first_send_is_acknowledged(is_restored: bool) -> None:
    world = World(managers=2)
    if is_restored:
        world.ask(Restore(SHARD, "cut"))
        world.run(2_000)
        world.managers["m2"].take(SHARD)
    send(world, "1", manager="m2")
    for node in "abc":
        world.crash(node)
        world.start(node)
    assert len(found(world)) == 1


def test_a_shard_of_version_1_gets_the_record_when_it_is_raised() -> None:
    world = StoppedWorld(1, old_log(1, "1"))
    world.run(2_000)
    world.ask(None, within_ms=9_000)
    world.run(1_000)
    records = [node.core.replicas[SHARD].machine.queue.version for node in world.nodes.values()]
    assert records == [1, 1, 1]


def test_queues_that_etcd_knows_are_not_offered() -> None:
    """Neither are deleted ones, nor those whose record cannot be read. Nodes are rarely asked."""
    world = World()
    send(world, "1")
    for key, value in ((meta_key(QUEUE_ID), b"{"), (tombstone_key(QUEUE_ID), b"{")):
        world.put(key, value)
        world.managers["m1"].core.cleanup._next_ms.clear()
        world.run(FOUND_MS)
        assert world.managers["m1"].core.cleanup.unlisted.shards == []
    world.sent.clear()
    world.run(60_000)
    assert not any(isinstance(message, ListShards) for _, _, message in world.sent)


def delete(world: World) -> None:
    """As DeleteQueue does."""
    world.ask(Seal())
    tombstone = Tombstone(name="q", deleted_ms=1, replicas=("a", "b", "c"))
    changes = [*map(Remove, KEYS), Put(tombstone_key(QUEUE_ID), encode_record(tombstone))]
    world.etcd.transact(Transaction([], changes))


def test_a_deleted_queue_that_a_restored_etcd_has_again_is_empty_and_works() -> None:
    world = World()
    send(world, "1")
    backup = world.etcd.backup()
    delete(world)
    world.run(1_000)
    assert not any(SHARD in node.core.replicas for node in world.nodes.values())
    world.etcd.restore(backup)
    world.run(1_000)
    assert received(world) == []
    send(world, "2")
    assert received(world) == ["2"]


@pytest.mark.parametrize("away", ["a", "c"])
def test_a_deleted_queue_that_one_node_still_holds(away: str) -> None:
    """The node was away when the queue was deleted, and etcd has forgotten both. The offer says how little is left."""
    world = World()
    send(world, "1")
    world.run(1_000)
    backup = older_backup(world)
    world.crash(away)
    delete(world)
    world.run(1_000)
    world.etcd.restore(backup)
    world.start(away)
    world.run(FOUND_MS)
    (offer,) = found(world)
    assert (offer.shards[SHARD].holders, offer.shards[SHARD].empty) == (1, 2)
    assert world.etcd.transact(offer.put_back()).succeeded
    assert received(world) == ["1"], "whoever chooses it gets all that is left"
    world.run(5_000)
    assert world.members == "abc"
    assert not any(node.core.replicas[SHARD].quarantined for node in world.nodes.values())
