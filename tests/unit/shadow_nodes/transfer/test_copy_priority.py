"""Copies and checkpoints leave room for live traffic."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shadow_nodes.capacity import copy_priority
from shadow_nodes.capacity.disk_and_cpu_meter import DiskSpace, LoadMeter
from shadow_nodes.core import live_traffic
from shadow_nodes.storage.memory import MemoryStore
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Appended, Learn, Load, Ping, Pong
from tests.unit.shadow_nodes.node_harness import SHARD, TOKEN, append, sends_entry


@pytest.mark.parametrize("ends", [("r1", "r2"), ("r2", "r1"), ("r2", "r3")])
@pytest.mark.parametrize("congested", [False, True])
async def test_a_copy_pauses_for_a_congested_link_and_finishes(start_node, connect, monkeypatch, congested, ends):
    """The manager is in r1."""
    pauses = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(copy_priority, "asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(live_traffic, "REMEMBERED_TICKS", 10_000)
    monkeypatch.setattr(live_traffic, "SATURATED_SHARE", 2)
    source = await start_node(MemoryStore("a"), region=ends[0])
    target = await start_node(MemoryStore("b"), node="b", region=ends[1])
    to_source, to_target = await connect(source), await connect(target)
    await to_source.fence()
    await to_source.append(1, *(sends_entry(seq, body="x" * 500_000) for seq in range(1, 7)))
    await to_source.send(append(7, commit=6), Ping(1, congested=congested))
    await to_source.take(Pong)
    await to_target.fence()
    await to_target.send(Learn(SHARD, TOKEN, f"127.0.0.1:{source.port}"))
    await to_target.take(Appended, lambda answer: answer.seq == 6)
    assert bool(pauses) == (congested and "r1" in ends)


@pytest.mark.parametrize(("commits_per_s", "least_per_s", "most_per_s"), [(0, 8, 8), (50, 70, 85), (200, 250, 310)])
async def test_a_yielding_copy_outruns_its_log(monkeypatch, commits_per_s, least_per_s, most_per_s):
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)

    monkeypatch.setattr(copy_priority, "asyncio", SimpleNamespace(sleep=sleep))
    priority = copy_priority.CopyPriority(Mock(**{"traffic.is_saturated.return_value": True}))
    allowance = copy_priority.LogAllowance(lambda: int(commits_per_s * sum(pauses)))
    for _ in range(64):
        allowance.use(2, MIB // 2)
        await priority.give_way(allowance.owed_bytes)
    assert least_per_s <= 128 / sum(pauses) <= most_per_s


@pytest.mark.parametrize("load", [Load(cpu=1), Load(disk_busy=1)])
def test_a_busy_resource_counts_only_while_live_traffic_needs_it(load: Load) -> None:
    traffic = live_traffic.LiveTraffic()
    traffic.gathered[1] += MIB
    traffic.batch_taken(True)
    assert traffic.is_saturated(load)
    assert not traffic.is_saturated(Load())
    traffic.batch_written()
    for _ in range(live_traffic.REMEMBERED_TICKS):
        traffic.tick()
    assert not traffic.is_saturated(load)


def test_the_share_of_time_in_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=iter([0, 2, 3]).__next__, process_time=float)
    monkeypatch.setattr("shadow_nodes.capacity.disk_and_cpu_meter.time", clock)
    meter = LoadMeter(lambda: DiskSpace(1, 1), lambda: 1.5)
    assert [meter.measure(0, 0).disk_busy for _ in range(2)] == [0.75, 0]


@pytest.mark.medium
async def test_a_backlog_of_large_messages_gets_small_checkpoints(start_node, connect) -> None:
    node = await start_node(MemoryStore("a"))
    manager = await connect(node)
    await manager.fence()
    for seq in range(1, 25):
        await manager.append(seq, sends_entry(seq, body="x" * MIB), commit=seq)
    assert node.core.replicas[SHARD].checkpoint.seq > 20
