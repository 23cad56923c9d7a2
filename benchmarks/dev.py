"""``shadowq dev`` compared with moto's server: what a developer or a test waits for.

    python -m benchmarks.dev [--rounds 5] [--operations 1000]

Each round starts a new process. The table has the medians. ShadowQ's code is compiled before, as pip compiles moto's.
"""

from __future__ import annotations

import argparse
import asyncio
import compileall
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

from benchmarks.client import SqsClient
from benchmarks.measuring import MIB, cpu_seconds, python_build, resident_bytes, run_concurrently, table
from benchmarks.spawning import HOST, end, installed_program, spawn
from shadowq_tools.local_cluster.ports import free_ports

BODY = "x" * 512
POLL_SECONDS = 0.005
PROJECT = Path(__file__).parents[1]
PACKAGES = ("shadowq", "shadow_nodes", "distribution_manager", "shadowq_dev", "shadowq_tools")


def commands(port: int) -> dict[str, list[str]]:
    found = {"shadowq dev": [sys.executable, "-m", "shadowq_dev", "--listen", f"{HOST}:{port}"]}
    moto = installed_program("moto_server")
    return found if moto is None else {**found, "moto_server": [moto, "-H", HOST, "-p", str(port)]}


async def measure(command: list[str], port: int, operations: int, log: Path) -> list[float]:
    """Until the first queue exists: seconds, CPU seconds, MiB. For a message: milliseconds, CPU ones.

    A message is sent, received and deleted.
    """
    started = time.perf_counter()
    process = spawn(command, log)
    try:
        async with SqsClient(f"http://{HOST}:{port}", 1) as client:
            url = ""
            while not url:
                with suppress(OSError):
                    url = await client.create_queue("orders")
                await asyncio.sleep(POLL_SECONDS)
            start = [time.perf_counter() - started, cpu_seconds(process.pid), resident_bytes(process.pid) / MIB]

            async def use() -> None:
                await client.send(url, BODY)
                (message,) = await client.receive(url)
                await client.delete(url, message["ReceiptHandle"])

            timings = await run_concurrently(1, use, calls=operations)
            message_cpu_ms = (cpu_seconds(process.pid) - start[1]) / operations * 1000
    finally:
        await end([process])
    return [*start, timings.quantile_ms(0.5), message_cpu_ms]


async def run(rounds: int, operations: int) -> None:
    for package in PACKAGES:
        compileall.compile_dir(PROJECT / package, quiet=1)
    found: dict[str, list[list[float]]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for _ in range(rounds):
            (port,) = free_ports(1)
            for name, command in commands(port).items():
                found.setdefault(name, []).append(await measure(command, port, operations, Path(folder, "log")))
    rows = []
    for name, measured in found.items():
        rows.append([name, *(f"{median(values):.2f}" for values in zip(*measured, strict=True))])
    print(table(["", "start, s", "CPU time, s", "memory, MiB", "cycle, ms", "CPU time, ms"], rows))


if __name__ == "__main__":
    print(python_build())
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--operations", type=int, default=1000)
    options = parser.parse_args()
    asyncio.run(run(options.rounds, options.operations))
