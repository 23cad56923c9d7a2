"""ShadowQ's throughput targets, as ratios to NATS JetStream R3 or to ShadowQ with one queue.

    python -m benchmarks.targets [--rounds 5] [ROW ...]

512 bytes, three replicas, fsync before the answer, 64 calls in flight. Each result is the median of the rounds' ratios.
benchmarks.celery_brokers measures Celery, and benchmarks.workers the Work stream.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from statistics import median
from typing import NamedTuple

import uvloop

from benchmarks.measuring import table
from benchmarks.peers import Nats
from benchmarks.report import grouped, ratios_of
from benchmarks.rounds import Comparison, Pace, Plan
from benchmarks.systems import ShadowQ, System
from benchmarks.workloads import CYCLE, SEND, Result, Workload

ONE, HUNDRED, THOUSAND = (Workload(64, queues=queues) for queues in (1, 100, 1_000))


class Target(NamedTuple):
    """The least ratio of ShadowQ's rate to that of NATS."""

    ratio: float
    kind: str
    workload: Workload

    def sides(self) -> list[tuple[Workload, type[System]]]:
        return [(self.workload, ShadowQ), (self.workload, Nats)]


TARGETS = {
    "sends": Target(1.23, SEND, ONE),
    "cycles": Target(1.4, CYCLE, ONE),
    "cycles-batched": Target(3, CYCLE, Workload(64, 10)),
    "sends-1000": Target(1.2, SEND, THOUSAND),
    "cycles-1000": Target(1.2, CYCLE, THOUSAND),
    "sends-100": Target(1.2, SEND, HUNDRED),
    "cycles-100": Target(1.2, CYCLE, HUNDRED),
}


def plan_of(names: list[str]) -> Plan:
    systems = {ShadowQ: ShadowQ(), Nats: Nats()}
    plan: dict[tuple[Workload, System], set[str]] = {}
    for name in names:
        for workload, system in TARGETS[name].sides():
            plan.setdefault((workload, systems[system]), set()).add(TARGETS[name].kind)
    return plan


def row_of(name: str, report: Result) -> list[object]:
    target, groups = TARGETS[name], grouped(report)
    sides = [groups.get((target.kind, str(workload)), {}).get(system.name, []) for workload, system in target.sides()]
    if not (ratios := ratios_of(*sides)):
        return [name, target.ratio, "not measured", "", "", "", ""]
    rates = (f"{median(item['per_second'] for item in side):,.0f}" for side in sides)
    return [name, target.ratio, *(f"{one(ratios):.2f}" for one in (median, min, max)), *rates]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", default=list(TARGETS), help=f"default: {', '.join(TARGETS)}")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each measurement with one queue: 2")
    parser.add_argument("--many-queues-seconds", type=float, default=5.0, help="of the other measurements: 5")
    parser.add_argument("--results", type=Path, help="measure nothing, and read this .json of benchmarks.compare")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the servers' data and logs there")
    options = parser.parse_args()
    if unknown := [name for name in options.rows if name not in TARGETS]:
        parser.error(f"unknown row {unknown[0]!r}: choose from {', '.join(TARGETS)}")
    if options.results:
        report = json.loads(options.results.read_bytes())
    else:
        pace = Pace(options.rounds, options.seconds, options.many_queues_seconds)
        report = uvloop.run(Comparison(pace, keep=options.keep).run(plan_of(options.rows)))
    print(report["machine"])
    heads = ["row", "target", "median ratio", "min", "max", "messages/s", "NATS, messages/s"]
    print(table(heads, [row_of(name, report) for name in options.rows]))


if __name__ == "__main__":
    main()
