"""The comparison is fair: many queues burden no other system, are all warm, and have no backlog during cycles."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

from benchmarks.harness.rounds import Comparison, Pace
from benchmarks.harness.systems import Caller, SqsSystem
from benchmarks.harness.workloads import CYCLE, SEND, Workload


class Queue:
    def __init__(self) -> None:
        self.depth = self.taken = 0

    async def send(self, count: int, _: str) -> None:
        self.depth += count

    async def take(self, count: int) -> int:
        assert self.depth == count, "a cycle has met a backlog"
        self.depth -= count
        self.taken += count
        return count

    async def stop_consuming(self) -> None:
        assert self.taken, "sends begin on a cold queue"


class Recorded(SqsSystem):
    def __init__(self, name: str, events: list[str]) -> None:
        self.name, self._events = name, events

    async def start(self, _: Path) -> None:
        self._events.append(f"start {self.name}")

    async def stop(self) -> None:
        self._events.append(f"stop {self.name}")

    def pids(self) -> list[int]:
        return []

    async def open(self, _stack: AsyncExitStack, _callers: int, queues: int = 1, **_: bool) -> list[Caller]:
        self._events.append(f"{self.name} {queues}")
        return [Queue() for _ in range(queues)]


def test_systems_alternate_with_one_queue_and_run_alone_with_many() -> None:
    events: list[str] = []
    systems = [Recorded(name, events) for name in "ab"]
    plan = {(Workload(1, queues=queues), system): [SEND, CYCLE] for queues in (1_000, 1) for system in systems}

    report = asyncio.run(Comparison(Pace(rounds=2, seconds=0.001, many_queues_seconds=0.001)).run(plan))

    assert report["failures"] == []
    assert events[:8] == ["start a", "start b", "a 1", "b 1", "a 1", "b 1", "stop b", "stop a"]
    assert events[8:] == ["start a", "a 1000", "stop a", "start b", "b 1000", "stop b"]
    assert len(report["results"]) == 16
