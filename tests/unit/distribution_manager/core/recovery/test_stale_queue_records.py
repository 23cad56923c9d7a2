"""A restored etcd has older attributes than a queue's log: they are not used, and the newer ones come back."""

from __future__ import annotations

import msgspec
import pytest

from distribution_manager.core.etcd.records import QueueMetadata, encode_record, meta_key
from distribution_manager.core.events import QueueRecordRestored
from distribution_manager.core.queue_config.queue_attributes import configure_commands, decode_queue
from shadowq.protocol.commands import Content, Send
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import World

KEY = meta_key(QUEUE_ID)
MINUTE_MS = 60_000


def set_retention(world: World, seconds: int, version: int, modified_ms: int) -> None:
    attributes = {"MessageRetentionPeriod": str(seconds)}
    queue = msgspec.structs.replace(world.queue, attributes=attributes, version=version, modified_ms=modified_ms)
    world.put(KEY, encode_record(queue))


def stored(world: World) -> QueueMetadata:
    return decode_queue(KEY, world.etcd._items[KEY].value)


def messages(world: World) -> int:
    return world.nodes["a"].core.replicas[SHARD].machine.messages()


@pytest.mark.slow
@pytest.mark.parametrize("managers_restart", [False, True])
def test_a_restored_etcd_does_not_make_messages_expire(managers_restart: bool) -> None:
    """P9: the retention period was a minute when the backup was made, and is an hour since."""
    world = World(managers=2)
    set_retention(world, 60, 2, 1_000)
    world.ask(Send([Content("before")]))
    world.run(1_000)
    backup = world.etcd.backup()
    set_retention(world, 3_600, 3, 2_000)
    world.ask(Send([Content("x")]))
    world.run(2 * MINUTE_MS)
    assert messages(world) == 2
    for name in world.managers if managers_restart else ():
        world.crash(name)
    world.etcd.restore(backup)
    for name in world.managers if managers_restart else ():
        world.start(name)
    world.ask(Send([Content("after")]), within_ms=9_000)
    world.run(5_000)
    assert messages(world) == 3
    assert (stored(world).attributes, stored(world).version) == ({"MessageRetentionPeriod": "3600"}, 4)
    events = [event for manager in world.managers.values() for event in manager.events]
    assert events.count(QueueRecordRestored(QUEUE_ID)) == 1


def test_a_pause_that_the_owner_has_never_heard_of_comes_back_into_a_restored_etcd() -> None:
    world = World(managers=2)
    world.ask(Send([Content("x")]))
    world.run(1_000)
    backup = world.etcd.backup()
    paused = msgspec.structs.replace(world.queue, attributes={"Paused": "true"}, version=world.queue.version + 1)
    world.ask(configure_commands(paused)[SHARD])
    world.etcd.restore(backup)
    world.run(20_000)
    assert stored(world).attributes == paused.attributes


def test_neither_a_wrong_clock_nor_a_longer_retention_makes_a_former_record_count() -> None:
    """P9: a clock was ahead when the former record was written. Later somebody made the retention period shorter."""
    world = World()
    set_retention(world, 60, 5, 1_000)
    world.ask(Send([Content("x")]))
    world.run(1_000)
    set_retention(world, 7_200, 3, 2_000)
    world.run(5_000)
    assert (stored(world).attributes, stored(world).version) == ({"MessageRetentionPeriod": "60"}, 6)
    assert world.nodes["a"].core.replicas[SHARD].machine.settings.retention_ms == MINUTE_MS


def test_the_record_of_a_queue_without_an_owner_comes_back_without_a_request() -> None:
    """The restored etcd names an owner that lives, but has handed the queue over since. The next owner was stopped."""
    world = World(managers=2)
    world.ask(Send([Content("x")]))
    world.run(1_000)
    backup = world.etcd.backup()
    world.managers["m2"].take(SHARD)
    world.run(1_000)
    set_retention(world, 3_600, 2, 1_000)
    world.run(1_000)
    world.crash("m2")
    world.etcd.restore(backup)
    assert stored(world).version == 1
    world.run(10_000)
    assert (stored(world).attributes, stored(world).version) == ({"MessageRetentionPeriod": "3600"}, 3)
