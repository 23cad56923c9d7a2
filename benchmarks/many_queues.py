"""What a cluster with 100,000 queues can do, and what its clients notice meanwhile.

    python -m benchmarks.many_queues [--queues 100000] [--etcd-members 3] [--data DIR] [STEP ...]

Starts a local cluster, and takes the steps in the given order. During each step, a canary sends to a queue of its
own 20 times a second. All steps together take half an hour and 8 GiB. With ``--data``, a later run can leave out
``create`` and ``use``.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import uvloop

from benchmarks.harness.client import CallError, SqsClient
from benchmarks.harness.measuring import KINDS, Timings, by_kind, cpu_seconds, python_build, resident_bytes
from benchmarks.harness.queue_sets import BODY, each, print_rate, use_once
from shadowq.protocol.limits import MIB
from shadowq.runtime.open_files import allow_open_files
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster

STEPS = (
    "create",
    "use",
    "listing",
    "status",
    "memory",
    "idle",
    "consumers",
    "delete",
    "node",
    "manager",
    "restart",
)
SAMPLE = 500
"""After a fault, so many queues are chosen by chance, and used."""
CANARY_PAUSE_S = 0.05
WATCH_S = 10.0
IDLE_MINUTES = 7
"""Beyond the end of sessions and of the window for retries, and a round of each periodic check of five minutes."""
START_S = 600.0


class Steps:
    """The clients call the first region. Faults happen in the last one."""

    def __init__(self, cluster: LocalCluster, queues: int) -> None:
        self._cluster = cluster
        self._names = [f"idle-{number}" for number in range(queues)]
        self._clients = [SqsClient(endpoint) for endpoint in cluster.endpoints.values()]
        self._client = self._clients[0]

    async def create(self) -> None:
        await self._for_each("create", self._clients, self._names, SqsClient.create_queue)

    async def use(self) -> None:
        await self._for_each("first use", self._clients, self._names, use_once)

    async def listing(self) -> None:
        async with self._watched("list all"):
            count, page = 0, {"NextToken": ""}
            while "NextToken" in page:
                page = await self._client.call("ListQueues", {"MaxResults": 1_000, "NextToken": page["NextToken"]})
                count += len(page["QueueUrls"])
            print(f"{count} queues")

    async def status(self) -> None:
        async with self._watched("status"):
            report = await asyncio.to_thread(status.collect, self._cluster)
            print(*status.render(report).splitlines()[-3:])

    async def memory(self) -> None:
        memory = by_kind(self._cluster, resident_bytes)
        print("memory, all processes of a kind:", ", ".join(f"{kind} {memory[kind] / MIB:.0f} MiB" for kind in KINDS))

    async def idle(self) -> None:
        for minute in range(1, IDLE_MINUTES + 1):
            await self._print_cost(f"idle, minute {minute}", 60)

    async def consumers(self) -> None:
        url = await self._client.create_queue("empty")

        async def poll(client: SqsClient) -> None:
            await asyncio.sleep(random.random() * 2)
            await client.receive(url, wait_s=int(WATCH_S) + 4)

        for count in (1_000, 2_000, 4_000):
            async with SqsClient(url, count) as client:
                polls = asyncio.gather(*(poll(client) for _ in range(count)))
                await asyncio.sleep(3.0)
                await self._print_cost(f"{count} idle consumers")
                await polls

    async def delete(self) -> None:
        async def live_and_end(client: SqsClient, name: str) -> None:
            url = await client.create_queue(name)
            await client.send(url, BODY)
            await client.call("DeleteQueue", {"QueueUrl": url})

        names = [f"short-{number}" for number in range(SAMPLE)]
        await self._for_each("create, send, delete", self._clients, names, live_and_end)

    async def node(self) -> None:
        await self._kill_and_start(f"node-{self._cluster.regions[-1]}")

    async def manager(self) -> None:
        await self._kill_and_start(f"manager-{self._cluster.regions[-1]}")

    async def restart(self) -> None:
        began_s = time.monotonic()
        await asyncio.to_thread(self._cluster.stop)
        stopped_s = time.monotonic()
        await asyncio.to_thread(self._cluster.start, START_S)
        print(f"all stopped in {stopped_s - began_s:.0f} s, ready in {time.monotonic() - stopped_s:.0f} s")
        self._clients = [SqsClient(endpoint) for endpoint in self._cluster.endpoints.values()]
        self._client = self._clients[0]
        await self._use_some("after the restart")

    async def _kill_and_start(self, name: str) -> None:
        await asyncio.to_thread(self._cluster.kill, name)
        await self._use_some(f"without {name}")
        async with self._watched(f"start {name}"):
            self._cluster.launch(name)
            await asyncio.to_thread(self._cluster.wait_ready, [name], START_S)
        await self._use_some(f"with {name} again")

    async def _use_some(self, what: str) -> None:
        await self._for_each(what, [self._client], random.sample(self._names, min(SAMPLE, len(self._names))), use_once)

    async def _for_each(
        self, what: str, clients: list[SqsClient], names: list[str], call: Callable[[SqsClient, str], Awaitable[object]]
    ) -> None:
        async with self._watched(what) as errors:

            async def attempt(client: SqsClient, name: str) -> None:
                try:
                    await call(client, name)
                except CallError as error:
                    errors.append(error)

            print_rate(what, await each(clients, names, attempt))

    @contextlib.asynccontextmanager
    async def _watched(self, what: str) -> AsyncIterator[list[CallError]]:
        """Prints how long the block took, and how the canary fared. Yields the list of all calls that failed."""
        url, timings, errors = await self._client.create_queue("canary"), Timings(), list[CallError]()
        ended = False

        async def send() -> None:
            while not ended:
                before_s = time.monotonic()
                try:
                    await self._client.send(url, BODY)
                except CallError as error:
                    errors.append(error)
                timings.seconds.append(time.monotonic() - before_s)
                await asyncio.sleep(CANARY_PAUSE_S)

        canary, began_s = asyncio.create_task(send()), time.monotonic()
        try:
            yield errors
        finally:
            ended, seconds = True, time.monotonic() - began_s
            await canary
        waits = f"canary ms p50 {timings.quantile_ms(0.5):.0f} max {timings.quantile_ms(1):.0f}"
        print(f"{what}: {seconds:.1f} s, {waits}, {len(errors)} calls failed", *errors[:1], flush=True)

    async def _print_cost(self, what: str, seconds: float = WATCH_S) -> None:
        before = by_kind(self._cluster, cpu_seconds)
        await asyncio.sleep(seconds)
        after, memory = by_kind(self._cluster, cpu_seconds), by_kind(self._cluster, resident_bytes)
        costs = (f"{kind} {(after[kind] - before[kind]) / seconds:.1%} {memory[kind] / MIB:.0f} MiB" for kind in KINDS)
        total = (sum(after.values()) - sum(before.values())) / seconds
        print(f"{what}: {total:.1%} of a core; {', '.join(costs)}", flush=True)


async def run(data: Path, queues: int, names: list[str], etcd_members: int | None) -> None:
    cluster = LocalCluster(data, port=None if (data / "cluster.json").exists() else 0, etcd_members=etcd_members)
    cluster.start(START_S)
    try:
        steps = Steps(cluster, queues)
        for name in names:
            await getattr(steps, name)()
    finally:
        cluster.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queues", type=int, default=100_000)
    parser.add_argument("--etcd-members", type=int, choices=(1, 3), help="default: 1")
    parser.add_argument("--data", type=Path, help="the cluster's data and logs (default: a temporary directory)")
    parser.add_argument("steps", nargs="*", default=STEPS, metavar="STEP", help=f"default: {' '.join(STEPS)}")
    options = parser.parse_args()
    if not set(options.steps) <= set(STEPS):
        parser.error(f"the steps are: {' '.join(STEPS)}")
    allow_open_files()
    with tempfile.TemporaryDirectory(prefix="shadowq-many-") as folder:
        uvloop.run(run(options.data or Path(folder), options.queues, options.steps, options.etcd_members))


if __name__ == "__main__":
    print(python_build())
    main()
