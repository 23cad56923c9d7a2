"""Compares ShadowQ with other queues, and with minimal servers: python -m benchmarks.compare [--quick].

The results are the median of the rounds, the minimum and the maximum. ShadowQ's ratio to another system is taken per
round. Rates are in messages, not calls. A cycle is a send, a receive and a delete. The results go to
benchmarks/results/: raw as .json, the tables as .txt, and a plot as .png if matplotlib is installed.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import tempfile
from pathlib import Path

import uvloop

from benchmarks.harness import machine_limits, wrk
from benchmarks.harness.distant_systems import DISTANCE_MS, distant_systems
from benchmarks.harness.peers import Nats, Rabbit
from benchmarks.harness.report import plot, text_of
from benchmarks.harness.rounds import Comparison, Pace
from benchmarks.harness.spawning import Absent
from benchmarks.harness.systems import Bare, Moto, Noop, ShadowQ, ShadowQOnPostgres, ShadowQWithTls, System
from benchmarks.harness.workloads import CYCLE, QUICK, SEND, SMOKE, TAKE, WORKLOADS, Result, Workload

SYSTEMS: dict[str, type[System]] = {
    "shadowq": ShadowQ,
    "postgresql": ShadowQOnPostgres,
    "nats": Nats,
    "rabbitmq": Rabbit,
    "moto": Moto,
    "bare": Bare,
    "http": Noop,
}
WRK = "wrk"
KINDS = [SEND, TAKE, CYCLE, WRK]
RESULTS = Path(__file__).parent / "results"
QUICK_SECONDS_MAX = 100.0
"""A quick run starts no new round after this time. So it has fewer rounds on a busy machine."""


def workloads_of(options: argparse.Namespace) -> list[Workload]:
    if options.quick or options.smoke:
        return SMOKE if options.smoke else QUICK
    return [workload for name in options.workloads for workload in WORKLOADS[name]]


async def run(options: argparse.Namespace, systems: list[System]) -> Result:
    pace = Pace(
        options.rounds or (1 if options.smoke else 3 if options.quick else 5),
        options.seconds or (0.1 if options.smoke else 0.5 if options.quick else 2.0),
        options.many_queues_seconds,
        QUICK_SECONDS_MAX if options.quick else float("inf"),
    )
    with_wrk = WRK in options.kinds and wrk.installed() and not options.tls  # wrk cannot sign
    comparison = Comparison(pace, with_wrk=with_wrk, keep=options.keep)
    report = comparison.report
    report["distance_ms"] = options.distance_ms
    if not wrk.installed():
        report["absent"][WRK] = "wrk is not installed: apt-get install wrk"
    with tempfile.TemporaryDirectory(prefix="shadowq-compare-") as folder:
        report["machine_limits"] = await machine_limits.measure(Path(folder))
    plan = {}
    for workload in workloads_of(options):
        for system in systems:
            too_slow = options.quick and system.slow and workload.batch > 1
            if reason := "too slow for a quick run" if too_slow else workload.left_out_by(system):
                report["left_out"].append(f"{workload}: {system.name}: {reason}")
            else:
                plan[workload, system] = options.kinds
    return await comparison.run(plan)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="the main table, in under three minutes")
    parser.add_argument(
        "--smoke", action="store_true", help="one short round of every kind of workload, to see that everything works"
    )
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="default: all")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="default: all")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS, help="default: all; wrk makes single sends")
    parser.add_argument(
        "--distance-ms",
        type=int,
        choices=[0, DISTANCE_MS],
        default=0,
        help="round trip to the other regions; needs root, and runs only shadowq, nats and rabbitmq",
    )
    parser.add_argument(
        "--tls",
        action="store_true",
        help="TLS for clients and links, and signatures on ShadowQ; runs only shadowq, nats and rabbitmq, without wrk",
    )
    parser.add_argument("--rounds", type=int, help="5, or 3 if quick")
    parser.add_argument("--seconds", type=float, help="of each measurement: 2, or 0.5 if quick")
    parser.add_argument("--many-queues-seconds", type=float, default=5.0, help="the same with 100 queues or more: 5")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the servers' data and logs there")
    options = parser.parse_args()
    if options.tls and options.distance_ms:
        parser.error("--tls does not work with --distance-ms")
    chosen = [SYSTEMS[name]() for name in options.systems]
    near: list[System] = [ShadowQWithTls(), Nats(tls=True), Rabbit(tls=True)] if options.tls else chosen
    try:
        with distant_systems() if options.distance_ms else contextlib.nullcontext(near) as systems:
            wanted = [system for system in systems if system.name in {one.name for one in chosen}]
            if not wanted:
                parser.error(f"none of these systems runs with {'--tls' if options.tls else '--distance-ms'}")
            report = uvloop.run(run(options, wanted))
    except Absent as error:
        parser.exit(1, f"cannot run: {error}\n")
    RESULTS.mkdir(exist_ok=True)
    path = RESULTS / f"compare-{report['began'].replace(':', '')}.json"
    path.write_text(json.dumps(report, indent=1), encoding="utf-8")
    text = text_of(report, ShadowQ.name)
    path.with_suffix(".txt").write_text(text, encoding="utf-8")
    plotted = plot(report, path.with_suffix(".png"))
    print(f"\n{text}\nraw: {path}{', plot: .png' if plotted else '; no plot: matplotlib is not installed'}")


if __name__ == "__main__":
    main()
