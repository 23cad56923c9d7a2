"""How much reading the metrics slows down sends, with many queues.

    python -m benchmarks.scrapes [--queues 10000] [--rounds 8] [--seconds 15] [--intervals 1 15]

Starts a local cluster, and uses each queue once, so that it has an owner. Then one client sends: in turn while nobody
reads the metrics, and while the pages of all managers and nodes are read every so many seconds. Prometheus does
so every 15 to 60 seconds. The result is the ratio of the two, for each pair of measurements.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import subprocess
import tempfile
from collections.abc import Awaitable
from pathlib import Path
from statistics import median

import uvloop

from benchmarks.client import SqsClient
from benchmarks.measuring import Timings, python_build, run_concurrently, table
from benchmarks.queues import BODY, each, print_rate, use_once
from shadowq_tools.local_cluster.cluster import LocalCluster

QUANTILES = (0.5, 0.99, 0.999)


class Reader:
    """Reads all pages again and again, by curl, which hardly takes CPU time from the cluster and its client.

    ``seconds`` and ``sizes`` have how long each page took, and its bytes.
    """

    def __init__(self, pages: list[str]) -> None:
        self.seconds: list[float] = []
        self.sizes: list[int] = []
        self._pages = " ".join(pages)

    async def during(self, interval_s: float, work: Awaitable[Timings]) -> Timings:
        """Reads every ``interval_s`` seconds, from now until the work is done."""
        read = "curl -s -o /dev/null -w '%{time_total} %{size_download}\\n' $page"
        command = f"while :; do for page in {self._pages}; do {read}; done; sleep {interval_s}; done"
        process = await asyncio.create_subprocess_shell(command, stdout=subprocess.PIPE, start_new_session=True)
        try:
            timings = await work
        finally:
            os.killpg(process.pid, signal.SIGTERM)
        output, _ = await process.communicate()
        for line in output.decode().splitlines():
            seconds, size = line.split()
            self.seconds.append(float(seconds))
            self.sizes.append(int(size))
        return timings


async def run(data: Path, options: argparse.Namespace) -> None:
    with LocalCluster(data, port=0) as cluster:
        clients = [SqsClient(endpoint) for endpoint in cluster.endpoints.values()]
        names = [f"idle-{number}" for number in range(options.queues)]
        print_rate("created", await each(clients, names, lambda client, name: client.create_queue(name)))
        print_rate("used once", await each(clients, names, use_once))
        await asyncio.sleep(5.0)
        await compare(cluster, clients[0], rounds=options.rounds, seconds=options.seconds, intervals=options.intervals)
        for client in clients:
            await client.__aexit__()


async def compare(
    cluster: LocalCluster, client: SqsClient, *, rounds: int, seconds: float, intervals: list[float]
) -> None:
    """Prints the ratios."""
    members = [cluster.member(name) for name in cluster.names if cluster.member(name).kind != "etcd"]
    reader = Reader([f"http://127.0.0.1:{member.ports['link']}/metrics" for member in members])
    url = await client.create_queue("measured")

    async def sends() -> Timings:
        return await run_concurrently(1, lambda: client.send(url, BODY), seconds=seconds)

    await sends()
    ratios: dict[tuple[float, float], list[float]] = {}
    for _ in range(rounds):
        for interval_s in intervals:
            alone = await sends()
            read = await reader.during(interval_s, sends())
            for quantile in QUANTILES:
                ratio = read.quantile_ms(quantile) / alone.quantile_ms(quantile)
                ratios.setdefault((interval_s, quantile), []).append(ratio)
    rows = [
        [f"every {interval_s:g} s", f"p{100 * quantile:g}", *(f"{one(found):.2f}" for one in (median, min, max))]
        for (interval_s, quantile), found in ratios.items()
    ]
    print("\n" + table(["metrics are read", "send", "median", "min", "max"], rows))
    print(f"\n{len(reader.seconds)} pages of up to {max(reader.sizes):,} bytes", end="")
    print(f", each in {median(reader.seconds) * 1e3:.0f} ms (median), {max(reader.seconds) * 1e3:.0f} (max)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queues", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=15.0, help="of each measurement")
    parser.add_argument("--intervals", type=float, nargs="+", default=[1.0, 15.0], help="seconds between two scrapes")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shadowq-scrapes-") as folder:
        uvloop.run(run(Path(folder), options))


if __name__ == "__main__":
    print(python_build())
    main()
