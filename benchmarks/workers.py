"""The Work stream beside SQS polling on the same queue, and beside Celery on RabbitMQ, Redis and ShadowQ.

    python -m benchmarks.workers [--tasks 4000] [--rounds 5] [--without-celery]

In each round, each system's queue is filled, and a new worker empties it: that gives the throughput. Then tasks are
submitted one at a time: the latency is from the call until the work is done. Results are medians over the rounds.
A ratio compares throughputs within one round.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

import uvloop

import shadowq
from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import Timings, Usage, python_build, run_concurrently, table
from benchmarks.harness.peers import Rabbit
from benchmarks.harness.queue_sets import BODY
from benchmarks.harness.spawning import end, group, spawn, wait_for_port
from benchmarks.harness.worker_programs import QUEUE, celery_app
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.ports import LOOPBACK, free_ports

POLLING = "SQS polling"
SINGLE_TASKS = 200
PAUSE_S = 0.01
SETTLE_S = 1.0
"""For the last confirmations."""
ROUND_S_MAX = 300


class System(NamedTuple):
    name: str
    worker: tuple[str, str]
    submit: Callable[[], Awaitable[object]]
    pids: list[int]


def on_celery(name: str, broker: str, pids: list[int]) -> System:
    app = celery_app(broker)

    async def submit() -> None:
        app.send_task("work", [BODY])

    return System(f"Celery on {name}", ("celery", broker), submit, pids)


async def start_systems(stack: AsyncExitStack, folder: Path, celery: bool) -> list[System]:
    cluster = stack.enter_context(LocalCluster(folder / "shadowq", port=0, streams=True))
    region, pids = cluster.regions[0], [pid for pid in cluster.pids.values() if pid]
    endpoint, address = cluster.endpoints[region], cluster.addresses("grpc")[region]
    sqs = await stack.enter_async_context(SqsClient(endpoint))
    client = await stack.enter_async_context(shadowq.Client(address))
    url = await sqs.create_queue(QUEUE, PreferredPrimaryRegion=region)
    own = [
        System("Work stream", ("stream", address), lambda: client.submit(QUEUE, BODY), pids),
        System(POLLING, ("polling", url), lambda: sqs.send(url, BODY), pids),
    ]
    if not celery:
        return own

    rabbit = Rabbit()
    stack.push_async_callback(rabbit.stop)
    await rabbit.start(folder)
    (port,) = free_ports(1)
    options = f"--bind {LOOPBACK} --port {port} --dir {folder} --appendonly yes --appendfsync always"
    redis = [spawn(["redis-server", *options.split()], folder / "redis.log")]
    stack.push_async_callback(end, redis)
    await wait_for_port(port, "Redis")
    return [
        *own,
        on_celery("ShadowQ", endpoint.replace("http", "shadowq"), pids),
        on_celery("RabbitMQ (quorum of 3)", rabbit.url, rabbit.pids()),
        on_celery("Redis (1 copy, fsync)", f"redis://{LOOPBACK}:{port}", group(redis)),
    ]


async def measure(system: System, tasks: int, folder: Path) -> tuple[float, ...]:
    await run_concurrently(32, system.submit, calls=tasks + 1)
    connected: asyncio.Future[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Future()
    server = await asyncio.start_server(lambda *pair: connected.set_result(pair), LOOPBACK, 0)
    command = ["-m", "benchmarks.harness.worker_programs", *system.worker, str(server.sockets[0].getsockname()[1])]
    worker = spawn([sys.executable, *command], folder / "workers.log")

    def clocks() -> tuple[float, ...]:
        return time.perf_counter(), Usage.of(system.pids).cpu_seconds, Usage.of([worker.pid]).cpu_seconds

    try:
        done, _ = await connected
        await done.readexactly(1)
        before = clocks()
        await done.readexactly(tasks)
        each_s, *processor_s = ((now - then) / tasks for now, then in zip(clocks(), before, strict=True))
        single = Timings()
        for _ in range(SINGLE_TASKS):
            await asyncio.sleep(PAUSE_S)
            began_s = time.perf_counter()
            await asyncio.gather(system.submit(), done.readexactly(1))
            single.seconds.append(time.perf_counter() - began_s)
        await asyncio.sleep(SETTLE_S)
    finally:
        server.close()
        await end([worker])
    return 1 / each_s, single.quantile_ms(0.5), single.quantile_ms(0.99), *(1e6 * one for one in processor_s)


async def run(folder: Path, tasks: int, rounds: int, celery: bool) -> None:
    results: dict[str, list[tuple[float, ...]]] = {}
    async with AsyncExitStack() as stack:
        for system in await start_systems(stack, folder, celery) * rounds:
            async with asyncio.timeout(ROUND_S_MAX):
                results.setdefault(system.name, []).append(await measure(system, tasks, folder))
    rows = []
    for name, found in results.items():
        ratio = median(one[0] / other[0] for one, other in zip(found, results[POLLING], strict=True))
        rows.append([name, *(f"{median(column):,.1f}" for column in zip(*found, strict=True)), f"{ratio:.2f}"])
    print(table(["", "tasks/s", "p50 ms", "p99 ms", "servers, us/task", "worker, us/task", "median ratio"], rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=4000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--without-celery", action="store_true", help="only the Work stream and SQS polling")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shadowq-workers-") as folder:
        uvloop.run(run(Path(folder), options.tasks, options.rounds, celery=not options.without_celery))


if __name__ == "__main__":
    print(python_build())
    main()
