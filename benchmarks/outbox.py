"""The transactional outbox beside Procrastinate, on the same PostgreSQL.

    python -m benchmarks.outbox [--backlog 100000] [--larger 10] [--seconds 150]

The cluster has three regions, 40 ms apart. The application, the database and one worker process are in the first.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from statistics import median, quantiles
from typing import IO, Any
from urllib.parse import quote

import psycopg

from benchmarks.harness.measuring import python_build, table
from shadowq import outbox
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from tests.postgres_server import PASSWORD, USER, PostgresServer

PROGRAMS = "benchmarks.harness.outbox_programs"
ROUND_TRIP_MS = 40
OURS, THEIRS = "ShadowQ", "Procrastinate"
WORKERS = {
    OURS: ["-m", "shadowq.worker", f"{PROGRAMS}:app"],
    THEIRS: ["-m", "procrastinate", f"--app={PROGRAMS}.peer", "--log-level=warning", "worker"],
}
COPIES = {
    OURS: """INSERT INTO shadowq_outbox (destination, body, attributes, create_with)
        SELECT destination, body, attributes, create_with FROM shadowq_outbox, generate_series(2, %s)""",
    THEIRS: """INSERT INTO procrastinate_jobs (queue_name, task_name, args)
        SELECT queue_name, task_name, args FROM procrastinate_jobs, generate_series(2, %s)""",
}


class Bench:
    def __init__(self, url: str, concurrency: dict[str, int]) -> None:
        os.environ["BENCH_DATABASE"] = url
        self._concurrency, self._programs = concurrency, import_module(PROGRAMS)
        self._connection = connection = psycopg.connect(url, autocommit=True)
        self._programs.peer.open().schema_manager.apply_schema()
        for statement in [*outbox.statements(sqlite=False), "CREATE TABLE orders (number bigint)"]:
            connection.execute(statement)
        self._submits: dict[str, Callable[..., Any]] = {
            OURS: self._programs.ours.using(transaction=connection).submit,
            THEIRS: self._programs.theirs.configure(connection=connection).defer,
        }

    def order(self, system: str, number: int) -> float:
        """Commit an order with its task, and return the time just before the commit."""
        with self._connection.transaction():
            self._connection.execute("INSERT INTO orders VALUES (%s)", [number])
            self._submits[system](number=number)
            return time.time()

    def empty(self) -> None:
        self._connection.execute("TRUNCATE orders, shadowq_outbox, procrastinate_jobs CASCADE")

    @contextlib.contextmanager
    def worker(self, system: str) -> Iterator[tuple[int, IO[str]]]:
        command = [sys.executable, *WORKERS[system], f"--concurrency={self._concurrency[system]}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
            assert process.stdout is not None
            try:
                yield process.pid, process.stdout
            finally:
                process.terminate()

    def transactions_ms(self, count: int) -> dict[str, list[float]]:
        """The systems take turns, so that both meet the same disk."""
        found: dict[str, list[float]] = {OURS: [], THEIRS: []}
        for number in range(count):
            for system, times in found.items():
                began_s = time.perf_counter()
                self.order(system, number)
                times.append(1000 * (time.perf_counter() - began_s))
        self.empty()
        return found

    def delays_ms(self, system: str, count: int) -> list[float]:
        """Orders come one at a time, after random pauses. The first tenth warms up."""
        found = []
        with self.worker(system) as (_, lines):
            for number in range(1, count + 1):
                time.sleep(random.uniform(0.05, 0.15))
                committed_s = self.order(system, number)
                found.append(1000 * (float(lines.readline().split()[2]) - committed_s))
        self.empty()
        return found[count // 10 :]

    def drain(self, system: str, backlog: int, seconds_max: float) -> list[str]:
        """The time runs from the worker's start. PostgreSQL has last seen the outbox empty, as it has a healthy one.

        Procrastinate gets fresh statistics.
        """
        self.order(OURS, 0)
        self._connection.execute(COPIES[OURS], [1000])
        self._connection.execute("DELETE FROM shadowq_outbox")
        self._connection.execute("VACUUM (ANALYZE, TRUNCATE false) shadowq_outbox")
        self.order(system, 0)
        self._connection.execute(COPIES[system], [backlog])
        self._connection.execute("VACUUM ANALYZE procrastinate_jobs")
        began_s, count, took_s = time.time(), 0, 0.0
        with self.worker(system) as (pid, lines):
            while count < backlog and took_s < seconds_max:
                _, counted, at_s = lines.readline().split()
                count, took_s = int(counted), float(at_s) - began_s
            peak_kib = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
        self.empty()
        return [system, f"{backlog:,}", f"{count:,}", f"{count / took_s:,.0f}", f"{int(peak_kib) / 1024:.0f}"]


def _spread(times: list[float]) -> list[str]:
    return [f"{median(times):.2f}", f"{quantiles(times, n=100)[-1]:.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--transactions", type=int, default=3000)
    add("--orders", type=int, default=200, help="for the time from a commit to its task's start")
    add("--backlog", type=int, default=100_000, help="a multiple of 1,000")
    add("--larger", type=int, default=10, help="ShadowQ also drains so many times the backlog; 0: it does not")
    add("--seconds", type=float, default=150, help="Procrastinate's drain ends after this time")
    add("--concurrency", type=int, nargs=2, default=[500, 10], metavar=(OURS, THEIRS))
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shadowq-outbox-")))
        server = stack.enter_context(PostgresServer())
        cluster = stack.enter_context(LocalCluster(folder, port=0, streams=True, distances=Distances(ROUND_TRIP_MS)))
        os.environ["SHADOWQ_GRPC"] = cluster.addresses("grpc")[cluster.regions[0]]
        url = f"postgresql://{USER}:{quote(PASSWORD, safe='')}@127.0.0.1:{server.port}/{server.new_database()}"
        bench = Bench(url, dict(zip(WORKERS, options.concurrency, strict=True)))
        stack.callback(import_module(PROGRAMS).peer.close)
        times = bench.transactions_ms(options.transactions)
        print(table(["a transaction, ms", "p50", "p99"], [[name, *_spread(one)] for name, one in times.items()]))
        delays = [[name, *_spread(bench.delays_ms(name, options.orders))] for name in WORKERS]
        print(table(["from commit to start, ms", "p50", "p99"], delays), flush=True)
        drains = [
            bench.drain(THEIRS, options.backlog, options.seconds),
            bench.drain(OURS, options.backlog, float("inf")),
        ]
        if options.larger:
            drains.append(bench.drain(OURS, options.larger * options.backlog, float("inf")))
        print(table(["drain", "backlog", "tasks run", "per second", "worker's peak MiB"], drains))


if __name__ == "__main__":
    print(python_build())
    main()
