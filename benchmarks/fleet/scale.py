"""Compares the everyday load that one and two managers and nodes per region carry, if each process has a slow core.

Needs root on Linux, and the CPU controller of cgroup v1 or v2. Each size runs alone, in a new cluster: first at one
rate without quotas, then with quotas in a search for its highest rate. The exit status is 1 if a size could not be
measured. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.fleet import testbed
from benchmarks.fleet.cases import LEAD_IN_S, Case
from benchmarks.fleet.clusters import ShadowQ
from benchmarks.fleet.generator import Generator
from benchmarks.fleet.results import Row
from benchmarks.fleet.workload import Workload
from benchmarks.harness import cgroups
from benchmarks.harness.command_line import exit_status, hardware, positive, print_head, print_row, processes_for
from benchmarks.harness.measuring import cpu_seconds
from benchmarks.harness.network import REGIONS, Processes

KINDS = ("manager", "node")
ROLES = (*KINDS, "etcd", "generator", "network")
STRIDE = 1.4
RESOLUTION = 1.06
"""The search ends when the lowest rate that was missed is within this factor of the highest that was carried."""
RATE_MIN = 10
RECOVERY_S = 5.0
"""After a miss, the cluster gets this long to finish its deletes, and to take back the consumers that it lost."""
EVEN_SHARE_MIN = 0.5
"""Each process must have this much of an even share of its region's sends."""
IDLE_CORES_MIN = 0.2
"""With less idle time, processes wait for the machine as well as for their quotas."""
UNLIMITED, CARRIED, MISSED = "no quota", "carried", "missed"
HEADS = (
    *("messages/s", "result", "delivery p50", "delivery p99", "failed", "missing", *ROLES, "idle"),
    *("busiest manager", "busiest node", "remarks"),
)
LEGEND = (
    "Times are in seconds, and CPU time is in cores, summed over the processes of a kind. Idle is the machine's.\n"
    "Under a quota, a busiest process also has the share of its quota that it used, and of the periods in which it was"
    " throttled.\nThe rate 0 shows the fixed cost."
)


def next_rate(first: int, carried: int, missed: int) -> int | None:
    """Strides until one rate is carried and one missed, and then bisects. 0 stands for no such rate so far."""
    if not missed:
        return round(carried * STRIDE) or first
    if not carried:
        return rate if (rate := round(missed / STRIDE)) >= RATE_MIN else None
    return round((carried * missed) ** 0.5) if missed > max(carried * RESOLUTION, carried + 1) else None


def holdings(queues: Iterable[Mapping[str, Any]], workload: Workload) -> tuple[Counter[str], Counter[str]]:
    """Returns how many queues each manager owns and each node stores, and those queues' percentage of all sends."""
    weights = {name: 1 / rank for rank, name in enumerate(workload.homes(), 1)}
    total, counts, percents = sum(weights.values()), Counter[str](), Counter[str]()
    for queue in queues:
        for name in (queue["owner"], *(replica["node"] for replica in queue["replicas"])):
            counts[name] += 1
            percents[name] += 100 * weights[queue["name"]] / total
    return counts, percents


def underused(names: Iterable[str], percents: Counter[str]) -> list[str]:
    """The processes of one kind in one region have the same name up to a dot."""
    peers = {name: [other for other in names if other.split(".")[0] == name.split(".")[0]] for name in names}
    even = {name: sum(percents[other] for other in others) / len(others) for name, others in peers.items()}
    return [name for name in names if percents[name] < EVEN_SHARE_MIN * even[name]]


def idle_seconds() -> float:
    """Includes the time in which a core only waits for a disk."""
    idle, disk = Path("/proc/stat").read_text(encoding="ascii").split()[4:6]
    return (int(idle) + int(disk)) / os.sysconf("SC_CLK_TCK")


@dataclass
class Search:
    """Runs in the generator's process, and prints as it goes. ``groups`` has each process's control group."""

    cluster: ShadowQ
    groups: dict[str, Path]
    options: argparse.Namespace
    end_s: float

    async def run(self, generator: Generator, _: Processes) -> AsyncIterator[Row]:
        options = self.options
        await generator.connect(generator.workload.places(REGIONS))
        await generator.warm_up()
        row = await self._measure(generator, options.rate, options.settle_s)
        spread_by_s = time.monotonic() + options.settle_s
        while names := await self._print_spread(generator.workload, row):
            if time.monotonic() > spread_by_s:
                raise SystemExit(f"the queues are not spread: {', '.join(names)} would get too few sends")
            row = await self._measure(generator, options.rate)
        row.phase = UNLIMITED
        print_head(*HEADS)
        yield self._printed(row)
        for group in self.groups.values():
            cgroups.set_cpu(group, options.quota)
        row = await self._measure(generator, 0)
        row.phase = "waiting"
        yield self._printed(row)
        carried = missed = 0
        while rate := next_rate(options.first_rate, carried, missed):
            if time.monotonic() + RECOVERY_S + LEAD_IN_S + options.seconds > self.end_s:
                print("\nThe time is up, so the search is unfinished.", flush=True)
                break
            if row.phase == MISSED:
                await asyncio.sleep(RECOVERY_S)
            row = await self._measure(generator, rate)
            is_whole = not row.faults and "consumers not connected" not in row.figures
            if is_whole and (row.delivery_p99_s or 0) <= options.p99_max:
                row.phase, carried = CARRIED, rate
            else:
                row.phase, missed = MISSED, rate
            yield self._printed(row)
        for group in self.groups.values():
            cgroups.set_cpu(group, None)
        await self._print_spread(generator.workload, row)

    async def _measure(self, generator: Generator, rate: int, lead_in_s: float = LEAD_IN_S) -> Row:
        """Adds to the row's cores those of each process, the idle ones, and each process's throttled share."""
        rates: dict[str, float] = {}

        async def window() -> None:
            start_s, before = time.monotonic(), self._seconds()
            await asyncio.sleep(self.options.seconds)
            seconds = time.monotonic() - start_s
            rates.update({name: (after - before[name]) / seconds for name, after in self._seconds().items()})

        row = await generator.measure(rate, window, lead_in_s)
        row.cores |= rates
        return row

    def _seconds(self) -> dict[str, float]:
        period_s, seconds = cgroups.period_us(self.options.quota) / 1e6, {"idle": idle_seconds()}
        for name, pid in self.cluster.pids.items():
            seconds[name] = cpu_seconds(pid)
            seconds[f"throttled {name}"] = cgroups.throttled_periods(self.groups[name]) * period_s
        return seconds

    async def _print_spread(self, workload: Workload, row: Row) -> list[str]:
        """Returns the processes that have too little to do."""
        counts, percents = holdings(await asyncio.to_thread(self.cluster.queues), workload)
        names = sorted(self.groups)
        print()
        print_head("", *names)
        print_row("queues owned or stored", *(counts[name] for name in names))
        print_row("their share of all sends", *(f"{percents[name]:.0f} %" for name in names))
        print_row(f"cores at {row.rate} messages/s", *(f"{row.cores[name]:.3f}" for name in names))
        print(flush=True)
        return underused(names, percents)

    def _printed(self, row: Row) -> Row:
        def described(name: str) -> str:
            used, throttled = row.cores[name] / self.options.quota, row.cores[f"throttled {name}"]
            return f"{name} {row.cores[name]:.3f}" + (f", {used:.0%}, {throttled:.0%}" * (row.phase != UNLIMITED))

        times = (f"{one:.2f}" if one else "" for one in (row.delivery_p50_s, row.delivery_p99_s))
        cores = (f"{row.cores[role]:.2f}" for role in (*ROLES, "idle"))
        processes = (described(busiest(row, kind)) for kind in KINDS)
        print_row(row.rate, row.phase, *times, sum(row.failed.values()), row.missing, *cores, *processes, row.remarks)
        return row


def busiest(row: Row, kind: str) -> str:
    return max((name for name in row.cores if name.startswith(f"{kind}-")), key=row.cores.__getitem__)


def measure(per_region: int, options: argparse.Namespace, end_s: float) -> list[Row]:
    """This process makes and removes the groups, because the generator may be killed. Raises Absent, RuntimeError."""
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(testbed.new_network())
        processes = stack.enter_context(processes_for(f"scale-{per_region}", network, options.keep))
        cluster = ShadowQ(processes, per_region=per_region)
        testbed.start(processes, cluster, options.workload)
        groups = {name: stack.enter_context(cgroups.slow_cpu(pid, None)) for name, pid in cluster.pids.items()}
        case = Case(Search(cluster, groups, options, end_s).run, options.workload)
        return list(testbed.measure(processes, cluster, case))


def conclude(results: Mapping[int, list[Row]]) -> None:
    """Compares each size with the first."""
    first = next(iter(results.values()))
    for per_region, rows in results.items():
        carried, base = (max((row.rate for row in one if row.phase == CARRIED), default=0) for one in (rows, first))
        miss = min((row for row in rows if row.phase == MISSED), key=lambda row: row.rate, default=None)
        gain = f", {carried / base:.2f} times as many" if base and rows is not first else ""
        print(f"N={per_region}: carries {carried} messages/s{gain}, and misses {miss.rate if miss else 'no rate'}.")
        if miss and miss.cores["idle"] < IDLE_CORES_MIN:
            print(f"  Only {miss.cores['idle']:.2f} cores were idle at that miss, so the machine may be the limit.")
        for kind in KINDS:
            cores, base_cores = (one[0].cores[busiest(one[0], kind)] for one in (rows, first))
            gain = f", a gain of {base_cores / cores:.2f}" if rows is not first else ""
            print(f"  Without quotas, at {rows[0].rate} messages/s, the busiest {kind} takes {cores:.3f} cores{gain}.")


def run(options: argparse.Namespace) -> bool:
    workload, results, end_s = options.workload, {}, time.monotonic()
    testbed.require_open_files(workload)
    print(f"{hardware()}.\n{workload.queues} queues and {workload.consumers} consumers.")
    print(f"Each manager and node gets {options.quota} cores, in periods of {cgroups.period_us(options.quota)} µs.")
    print(f"A rate is carried if nothing fails or is missing, and the delivery p99 is within {options.p99_max} s.")
    print(LEGEND)
    for per_region in options.processes:
        print(f"\nN={per_region} managers and nodes in each region", flush=True)
        end_s += options.search_s
        try:
            results[per_region] = measure(per_region, options, end_s)
        except RuntimeError as error:
            print(f"N={per_region} could not be measured: {error}")
            return False
    conclude(results)
    return True


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.fleet.scale", description=__doc__)

    def add(name: str, default: object, about: str, **more: Any) -> None:
        parser.add_argument(name, default=default, help=f"{about} (default: {default})", **{"type": positive} | more)

    add("--processes", [1, 2], "managers, and nodes, in each region", type=int, nargs="+", choices=range(1, 9))
    add("--quota", 0.125, "cores for each process")
    add("--p99-max", 1.0, "seconds from the start of a send until its delivery")
    add("--rate", 100, "messages a second without quotas", type=int)
    add("--settle-s", 40.0, "how long that rate runs unmeasured, while the managers balance their queues")
    add("--first-rate", 140, "where the search starts", type=int)
    add("--seconds", Workload().seconds, "for each rate")
    add("--search-s", 270.0, "the time for each size, which also gets what earlier ones have left")
    add("--queues", Workload().queues, "how many", type=int)
    add("--consumers", Workload().consumers, "how many", type=int)
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the logs and the data there")
    options = parser.parse_args()
    if not 0 < options.queues <= options.consumers or min(options.rate, options.first_rate) < RATE_MIN:
        parser.error(f"there must be a queue, each queue needs a consumer, and rates start at {RATE_MIN}")
    if not 0.001 <= options.quota <= 1:
        parser.error("a quota is from 0.001 to 1")
    options.workload = Workload(options.queues, options.consumers)
    return options


if __name__ == "__main__":
    arguments = parse()
    sys.exit(exit_status(lambda: run(arguments)))
