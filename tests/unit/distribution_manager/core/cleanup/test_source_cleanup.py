"""A queue forgets a source of messages, but only when no repeat can come from there."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distribution_manager.core.cleanup import source_cleanup
from distribution_manager.core.etcd.records import (
    ShardRecord,
    Tombstone,
    encode_record,
    meta_key,
    shard_record_key,
    tombstone_key,
)
from shadow_nodes.core import node
from shadowq.protocol.commands import Accept, Content, Forget, OutboxMessage, Tick, Upgrade
from shadowq.protocol.node_messages import Sources
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard

OTHER_ID = f"{8:016x}"
OTHER = f"{OTHER_ID}/0"
OUTBOX = f"{OTHER}@1f"


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    for name, time_ms in {"SOURCES_CHECK_MS": 1_000, "TOMBSTONE_KEPT_MS_MIN": 3_000, "JOB_KEPT_MS": 8_000}.items():
        monkeypatch.setattr(source_cleanup, name, time_ms)
    monkeypatch.setattr(node, "SOURCES_PER_PAGE", 2)
    made = World()
    made.ask(accept(OUTBOX))
    return made


def accept(source: str, number: int = 1) -> Accept:
    return Accept(source, [OutboxMessage(number, (1, number, 0), Content("x"), 0, "q", redriven=True)])


def known_after(world: World, time_ms: int) -> list[str]:
    world.run(time_ms)
    return list(world.nodes["b"].core.replicas[SHARD].machine.sources)


def test_each_kind_of_source_has_its_time(world: World) -> None:
    jobs, kept = ["send/1", f"copy/{OTHER}/2", "replay/3", "repair/4"], ["kafka/t/5", f"{SHARD}@6", "@7"]
    for source in jobs + kept:
        world.ask(accept(source))
    assert known_after(world, 2_500) == [OUTBOX, *jobs, *kept]
    assert known_after(world, 5_000) == jobs + kept
    assert known_after(world, 3_000) == kept


def test_a_deleted_queue_is_known_as_long_as_its_tombstone(world: World) -> None:
    tombstone = Tombstone(name="other", deleted_ms=world.managers["m1"].now().clock_ms)
    world.put(tombstone_key(OTHER_ID), encode_record(tombstone))
    assert known_after(world, 6_000) == [OUTBOX]


def test_a_node_that_is_away_may_hold_the_source(world: World) -> None:
    world.run(1_000)
    world.crash("c")
    assert known_after(world, 6_000) == [OUTBOX]
    world.start("c")
    assert known_after(world, 4_000) == []


@pytest.mark.parametrize("same_turn", [False, True])
def test_a_queue_that_a_restored_etcd_lacks_stays_known(world: World, same_turn: bool) -> None:
    """``same_turn``: a page of sources comes right after etcd's snapshot."""
    manager, backup = world.managers["m1"], world.etcd.backup()
    world.put(meta_key(OTHER_ID), encode_record(replace(world.queue, queue_id=OTHER_ID, name="other")))
    world.put(shard_record_key(OTHER), encode_record(ShardRecord(primary="a", replicas=world.record.replicas)))
    manager.submit(OTHER, Tick(), 0, lambda *_: None)
    assert known_after(world, 6_000) == [OUTBOX]
    world.etcd.restore(backup)
    if same_turn:
        page = next(message for _, _, message in reversed(world.sent) if isinstance(message, Sources))
        manager.directory.snapshot(world.etcd.list_prefix(""))
        manager.step(manager.core.nodes.hear, "a", [page])
    assert known_after(world, 6_000) == [OUTBOX]


def test_rows_are_deleted_unless_their_source_was_used_again() -> None:
    shard = Shard()
    shard.do_all(accept("a"), accept("b"), accept("c"))
    shard.restart()
    shard.now += 1
    shard.do(Upgrade(2))
    shard.restart()
    assert shard.machine.sources == dict.fromkeys("abc", shard.now), "rows of version 1 count from the upgrade"
    forget = Forget([("a", shard.now), ("b", shard.now)])
    shard.now += 1
    shard.do_all(accept("b", 2), forget)
    shard.restart()
    shard.do(accept("d"))
    shard.restart()
    assert list(shard.machine.sources) == ["b", "c", "d"]
