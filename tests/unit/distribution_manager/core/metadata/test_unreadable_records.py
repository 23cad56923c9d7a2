"""Unreadable values in etcd while managers run: they stop only the queue or shard that they belong to."""

from __future__ import annotations

import msgspec
import pytest

from distribution_manager.core.etcd.records import (
    Drain,
    QueueMetadata,
    encode_record,
    meta_key,
    queue_key,
    region_drain_key,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Change, Transaction
from distribution_manager.core.failover import succession
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.moves.drain_progress import drain_progress
from shadowq.protocol.commands import Batch, Content, Receive, Send
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])
KEY = shard_record_key(SHARD)
UNREADABLE = b'{"epoch": 1, "replicas": [{"node": "a"}]}'
DONE = (Verdict.DONE, None, None)


def value_of(world: World, key: str = KEY) -> bytes:
    return world.etcd.transact(Transaction([], [], [key])).found[key].value


def bodies(world: World, manager: str) -> int:
    _, batch, _ = world.ask(Receive(10), manager=manager, within_ms=9_000)
    assert isinstance(batch, Batch)
    return len(batch.messages)


def test_a_living_owner_keeps_serving_although_its_record_is_unreadable() -> None:
    world = World(managers=2)
    world.ask(SEND)
    world.put(KEY, UNREADABLE)
    assert world.ask(SEND) == DONE
    assert world.ask(SEND, manager="m2") == DONE
    world.run(30_000)
    assert world.ask(SEND, manager="m2") == DONE
    assert value_of(world) == UNREADABLE


def test_a_takeover_waits_until_the_record_is_readable_again() -> None:
    world = World(managers=2)
    world.ask(SEND)
    world.run(50)
    readable = value_of(world)
    world.put(KEY, UNREADABLE)
    world.crash("m1")
    assert world.ask(SEND, manager="m2", within_ms=15_000)[0] is Verdict.EXPIRED, "requests do not wait for ever"
    assert value_of(world) == UNREADABLE
    waiting = world.submit(SEND, manager="m2")
    world.run(1_000)
    world.put(KEY, readable)
    world.run(3_000)
    assert waiting == [DONE]
    assert bodies(world, "m2") == 2


@pytest.mark.parametrize("watching", [True, False], ids=["sees it by its watch", "sees it by its transaction"])
def test_an_owner_does_not_overwrite_an_unreadable_record(watching: bool) -> None:
    """The owner neither restores its record nor changes it. It does not wait for a quorum of the planned set either."""
    world = World(managers=1, spares="d", heal_after_ms=1_000)
    world.ask(SEND)
    world.run(50)
    manager, readable = world.managers["m1"], value_of(world)
    manager.etcd.watch.interrupted = not watching
    world.put(KEY, UNREADABLE)
    world.crash("c")
    world.run(10_000)
    assert value_of(world) == UNREADABLE
    assert world.ask(SEND) == DONE
    transactions = world.transactions(manager.name)
    world.run(10_000)
    assert world.transactions(manager.name) - transactions < 5, "it does not retry all the time"
    manager.etcd.watch.interrupted = False
    world.put(KEY, readable)
    world.run(10_000)
    assert world.members == "abd", "the delayed repair is done now"
    assert world.ask(SEND) == DONE


def test_an_owner_goes_on_if_a_readable_value_came_in_the_same_turn() -> None:
    world = World(managers=1)
    world.ask(SEND)
    manager, readable = world.managers["m1"], value_of(world)
    manager.step(manager.directory.changes, [Change(KEY, readable, 1_000), Change(KEY, UNREADABLE, 1_001)])
    world.run(100)
    assert KEY in manager.directory.unreadable
    assert world.ask(SEND) == DONE


def test_a_takeover_that_finds_an_unreadable_record_ends_and_requests_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(succession, "CLAIM_REPLICAS_MIN", 4)  # Every takeover needs etcd.
    world = World(managers=2)
    world.ask(SEND)
    world.run(50)
    readable, successor = value_of(world), world.managers["m2"]
    successor.etcd.watch.interrupted = True
    world.put(KEY, UNREADABLE)
    world.crash("m1")
    answers = world.submit(SEND, manager="m2")
    world.run(2_000)
    assert successor.core.ownership.takeovers == 1, "it began with the last readable record"
    assert SHARD not in successor.owners
    assert value_of(world) == UNREADABLE
    successor.etcd.watch.interrupted = False
    world.put(KEY, readable)
    world.run(3_000)
    assert answers == [DONE]


def test_a_shard_with_unreadable_metadata_is_not_taken_over() -> None:
    world = World(managers=2)
    world.ask(SEND)
    readable = value_of(world, meta_key(QUEUE_ID))
    world.put(meta_key(QUEUE_ID), b"{")
    successor = world.managers["m2"]
    successor.take(SHARD)
    world.run(1_000)
    assert SHARD not in successor.owners
    world.put(meta_key(QUEUE_ID), readable)
    successor.take(SHARD)
    world.run(1_000)
    assert world.ask(SEND, manager="m2") == DONE


@pytest.mark.parametrize("kind", ["queues", "meta"])
def test_dead_letters_wait_while_their_target_queue_is_unreadable(kind: str) -> None:
    """The dead-letter queue exists. If the messages returned to their source, clients would receive them for ever."""
    world = World()
    policy = '{"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:dead", "maxReceiveCount": 1}'
    source = msgspec.structs.replace(world.queue, attributes={"RedrivePolicy": policy}, version=2)
    dead = QueueMetadata(queue_id=f"{8:016x}", name="dead")
    keys = {"queues": queue_key("dead"), "meta": meta_key(dead.queue_id)}
    world.put(keys["queues"], dead.queue_id.encode())
    world.put(keys["meta"], encode_record(dead))
    world.put(meta_key(QUEUE_ID), encode_record(source))
    world.put(keys[kind], b"{")
    world.ask(SEND)
    world.ask(Receive(10, visibility_timeout_ms=100))
    world.run(200)
    assert bodies(world, "m1") == 0
    world.run(10_000)
    summary = world.ask(None)[2]
    assert summary is not None
    assert (summary.held, summary.outbox) == (0, 1)


def test_no_region_is_safe_to_stop_while_a_record_is_unreadable() -> None:
    world = World()
    world.ask(SEND)
    directory, key = world.managers["m1"].directory, region_drain_key("b")
    world.put(key, encode_record(Drain(since_ms=1)))
    replicas = {node: {SHARD: ""} for node in "abc"}
    assert drain_progress(directory, "b", key, replicas, []).safe
    world.put(KEY, UNREADABLE)
    found = drain_progress(directory, "b", key, replicas, [])
    assert not found.drained
    assert not found.safe
    assert found.without_quorum == ("q",)


def test_an_unreadable_move_slot_does_not_block_the_others() -> None:
    world = World()
    world.put("promotions/0", b"{")
    move_slots = world.managers["m1"].core.planner.primary_moves._slots
    world.managers["m1"].step(lambda: move_slots.ask(SHARD))
    world.run(10)
    assert move_slots.holds(SHARD)
