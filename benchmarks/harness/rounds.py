"""The order of a comparison's measurements, and which systems run meanwhile.

Model: with few queues, all systems stay up and alternate in each round (A B C, A B C), so other load on the machine
affects them alike. Many queues take long to create, and their heartbeats use CPU time even while they are idle. So for
such a workload each system gets a new cluster, and does all its rounds in a row.
Invariant: while a system has many queues, no other system runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import platform
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.harness import wrk
from benchmarks.harness.measuring import Usage, python_build
from benchmarks.harness.spawning import Absent
from benchmarks.harness.systems import FEW_QUEUES_MAX, SqsSystem, System
from benchmarks.harness.workloads import CYCLE, SEND, Bench, DeepQueues, Result, Workload, run_workload

WORKLOAD_SECONDS_MAX = 60.0
"""A measurement may take this, and 20 times its planned time."""
PREPARE_SECONDS_MAX = 1_800.0
"""The same, if it must first fill a deep queue or create many queues."""

Plan = Mapping[tuple[Workload, System], Collection[str]]
"""The kinds of work to measure."""


@dataclass(frozen=True)
class Pace:
    rounds: int
    seconds: float
    many_queues_seconds: float
    deadline_seconds: float = float("inf")
    """After this time, systems that alternate start no new round."""


class Comparison:
    """A failure is recorded in the report, and does not end the run."""

    def __init__(self, pace: Pace, *, with_wrk: bool = False, keep: Path | None = None) -> None:
        self._keep = keep
        self._pace = pace
        self._with_wrk = with_wrk
        self.report: Result = {
            "began": datetime.now(UTC).isoformat(timespec="seconds"),
            "machine": f"{platform.machine()}, {os.cpu_count()} cores, Linux {platform.release()}, {python_build()}",
            "load_before": os.getloadavg(),
            "rounds": pace.rounds,
            "seconds": pace.seconds,
            "many_queues_seconds": pace.many_queues_seconds,
            "notes": {},
            "absent": {},
            "left_out": [],
            "failures": [],
            "results": [],
        }

    async def run(self, plan: Plan) -> Result:
        task = asyncio.current_task()
        assert task is not None
        # SIGTERM, for example from timeout(1), must stop the servers too
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        few = {pair: kinds for pair, kinds in plan.items() if pair[0].queues <= FEW_QUEUES_MAX}
        await self._alternate(few)
        for (workload, system), kinds in plan.items():
            if (workload, system) not in few:
                await self._alone(system, workload, kinds)
        self.report["load_after"] = os.getloadavg()
        return self.report

    async def _alternate(self, plan: Plan) -> None:
        async with AsyncExitStack() as stack:
            systems = [one for one in dict.fromkeys(system for _, system in plan) if await self._start(stack, one)]
            deep = DeepQueues(stack)
            end_s = time.monotonic() + self._pace.deadline_seconds
            for number in range(self._pace.rounds):
                for (workload, system), kinds in plan.items():
                    if system in systems:
                        await self._round(deep, system, workload, kinds, number)
                if self._with_wrk:
                    await self._round_by_wrk(systems, number)
                if time.monotonic() >= end_s:
                    self.report["rounds"] = number + 1
                    break

    async def _round(
        self, deep: DeepQueues, system: System, workload: Workload, kinds: Collection[str], number: int
    ) -> None:
        seconds = self._pace.seconds
        limit_s = 20 * seconds + (PREPARE_SECONDS_MAX if workload.depth else WORKLOAD_SECONDS_MAX)
        async with self._guarded(system, workload, limit_s):
            runner = deep.run_workload if workload.depth else run_workload
            for kind, values in (await runner(system, workload, kinds, seconds)).items():
                self._record(system, workload, kind, number, values)

    async def _round_by_wrk(self, systems: Sequence[System], number: int) -> None:
        """Single sends by wrk, a client that needs almost no CPU time."""
        workload, seconds = Workload(64), max(1, round(self._pace.seconds))
        for system in systems:
            if isinstance(system, SqsSystem):
                usage = Usage.of(system.pids())
                values = await wrk.send(system.endpoint, seconds, workload.callers, workload.size)
                spent = Usage.of(system.pids()).cpu_seconds - usage.cpu_seconds
                values["cpu_seconds_per_million"] = spent / max(values["messages"], 1) * 1e6
                self._record(system, workload, f"{SEND}, by wrk", number, values)

    async def _alone(self, system: System, workload: Workload, kinds: Collection[str]) -> None:
        """Cycles come first, because sends leave a backlog."""
        seconds, began_s = self._pace.many_queues_seconds, time.monotonic()
        limit_s = 20 * seconds * self._pace.rounds + PREPARE_SECONDS_MAX
        async with self._guarded(system, workload, limit_s), AsyncExitStack() as stack:
            if not await self._start(stack, system):
                return
            bench = Bench(await system.open(stack, workload.callers, workload.queues), workload)
            await bench.warm_up()
            await bench.run_lives(seconds / 2)  # work that the queues' creation has left is not measured
            print(
                f"{system.name}: {workload.queues:,} queues warm after {time.monotonic() - began_s:.0f} s", flush=True
            )
            for kind in (one for one in (CYCLE, SEND) if one in kinds):
                for number in range(self._pace.rounds):
                    self._record(system, workload, kind, number, await bench.measure(system, kind, seconds))

    async def _start(self, stack: AsyncExitStack, system: System) -> bool:
        """Whether it has started. ``stack`` stops it."""
        folder = self._folder(stack)
        stack.push_async_callback(system.stop)
        try:
            await system.start(Path(folder))
        except Absent as error:
            self.report["absent"][system.name] = str(error)
            print(f"{system.name}: {error}", flush=True)
            return False
        self.report["notes"][system.name] = system.note
        print(f"{system.name}: up", flush=True)
        return True

    def _folder(self, stack: AsyncExitStack) -> str:
        if self._keep is None:
            return stack.enter_context(tempfile.TemporaryDirectory(prefix="shadowq-compare-"))
        self._keep.mkdir(parents=True, exist_ok=True)
        return tempfile.mkdtemp(dir=self._keep.resolve())

    @contextlib.asynccontextmanager
    async def _guarded(self, system: System, workload: Workload, limit_s: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(limit_s):
                yield
        except Exception as error:
            self.report["failures"].append(f"{system.name}, {workload}: {error!r}")
            print(self.report["failures"][-1], flush=True)

    def _record(self, system: System, workload: Workload, kind: str, number: int, values: Result) -> None:
        shape = {"system": system.name, "kind": kind, "workload": str(workload), "round": number}
        self.report["results"].append(shape | values)
        print(f"round {number}, {workload}, {system.name}: {kind} {values['per_second']:,.0f}/s", flush=True)
