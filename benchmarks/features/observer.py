"""Watches a cluster while a case runs: the servers' CPU time and memory, and a bystander's latency."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from benchmarks.features.call_chain import CallChain
from benchmarks.features.results import Result
from benchmarks.features.wire import ClientUsage
from benchmarks.harness.client import CallError, SqsClient
from benchmarks.harness.measuring import (
    KINDS,
    Timings,
    cpu_seconds,
    peak_resident_bytes,
    reset_peak_resident_bytes,
    runnable_seconds,
)
from shadowq_tools.local_cluster.cluster import LocalCluster

BYSTANDER_PAUSE_S = 0.04
IDLE_WINDOW_S = 0.5
IDLE_WINDOWS_MAX = 20
SETTLED_SHARE = 0.75
"""The servers have digested a case's preparation when a window has at least this share of the former's CPU time."""
AFTERMATH_S = 0.2
"""Replicas still work after the client has its answer. That counts as CPU time, but not as wall time."""


@dataclass
class Send:
    began_s: float
    took_s: float | None = None


class Bystander:
    """Sends to a queue of its own at a fixed rate, whether or not earlier sends have been answered."""

    def __init__(self, client: SqsClient, url: str) -> None:
        self._client, self._url = client, url
        self._sends: list[Send] = []

    async def run(self) -> None:
        async with asyncio.TaskGroup() as sending:
            while True:
                sending.create_task(self._send())
                await asyncio.sleep(BYSTANDER_PAUSE_S)

    async def _send(self) -> None:
        self._sends.append(send := Send(time.monotonic()))
        while send.took_s is None:
            try:
                await self._client.send(self._url, "x")
                send.took_s = time.monotonic() - send.began_s
            except CallError, OSError:
                await asyncio.sleep(BYSTANDER_PAUSE_S)

    def seconds_since(self, since_s: float) -> list[float]:
        """A send that is under way counts with its time so far."""
        now_s = time.monotonic()
        return [send.took_s or now_s - send.began_s for send in self._sends if send.began_s >= since_s]


class Observer:
    def __init__(self, cluster: LocalCluster, bystander: Bystander, chain: CallChain) -> None:
        self._bystander, self._chain = bystander, chain
        kinds = {pid: cluster.member(name).kind for name, pid in cluster.pids.items() if pid}
        self._all = list(kinds)
        self._servers = [pid for pid, kind in kinds.items() if kind in KINDS]
        self._usual = Timings()

    async def measure(self, size: int, work: Callable[[], Awaitable[ClientUsage]]) -> Result:
        idle_cores = await self._idle_cores()
        for pid in self._servers:
            reset_peak_resident_bytes(pid)
        self._chain.reset()
        runnable_before_s = await self._runnable_s()
        began_s, cpu_before_s = time.monotonic(), self._cpu_s()
        client = await work()
        calls, runnable_s = self._chain.length, await self._runnable_s() - runnable_before_s
        await asyncio.sleep(AFTERMATH_S)
        server_cpu_s = max(0, self._cpu_s() - cpu_before_s - idle_cores * (time.monotonic() - began_s))
        return Result(
            size=size,
            wall_s=client.wall_s,
            calls=calls,
            waiting_s=max(0, client.wall_s - client.cpu_s - client.runnable_s - server_cpu_s - runnable_s),
            client_cpu_s=client.cpu_s,
            server_cpu_s=server_cpu_s,
            client_peak_bytes=client.peak_bytes,
            server_peak_bytes=max(map(peak_resident_bytes, self._servers)),
            bystander_ms=Timings(self._bystander.seconds_since(began_s)).quantile_ms(0.99),
            usual_ms=self._usual.quantile_ms(0.99),
        )

    async def _idle_cores(self) -> float:
        """Wait until the servers' use stops falling, and return it. It includes the bystander's work."""
        former = await self._window_cores()
        for _ in range(IDLE_WINDOWS_MAX):
            began_s, latest = time.monotonic(), await self._window_cores()
            if latest >= SETTLED_SHARE * former:
                break
            former = latest
        self._usual.seconds += self._bystander.seconds_since(began_s)
        return min(former, latest)

    async def _window_cores(self) -> float:
        began_s, before_s = time.monotonic(), self._cpu_s()
        await asyncio.sleep(IDLE_WINDOW_S)
        return (self._cpu_s() - before_s) / (time.monotonic() - began_s)

    def _cpu_s(self) -> float:
        return sum(map(cpu_seconds, self._servers))

    async def _runnable_s(self) -> float:
        """It reads a file for each thread, which must not delay the bystander."""
        return await asyncio.to_thread(sum, map(runnable_seconds, self._all))
