"""Whether a queue's depth matters: latency, memory and restart time, then a rebuild, expiry and a purge.

    python -m benchmarks.depth [--messages 10000 1000000 10000000] [--fifo] [--operations 2000] [--body 512]

Starts a local cluster and fills a queue in batches of ten. At each depth it kills a node and starts it again, and
compares the queue with a shallow one, alternately. The stores' files are dropped from the page cache before both.
Ten million messages need some 25 GB of disk.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
import uvloop

from benchmarks.harness.client import SqsClient, send_batch_body
from benchmarks.harness.measuring import Timings, cpu_seconds, python_build, resident_bytes, run_concurrently, table
from shadow_nodes.core.replica_catch_up import LOG_KEPT_MS
from shadowq.protocol.limits import STANDARD_WINDOW_MESSAGES
from shadowq_tools.local_cluster.cluster import LocalCluster

FILLERS = 16
BATCH = 10
SHALLOW = 1_000
CONCURRENCY = 64
GROUPS = 1_000
ROUNDS = 5
SETTLE_SECONDS = 5.0
RETENTION_SECONDS = 60
WAIT_SECONDS_MAX = 1_800.0
MIB = 1 << 20


class Bench:
    def __init__(self, cluster: LocalCluster, client: SqsClient, options: argparse.Namespace) -> None:
        self.cluster, self.client, self.options = cluster, client, options
        self.nodes = [name for name in cluster.pids if cluster.member(name).kind == "node"]
        self.batch_numbers = itertools.count()
        self.filled_s = 0.0

    async def create(self, name: str) -> str:
        if self.options.fifo:
            return await self.client.create_queue(f"{name}.fifo", FifoQueue="true")
        return await self.client.create_queue(name)

    async def fill(self, url: str, count: int, callers: int = FILLERS) -> Timings:
        """Sends ``count`` messages in batches of ten. Returns the timings of the batches."""
        batch = send_batch_body(url, ["x" * self.options.body] * BATCH)

        async def send() -> None:
            number = next(self.batch_numbers)
            for place, entry in enumerate(batch["Entries"] if self.options.fifo else ()):
                entry |= {"MessageGroupId": f"{number % GROUPS}", "MessageDeduplicationId": f"{number}.{place}"}
            answer = await self.client.call_encoded("SendMessageBatch", msgspec.json.encode(batch))
            assert b'"Failed"' not in answer, answer

        return await run_concurrently(callers, send, calls=count // BATCH)

    async def consume(self, url: str, count: int) -> list[float]:
        """Receives and deletes messages one by one, and sends as many. Returns the seconds of each receive."""
        seconds = []
        for _ in range(count):
            began = time.perf_counter()
            (message,) = await self.client.receive(url)
            seconds.append(time.perf_counter() - began)
            await self.client.delete(url, message["ReceiptHandle"])
        await self.fill(url, count)
        return seconds

    async def use_up_window(self, url: str, depth: int) -> None:
        """So that the measured receives get messages of the tail. A FIFO queue's receives refill its window anyway."""
        count = min(depth, STANDARD_WINDOW_MESSAGES) // CONCURRENCY // BATCH * BATCH + BATCH
        await asyncio.gather(*(self.consume(url, count) for _ in range(CONCURRENCY)))

    def messages(self, node: str) -> int:
        return sum(shard["messages"] for shard in (self.cluster.ask(node, "/inspect", 5.0) or {}).get("shards", []))

    def files(self, node: str) -> list[Path]:
        return [path for path in (self.options.data / node).iterdir() if path.is_file()]

    def disk_mib(self, node: str) -> float:
        size_bytes = 0
        for path in self.files(node):
            with contextlib.suppress(FileNotFoundError):
                size_bytes += path.stat().st_size
        return size_bytes / MIB

    def drop_caches(self) -> None:
        for path in [path for node in self.nodes for path in self.files(node)]:
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def restart(self, node: str) -> list[str]:
        """After a kill -9: the seconds until it is ready, and its CPU time."""
        self.cluster.kill(node)
        self.drop_caches()
        began = time.perf_counter()
        self.cluster.restart(node)
        return [f"{time.perf_counter() - began:.1f}", f"{cpu_seconds(self.cluster.pids[node]):.1f}"]

    async def at_depth(self, deep: str, shallow: str, depth: int) -> list[str]:
        memory = max(resident_bytes(self.cluster.pids[node]) for node in self.nodes)
        row = [f"{depth:,}", f"{memory / MIB:.0f}", f"{self.disk_mib(self.nodes[0]):,.0f}"]
        row += await asyncio.to_thread(self.restart, self.nodes[-1])
        if depth > 2 * STANDARD_WINDOW_MESSAGES:
            await self.use_up_window(deep, depth)
        self.drop_caches()
        seconds: dict[str, list[float]] = {deep: [], shallow: []}
        for url in [deep, shallow] * ROUNDS:
            seconds[url] += await self.consume(url, min(SHALLOW, self.options.operations // ROUNDS))
        return [*row, percentiles(seconds[deep]), percentiles(seconds[shallow])]

    async def sends_until(self, url: str, done: Callable[[], bool]) -> tuple[float, str]:
        """One client sends batches meanwhile. Returns how long it took, and their latency."""
        began, seconds = time.perf_counter(), []
        while not seconds or not await asyncio.to_thread(done):
            assert time.perf_counter() - began < WAIT_SECONDS_MAX, "it does not end"
            seconds += (await self.fill(url, 100 * BATCH, 1)).seconds
        return time.perf_counter() - began, f"{percentiles(seconds)} ms, at most {max(seconds) * 1000:.0f}"

    async def copy(self, deep: str) -> None:
        """A node loses its disk, and copies the queue while that is in use."""
        node, until = self.nodes[-1], time.perf_counter() + 4 * SETTLE_SECONDS
        _, before = await self.sends_until(deep, lambda: time.perf_counter() > until)
        self.cluster.kill(node)
        shutil.rmtree(self.options.data / node)
        await asyncio.to_thread(self.cluster.restart, node)
        took, during = await self.sends_until(deep, lambda: self.messages(node) >= self.messages(self.nodes[0]) - BATCH)
        print(f"copied to an empty node in {took:.0f} s. Sends, p50 / p99: before {before}; meanwhile {during}")

    async def expire(self, deep: str, shallow: str) -> None:
        """The backlog expires at once, when it is a minute old. Measures until half is gone, for 30 s at most."""
        node = self.nodes[0]
        await asyncio.sleep(self.filled_s + RETENTION_SECONDS - time.perf_counter())
        before, began = self.messages(node), time.perf_counter()
        attributes = {"MessageRetentionPeriod": f"{RETENTION_SECONDS}"}
        await self.client.call("SetQueueAttributes", {"QueueUrl": deep, "Attributes": attributes})
        seconds = []
        while self.messages(node) > before // 2 and time.perf_counter() < began + 6 * SETTLE_SECONDS:
            seconds += await self.consume(shallow, 5 * BATCH)
        rate = (before - self.messages(node)) / (time.perf_counter() - began)
        print(f"expired {rate:,.0f} messages/s. Receives of another queue, p50 / p99: {percentiles(seconds)} ms")

    async def purge(self, deep: str) -> None:
        """Watches the disks until they have not changed for as long as the copy's source keeps its log."""
        await self.client.call("PurgeQueue", {"QueueUrl": deep})
        began = changed = time.perf_counter()
        sizes = ""
        while time.perf_counter() < changed + LOG_KEPT_MS / 1000:
            await asyncio.sleep(1)
            before, sizes = sizes, ", ".join(f"{self.disk_mib(node):,.0f}" for node in self.nodes)
            changed = changed if sizes == before else time.perf_counter()
        print(f"MiB on the disks, {changed - began:.0f} s after a purge: {sizes}")


def percentiles(seconds: list[float]) -> str:
    cuts = statistics.quantiles(seconds, n=100, method="inclusive")
    return f"{cuts[49] * 1000:.1f} / {cuts[98] * 1000:.1f}"


async def run(options: argparse.Namespace) -> None:
    with LocalCluster(options.data, port=0) as cluster:
        async with SqsClient(next(iter(cluster.endpoints.values())), CONCURRENCY) as client:
            bench = Bench(cluster, client, options)
            deep, shallow = await bench.create("deep"), await bench.create("shallow")
            await bench.fill(shallow, SHALLOW)
            rows = []
            for before, depth in itertools.pairwise([0, *options.messages]):
                filled = await bench.fill(deep, depth - before)
                bench.filled_s = time.perf_counter()
                rows.append([*await bench.at_depth(deep, shallow, depth), f"{filled.per_second * BATCH:,.0f}"])
                print(*rows[-1], sep=" | ", flush=True)
            heads = ["backlog", "memory, MiB", "disk, MiB", "ready after kill -9, s", "... CPU time, s"]
            print(table([*heads, "receive p50 / p99, ms", "... of a shallow queue", "filled per s"], rows), flush=True)
            if options.messages[-1] > STANDARD_WINDOW_MESSAGES and not options.table_only:
                await bench.copy(deep)
                await bench.expire(deep, shallow)
                await bench.purge(deep)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, nargs="+", default=[10_000, 1_000_000], help="depths, rising")
    parser.add_argument("--fifo", action="store_true")
    parser.add_argument("--table-only", action="store_true", help="skip the rebuild of a replica, expiry and purge")
    parser.add_argument("--operations", type=int, default=2_000, help="receives at each depth")
    parser.add_argument("--body", type=int, default=512, help="bytes")
    parser.add_argument("--data", type=Path, help="the cluster's data directory (default: a temporary one)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shadowq-depth-") as folder:
        options.data = options.data or Path(folder)
        uvloop.run(run(options))


if __name__ == "__main__":
    print(python_build())
    main()
