"""Damages the files of a local cluster under load, and measures what scrubbing and encryption cost.

    python -m benchmarks.data_at_rest flips region-down files rotation [--mib 1024] [--body 16384] [--flips 100]
    python -m benchmarks.data_at_rest cost --mib 128 --body 512 [--rounds 54] [--seconds 1]
    python -m benchmarks.data_at_rest memory --mib 5000 --body 512

Each case has a cluster of its own, with a backlog. Calls are never retried. A case fails if a call does, if a node
ends, if damage remains, or if a message is lost or altered.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import re
import secrets
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import cycle, islice, permutations
from pathlib import Path
from statistics import mean, stdev

import uvloop

from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import by_kind, cpu_seconds, peak_resident_bytes, run_concurrently, table
from shadowq.admin import routes
from shadowq.admin.storage import NodeStorage
from shadowq.protocol.limits import MIB
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands

NODES = ("node-a", "node-b", "node-c")
MARK = "marked-body-"
BATCH = 10
CALLERS = 8
LOAD_PAUSE_S = 0.05
WAIT_SECONDS_MAX = 1_800
WITH_READ_ERRORS = """
import errno, os, runpy
pread = os.pread
def failing(descriptor, *place):
    if os.fstat(descriptor).st_mode & 0o100:
        raise OSError(errno.EIO, "Input/output error")
    return pread(descriptor, *place)
os.pread = failing
runpy.run_module("shadow_nodes", run_name="__main__")
"""
"""A node that cannot read the files that are marked as executable."""
WITH_SCRUB_SWITCH = """
import asyncio, runpy
from shadow_nodes.scrubber import Scrubber
rest = Scrubber._rest
async def switched(self, seconds):
    await rest(self, seconds)
    while not (self._path.parents[1] / "on").exists():
        await asyncio.sleep(0.05)
Scrubber._rest, Scrubber._is_due = switched, lambda self: (self._path.parents[1] / "on").exists()
runpy.run_module("shadow_nodes", run_name="__main__")
"""
"""A node that scrubs, at its usual pace, while the cluster's directory has the file ``on``."""


class NodeCommands(Commands):
    def __init__(self, settings: list[str], program: str) -> None:
        super().__init__()
        self._settings, self._program = settings, program

    def node(self, *arguments: object) -> list[str]:
        command = [*super().node(*arguments), *self._settings]
        at = command.index("-m")
        return [*command[:at], "-c", self._program, *command[at + 2 :]] if self._program else command


class Bench:
    """``owed``: the numbers of the messages that are acknowledged, and not yet received."""

    def __init__(self, cluster: LocalCluster, client: SqsClient, url: str, body_bytes: int) -> None:
        self.cluster, self.client, self.url, self.body_bytes = cluster, client, url, body_bytes
        self.sent = 0
        self.owed: set[int] = set()

    def body(self, number: int) -> str:
        return f"{MARK}{number:09}".ljust(self.body_bytes, ".")

    async def send(self) -> None:
        numbers = range(self.sent, self.sent + BATCH)
        self.sent += BATCH
        self.owed.update(numbers)
        assert not (await self.client.send_batch(self.url, list(map(self.body, numbers)))).get("Failed")

    async def receive(self) -> int:
        messages = await self.client.receive(self.url, BATCH, 2)
        for one in messages:
            number = int(one["Body"].removeprefix(MARK)[:9])
            assert one["Body"] == self.body(number), f"message {number} is altered"
            self.owed.remove(number)
        if messages:
            handles = [one["ReceiptHandle"] for one in messages]
            assert not (await self.client.delete_batch(self.url, handles)).get("Failed")
        return len(messages)

    async def cycle(self) -> None:
        await self.send()
        await self.receive()

    async def under_load(self, work: Callable[[], str]) -> None:
        """Runs it in a thread, and then receives all messages."""
        done, longest_s = asyncio.create_task(asyncio.to_thread(work)), 0.0
        while not done.done():
            began_s = time.monotonic()
            await self.cycle()
            longest_s = max(longest_s, time.monotonic() - began_s)
            await asyncio.sleep(LOAD_PAUSE_S)
        outcome = await done

        async def drain() -> None:
            while await self.receive():
                pass

        await asyncio.gather(*(drain() for _ in range(CALLERS)))
        assert not self.owed, f"{len(self.owed)} messages are lost"
        print(f"{outcome}. All {self.sent:,} messages arrived. The slowest send, receive and delete: {longest_s:.2f} s")

    def wait(self, condition: Callable[[NodeStorage], object], nodes: int = len(NODES)) -> list[NodeStorage]:
        until_s = time.monotonic() + WAIT_SECONDS_MAX
        while sum(map(bool, map(condition, found := self.cluster.admin.call(routes.STORAGE())["nodes"]))) < nodes:
            assert time.monotonic() < until_s, found
            assert sum(bool(self.cluster.pids[node]) for node in NODES) >= nodes, "a node has ended"
            time.sleep(0.2)
        return found

    def scrub(self, nodes: int = len(NODES)) -> list[tuple[int, int]]:
        """Returns (repaired records, resynced replicas) of each node."""
        began_ms = int(time.time() * 1000)
        self.cluster.admin.call(routes.SCRUB())
        found = self.wait(lambda node: (node["scrubbed_ms"] or 0) >= began_ms and not node["damaged"], nodes)
        assert not any(node["lost"] for node in found)
        return [(node["repaired"], node["resynced"]) for node in found]

    def repair(self, nodes: int = len(NODES)) -> str:
        counts = self.scrub(nodes)
        assert self.scrub(nodes) == counts, "a second scrub has found more"
        return f"repaired (records, replicas) by node: {counts}"

    def cpu_seconds(self) -> float:
        return sum(by_kind(self.cluster, cpu_seconds).values())

    def segments(self, node: str) -> list[Path]:
        return sorted((self.cluster.data_dir / node).glob("segment-*"))

    def flip(self, node: str, numbers: set[int]) -> None:
        for path in self.segments(node):
            with path.open("r+b") as file:
                data = file.read()
                for found in re.finditer(rf"{MARK}(\d{{9}})".encode(), data):
                    if int(found[1]) in numbers:
                        at = found.start() + random.randrange(self.body_bytes)
                        os.pwrite(file.fileno(), bytes([data[at] ^ 1 << random.randrange(8)]), at)

    def assert_encrypted(self) -> None:
        for path in (path for node in NODES for path in (self.cluster.data_dir / node).iterdir()):
            with suppress(FileNotFoundError):
                assert MARK.encode() not in path.read_bytes(), path


@asynccontextmanager
async def backlog(options: argparse.Namespace, *settings: str, program: str = "") -> AsyncIterator[Bench]:
    commands = NodeCommands(list(settings), program)
    with (
        tempfile.TemporaryDirectory() as data,
        LocalCluster(Path(data), regions="abc", port=0, commands=commands) as cluster,
    ):
        async with SqsClient(cluster.endpoints["a"]) as client:
            url = await client.create_queue("backlog", VisibilityTimeout="3600", ShadowFactor="2")
            bench = Bench(cluster, client, url, options.body)
            await run_concurrently(CALLERS, bench.send, calls=options.mib * MIB // options.body // BATCH)
            yield bench


def forget_bodies(bench: Bench) -> None:
    """Otherwise the nodes would repair many from their memory."""
    for node in NODES:
        bench.cluster.restart(node)


async def flips(options: argparse.Namespace) -> None:
    """Half of a node's damaged messages are damaged on another node, too."""
    async with backlog(options) as bench:
        forget_bodies(bench)
        step = options.flips * 3 // 4
        numbers = random.sample(range(bench.sent), 3 * step) * 2
        for index, node in enumerate(NODES):
            bench.flip(node, set(numbers[index * step :][: options.flips]))
        await bench.under_load(bench.repair)


async def region_down(options: argparse.Namespace) -> None:
    async with backlog(options) as bench:
        forget_bodies(bench)
        bench.cluster.kill("node-c", "manager-c")
        numbers = random.sample(range(bench.sent), 2 * options.flips)
        bench.flip("node-a", set(numbers[::2]))
        bench.flip("node-b", set(numbers[1::2]))
        await bench.under_load(lambda: bench.repair(2))


async def files(options: argparse.Namespace) -> None:
    async with backlog(options, program=WITH_READ_ERRORS) as bench:
        forget_bodies(bench)
        a, b, c = map(bench.segments, NODES)
        with a[0].open("r+b") as file:
            for offset in range(0, a[0].stat().st_size, MIB):
                os.pwrite(file.fileno(), bytes(64 * 1024), offset)
        os.truncate(b[0], MIB)
        c[-2].unlink()
        a[-2].chmod(0o700)
        await bench.under_load(bench.repair)


def has_one_key(node: NodeStorage) -> bool:
    return node["keys_in_use"] == [node["key"]]


async def rotation(options: argparse.Namespace) -> None:
    def rotate() -> str:
        old_id, new = bench.wait(has_one_key)[0]["key"], secrets.token_hex(32)
        options.key.write_text(f"{new}\n{options.key.read_text()}")
        bench.wait(lambda node: node["node"] == "node-a" and node["scrub"] and node["scrub"]["read_bytes"], 1)
        bench.cluster.kill("node-a")
        bench.assert_encrypted()
        bench.cluster.restart("node-a")
        bench.wait(lambda node: has_one_key(node) and node["key"] != old_id)
        options.key.write_text(new)
        bench.cluster.restart("node-a")
        bench.assert_encrypted()
        return "no file has a marked body, after kill -9 during a rotation or after its end"

    async with backlog(options, f"--encryption-key-file={options.key}") as bench:
        await bench.under_load(rotate)


async def cost(options: argparse.Namespace) -> None:
    """Sends to the backlog and receives from it. The variants take short turns, since a machine's speed drifts."""
    rates: dict[str, list[float]] = defaultdict(list)
    cpu_us: dict[str, list[float]] = defaultdict(list)
    async with (
        backlog(options, program=WITH_SCRUB_SWITCH) as plain,
        backlog(options, f"--encryption-key-file={options.key}") as encrypted,
    ):
        encrypted.wait(lambda node: has_one_key(node) and not node["scrub"])
        variants, switch = {"plain": plain, "scrubbing": plain, "encrypted": encrypted}, plain.cluster.data_dir / "on"
        for order in islice(cycle(permutations(variants)), options.rounds):
            for name in order:
                bench = variants[name]
                switch.touch() if name == "scrubbing" else switch.unlink(missing_ok=True)
                sent, used_s = bench.sent, bench.cpu_seconds()
                timings = await run_concurrently(CALLERS, bench.cycle, seconds=options.seconds)
                rates[name].append(BATCH * timings.per_second)
                cpu_us[name].append((bench.cpu_seconds() - used_s) / (bench.sent - sent) * 1e6)
        assert all(node["scrub"] and node["scrub"]["read_bytes"] for node in plain.wait(bool)), "raise --mib"
    rows, base = [], mean(rates["plain"])
    for name, found in rates.items():
        costs = [(other - rate) / base for rate, other in zip(found, rates["plain"], strict=True)]
        error = stdev(costs) / len(costs) ** 0.5
        rows.append([name, f"{mean(found):,.0f}", f"{mean(costs):.1%}", f"{error:.1%}", f"{mean(cpu_us[name]):.1f}"])
    print(table(["", "messages/s", "cost", "standard error", "CPU µs/message"], rows))


async def memory(options: argparse.Namespace) -> None:
    async with backlog(options, f"--encryption-key-file={options.key}") as bench:
        bench.scrub()
        peak = max(peak_resident_bytes(bench.cluster.pids[node]) for node in NODES)
        print(f"{bench.sent:,} messages, encrypted and scrubbed: a node took {peak / MIB:.0f} MiB at most")


CASES = {case.__name__.replace("_", "-"): case for case in (flips, region_down, files, rotation, cost, memory)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="+", choices=CASES)
    for name, default in {"mib": 1024, "body": 16384, "flips": 100, "rounds": 54, "seconds": 1}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as keys:
        options.key = Path(keys, "key")
        options.key.write_text(secrets.token_hex(32))
        for case in options.cases:
            print(f"{case}:", flush=True)
            uvloop.run(CASES[case](options))


if __name__ == "__main__":
    main()
