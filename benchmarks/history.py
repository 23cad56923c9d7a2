"""Searches and an undo in a long history, and what that history costs a node.

    python -m benchmarks.history [--messages 1000000] [--singles 30000]

The cluster has three encrypting nodes, without network delay. Each message has 1 KB, and was received and deleted.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import random
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median

from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import Timings, python_build, resident_bytes, run_concurrently, table
from shadowq_tools.local_cluster.cluster import LocalCluster

BODY_BYTES = 1_024
BYSTANDER_PAUSE_S = 0.005
USUAL_S = 10
NODE = "node-a"


def order(number: int) -> str:
    return f'"order": {number},'


class Bench:
    def __init__(self, cluster: LocalCluster, client: SqsClient) -> None:
        self.cluster, self.client = cluster, client
        self.filled: dict[str, int] = {}
        self._letters = base64.b64encode(random.randbytes(1 << 20)).decode()

    def _body(self, number: int) -> str:
        start = random.randrange(len(self._letters) - BODY_BYTES)
        return f'{{{order(number)} "note": "{self._letters[start : start + BODY_BYTES]}'[: BODY_BYTES - 2] + '"}'

    async def fill(self, queue: str, total: int, batch: int, callers: int) -> None:
        url, first = await self.client.create_queue(queue), self.filled.get(queue, 0)
        numbers, self.filled[queue] = count(first), total

        async def live() -> None:
            await self.client.send_batch(url, [self._body(next(numbers)) for _ in range(batch)])
            left = batch
            while left:
                if messages := await self.client.receive(url, left, 1):
                    await self.client.delete_batch(url, [one["ReceiptHandle"] for one in messages])
                    left -= len(messages)

        await run_concurrently(callers, live, calls=(total - first) // batch)

    async def beside(self, work: Callable[[], float]) -> tuple[float, float]:
        """Return what ``work`` does, and the p99 of sends to another queue meanwhile, in milliseconds."""
        url, timings = await self.client.create_queue("bystander"), Timings()
        working = asyncio.ensure_future(asyncio.to_thread(work))
        while not working.done():
            began_s = time.perf_counter()
            await self.client.send(url, "x")
            timings.seconds.append(time.perf_counter() - began_s)
            await asyncio.sleep(BYSTANDER_PAUSE_S)
        return working.result(), timings.quantile_ms(0.99)

    def first_result_s(self, queue: str, number: int) -> float:
        began_s = time.perf_counter()
        lines = self.cluster.admin.trace({"text": order(number), "queue": queue, "bodies": "1"})
        next(line for line in lines if line["type"] == "message")
        return time.perf_counter() - began_s

    def dump_s(self, queue: str) -> float:
        began_s = time.perf_counter()
        assert (
            sum(order(0) in str(line).replace("\\", "") for line in self.cluster.admin.read_log(queue, {"bodies": "1"}))
            == 1
        )
        return time.perf_counter() - began_s

    def undo_s(self, queue: str, **options: str) -> float:
        began_s = time.perf_counter()
        *_, end = self.cluster.admin.undo({"queue": queue, "since_ms": "1", **options})
        assert end["messages"] == self.filled[queue], end
        return time.perf_counter() - began_s

    def node_row(self, messages: int) -> list[str]:
        running_mib = resident_bytes(self.cluster.pids[NODE] or 0) / 2**20
        self.cluster.kill(NODE)
        began_s = time.perf_counter()
        self.cluster.restart(NODE)
        start_s = time.perf_counter() - began_s
        time.sleep(5)
        disk_mib = sum(path.stat().st_size for path in (self.cluster.data_dir / NODE).iterdir()) / 2**20
        started_mib = resident_bytes(self.cluster.pids[NODE] or 0) / 2**20
        return [f"{messages:,}", f"{disk_mib:,.0f}", f"{running_mib:.0f}", f"{started_mib:.0f}", f"{start_s:.1f}"]

    def readings(self, queue: str, *, is_longest: bool) -> Iterator[tuple[str, Callable[[], float]]]:
        yield "trace of the oldest", partial(self.first_result_s, queue, 0)
        if not is_longest:
            yield "dump of the log, searched by the client", partial(self.dump_s, queue)
            yield "undo --dry-run", partial(self.undo_s, queue, dry_run="1")

    async def rows(self, queue: str, *, is_longest: bool = False) -> list[list[str]]:
        total, rows = self.filled[queue], []
        _, usual_ms = await self.beside(lambda: time.sleep(USUAL_S) or 0.0)
        recent_s = median(self.first_result_s(queue, total - 1 - number) for number in range(100, 105))
        rows.append([queue, f"{total:,}", "trace of a recent one", f"{recent_s:.2f}", "", ""])
        for name, work in self.readings(queue, is_longest=is_longest):
            took_s, p99_ms = await self.beside(work)
            rows.append(
                [queue, f"{total:,}", name, f"{took_s:.1f}", f"{total / took_s:,.0f}", f"{p99_ms:.1f} / {usual_ms:.1f}"]
            )
        return rows


async def measure(cluster: LocalCluster, messages: int, singles: int) -> None:
    async with SqsClient(cluster.endpoints["a"]) as client:
        bench, rows, node_rows = Bench(cluster, client), [], []
        for total in messages // 10, messages:
            await bench.fill("batches", total, batch=10, callers=16)
            rows += await bench.rows("batches", is_longest=total == messages)
            node_rows.append(bench.node_row(total))
        await bench.fill("singles", singles, batch=1, callers=1)
        rows += await bench.rows("singles")
        took_s, p99_ms = await bench.beside(partial(bench.undo_s, "singles"))
        rows.append(["singles", f"{singles:,}", "undo", f"{took_s:.1f}", f"{singles / took_s:,.0f}", f"{p99_ms:.1f}"])
    print(table(["sent as", "messages", "reading", "seconds", "per second", "other queue's p99 / usual, ms"], rows))
    print(table(["messages", "disk, MiB", "memory, MiB", "after a start, MiB", "start, s"], node_rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=1_000_000, help="sent in batches of ten by 16 callers")
    parser.add_argument("--singles", type=int, default=30_000, help="sent one by one, so that each has three entries")
    options = parser.parse_args()
    print(python_build())
    with (
        tempfile.TemporaryDirectory() as data,
        LocalCluster(Path(data), regions="abc", port=0, encrypts=True) as cluster,
    ):
        asyncio.run(measure(cluster, options.messages, options.singles))


if __name__ == "__main__":
    main()
