"""The workloads of a comparison, and how one of them is measured on one system.

Model: a Workload has a number of concurrent callers, messages per call, bytes per message, queues, FIFO or not, and a
depth. Three kinds are measured, on new queues: sends; receives with deletes; and cycles, which are all three
together. A workload with a depth measures only cycles, on a queue that is filled once and keeps its depth.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

from benchmarks.harness.measuring import Timings, Usage, cpu_seconds, run_concurrently
from benchmarks.harness.systems import Caller, System
from benchmarks.harness.traffic import Traffic

SEND, TAKE, CYCLE = "send", "receive+delete", "cycle"
WARM_UP_CALLS = 20
EMPTY_TAKES_MAX = 3
FILLERS = 16
"""The number of callers that fill a deep queue."""
FILL_BATCH = 10

Result = dict[str, Any]


@dataclass(frozen=True)
class Workload:
    callers: int
    batch: int = 1
    size: int = 512
    queues: int = 1
    fifo: bool = False
    depth: int = 0

    def __str__(self) -> str:
        text = f"{self.callers} in flight, {self.batch} per call, {self.size} bytes"
        text += ", FIFO" if self.fifo else ""
        text += f", {self.queues:,} queues" if self.queues > 1 else ""
        return text + (f", {self.depth:,} deep" if self.depth else "")

    def left_out_by(self, system: System) -> str:
        """Why a system cannot do this workload, or ""."""
        if self.fifo and not system.has_fifo:
            return "it has no FIFO queues with message groups"
        if self.queues > system.queues_max:
            return f"more than {system.queues_max} queues"
        return f"a depth of more than {system.depth_max:,}" if self.depth > system.depth_max else ""


WORKLOADS: dict[str, list[Workload]] = {
    "main": [Workload(1), Workload(64), Workload(64, 10)],
    "callers": [Workload(1, 10), Workload(8), Workload(8, 10), Workload(256), Workload(256, 10)],
    "sizes": [Workload(64, batch, size) for size in (100, 16_384) for batch in (1, 10)],
    **{f"{queues}-queues": [Workload(64, queues=queues)] for queues in (10, 100, 1_000)},
    "fifo": [Workload(callers, batch, fifo=True) for callers in (1, 64) for batch in (1, 10)],
    "depth": [Workload(64, depth=depth) for depth in (10_000, 1_000_000)],
}
QUICK: list[Workload] = [*WORKLOADS["main"], Workload(64, 10, fifo=True)]
SMOKE: list[Workload] = [Workload(8), Workload(8, 10, fifo=True), Workload(8, queues=5), Workload(8, depth=200)]
"""One workload of every kind."""


class Bench:
    """Runs one workload on open queues, and counts its messages."""

    def __init__(self, callers: list[Caller], workload: Workload) -> None:
        self._callers = callers
        self._turn = itertools.cycle(callers)
        self._workload = workload
        self._batch = workload.batch
        self._body = "x" * workload.size
        self.sent = self.taken = 0
        self._empty = 0

    async def warm_up(self) -> None:
        """Uses every queue once, because the first use is slow: a manager must take the queue over."""
        calls = max(min(WARM_UP_CALLS, self._workload.callers), self._workload.queues)
        await run_concurrently(self._workload.callers, self.life, calls=calls)
        self.sent = self.taken = self._empty = 0

    async def measure(self, system: System, kind: str, seconds: float) -> Result:
        """Receives need the backlog of a measurement of sends."""
        sent, taken = self.sent, self.taken
        if kind == SEND:
            for caller in self._callers:
                await caller.stop_consuming()
            return await measured(system, self._workload, lambda: self.run_sends(seconds), lambda: self.sent - sent)
        run = self.run_takes if kind == TAKE else self.run_lives
        return await measured(system, self._workload, lambda: run(seconds), lambda: self.taken - taken)

    async def send(self) -> None:
        await next(self._turn).send(self._batch, self._body)
        self.sent += self._batch

    async def take(self) -> None:
        count = await next(self._turn).take(self._batch)
        self.taken += count
        self._empty = 0 if count else self._empty + 1

    async def life(self) -> None:
        caller = next(self._turn)
        await caller.send(self._batch, self._body)
        self.sent += self._batch
        left = self._batch
        while left > 0:
            count = await caller.take(left)
            if not count:
                self._empty += 1
                break
            left -= count
            self.taken += count

    async def run_sends(self, seconds: float) -> Timings:
        return await run_concurrently(self._workload.callers, self.send, seconds=seconds)

    async def run_takes(self, seconds: float) -> Timings:
        """Receives until all sent messages are taken, or ``seconds`` have passed."""
        timings = Timings()
        started = time.perf_counter()

        async def caller() -> None:
            while self.taken + self._batch * self._workload.callers < self.sent and self._empty < EMPTY_TAKES_MAX:
                before = time.perf_counter()
                if before - started >= seconds:
                    return
                await self.take()
                timings.seconds.append(time.perf_counter() - before)

        await asyncio.gather(*(caller() for _ in range(self._workload.callers)))
        timings.elapsed = time.perf_counter() - started
        return timings

    async def run_lives(self, seconds: float) -> Timings:
        return await run_concurrently(self._workload.callers, self.life, seconds=seconds)


async def run_workload(system: System, workload: Workload, kinds: Collection[str], seconds: float) -> dict[str, Result]:
    """Measures these kinds on new queues. Cycles come first, because they leave the queues empty."""
    wanted = {*kinds, SEND} if TAKE in kinds else kinds
    possible = [SEND] if system.sends_only else [CYCLE, SEND, TAKE]
    async with AsyncExitStack() as stack:
        bench = Bench(await system.open(stack, workload.callers, workload.queues, fifo=workload.fifo), workload)
        await bench.warm_up()
        return {kind: await bench.measure(system, kind, seconds) for kind in possible if kind in wanted}


class DeepQueues:
    """Deep queues. Each is filled once, and used until the comparison ends."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._filled: dict[tuple[str, Workload], list[Caller]] = {}

    async def run_workload(
        self, system: System, workload: Workload, kinds: Collection[str], seconds: float
    ) -> dict[str, Result]:
        """Measures only cycles, which keep the depth."""
        if CYCLE not in kinds:
            return {}
        return {CYCLE: await Bench(await self._callers(system, workload), workload).measure(system, CYCLE, seconds)}

    async def _callers(self, system: System, workload: Workload) -> list[Caller]:
        callers = self._filled.get((system.name, workload))
        if callers is None:
            callers = await system.open(self._stack, max(workload.callers, FILLERS), 1, fifo=workload.fifo)
            turn = itertools.cycle(callers)
            body = "x" * workload.size
            began = time.perf_counter()
            await run_concurrently(
                FILLERS, lambda: next(turn).send(FILL_BATCH, body), calls=workload.depth // FILL_BATCH
            )
            print(f"{system.name}: {workload.depth:,} deep after {time.perf_counter() - began:.0f} s", flush=True)
            self._filled[system.name, workload] = callers
        return callers


async def measured(
    system: System, workload: Workload, run: Callable[[], Awaitable[Timings]], messages_of: Callable[[], int]
) -> Result:
    """Calls ``run()`` and measures its cost. ``messages_of()`` returns the number of its messages."""
    regions = system.regions()
    traffic, before = Traffic.of(regions), Usage.of(system.pids())
    roles = {role: (pid, cpu_seconds(pid)) for role, pid in system.roles().items()}
    timings = await run()
    spent_s = {role: cpu_seconds(pid) - before_s for role, (pid, before_s) in roles.items()}
    after, traffic_after = Usage.of(system.pids()), Traffic.of(regions)
    messages = messages_of()
    body_bytes = max(messages, 1) * workload.size
    result = {
        "messages": messages,
        "body_bytes": workload.size,
        "seconds": timings.elapsed,
        "per_second": messages / timings.elapsed,
        "p50_ms": timings.quantile_ms(0.5),
        "p99_ms": timings.quantile_ms(0.99),
        "p999_ms": timings.quantile_ms(0.999),
        "cpu_seconds_per_million": (after.cpu_seconds - before.cpu_seconds) / max(messages, 1) * 1e6,
        "written_per_body_byte": (after.written_bytes - before.written_bytes) / body_bytes,
        "peak_bytes": after.peak_bytes,
    }
    result |= {f"{role}_cpu_us": seconds / max(messages, 1) * 1e6 for role, seconds in spent_s.items()}
    if regions:
        result["between_regions_per_body_byte"] = traffic_after.since(traffic) / body_bytes
    return result
