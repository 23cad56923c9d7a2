"""Goodput and latency when clients offer more than a link, a CPU or a disk can take.

Needs root on Linux. Prints a Markdown table, and writes its figures and a plot to benchmarks/results/. Each row has a
new cluster. The exit status is 1 if a row could not be measured. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from benchmarks.failover.command_line import (
    SYSTEMS,
    exit_status,
    hardware,
    positive,
    print_head,
    print_row,
    processes_for,
)
from benchmarks.failover.network import REGIONS, Network
from benchmarks.overload.cases import CASES, COMPARED
from benchmarks.overload.results import HEADS, Row, plot, row_of
from benchmarks.overload.testbed import Settings, Testbed
from benchmarks.spawning import Absent
from shadowq.client.admin import ClusterError

RESULTS = Path(__file__).parent.with_name("results")
MTU = 8_500
"""Jumbo frames: with small packets, the network's own process would need much of a core."""
CONGESTION_CONTROL = Path("/proc/sys/net/ipv4/tcp_congestion_control")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.overload", description=__doc__)
    add = parser.add_argument
    add("cases", nargs="*", default=list(CASES), metavar="CASE", help=f"default: all of {', '.join(CASES)}")
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help=f"for the case {COMPARED}")
    add("--loads", nargs="+", type=positive, metavar="TIMES", help="multiples of the capacity (default: the case's)")
    add("--seconds", type=positive, default=15.0, help="of a steady load or a flood (default: 15)")
    add("--clients", choices=REGIONS, help="the clients' region (default: the case's)")
    add("--quiet-bytes", type=int, default=512, help="the size of the quiet queue's messages (default: 512)")
    add("--quiet-in", choices=REGIONS, help="the region of the quiet queue's client (default: the other clients')")
    add("--queues", type=int, help="how many share the load (default: the case's)")
    add("--consumers", type=int, default=0, help="of ShadowQ's loud queues (default: none)")
    add("--consumers-in", choices=REGIONS, help="their region (default: the clients')")
    add("--body-bytes", type=int, help="default: the case's")
    add("--link-mbit", type=positive, default=100.0, help="Mbit/s of a scarce link (default: 100)")
    add("--thin-mbit", type=positive, help="the same for the links of region c (default: as the others)")
    add("--disk-mb", type=positive, default=10.0, help="MB/s of a scarce disk (default: 10)")
    add("--cpu-share", type=positive, default=0.25, help="cores of a scarce process; 1: no limit (default: 0.25)")
    add("--batch", type=int, default=10, help="messages per send to a scarce manager (default: 10)")
    add("--signed", action="store_true", help="managers check signatures; not for the case dark")
    add("--keep", type=Path, metavar="DIR", help="keep the logs, the data and every call there")
    add("--or-skip", action="store_true", help="succeed if this machine cannot run the benchmark, as without root")
    options = parser.parse_args()
    if unknown := [case for case in options.cases if case not in CASES]:
        parser.error(f"there is no case {unknown[0]!r}: choose from {', '.join(CASES)}")
    if any(number is not None and number < 1 for number in (options.queues, options.body_bytes)):
        parser.error("--queues and --body-bytes must be at least 1")
    if options.signed and "dark" in options.cases:
        parser.error("--signed: name the cases, without dark")
    return options


def measure(network: Network, case: str, system: str, times: float | None, options: argparse.Namespace) -> Row:
    """Raises Absent, ClusterError, RuntimeError."""
    settings = Settings(**{field.name: getattr(options, field.name) for field in dataclasses.fields(Settings)})
    with processes_for(f"{system}-{case}", network, options.keep) as processes, ExitStack() as limits:
        bed = Testbed(processes, SYSTEMS[system](processes), settings, limits)
        measured = CASES[case].run(bed) if times is None else CASES[case].run(bed, times)
        (processes.folder / "calls.json").write_bytes(msgspec.json.encode(measured))
        return row_of(case, bed.cluster.name, times, measured)


def run(options: argparse.Namespace) -> bool:
    """Each row has a new network too, since TCP remembers what it has learnt about a peer."""
    rows, good = [], True
    for case in options.cases:
        loads = (options.loads or CASES[case].loads) if CASES[case].loads else [None]
        for system, times in itertools.product(options.systems if case == COMPARED else ["shadowq"], loads):
            with Network(MTU) as network:
                if not rows:
                    print(f"{hardware()}. TCP's default is {CONGESTION_CONTROL.read_text().strip()}.\n")
                    print_head(*HEADS)
                try:
                    rows.append(measure(network, case, system, times, options))
                except (Absent, ClusterError, RuntimeError) as error:
                    rows.append(Row(case, SYSTEMS[system].name, times, {}, f"NOT MEASURED: {error}"))
                    good &= isinstance(error, Absent)
            print_row(*rows[-1].cells())
    save(rows)
    return good


def save(rows: list[Row]) -> None:
    RESULTS.mkdir(exist_ok=True)
    path = RESULTS / f"overload-{datetime.now(UTC):%Y-%m-%dT%H%M%S}.json"
    path.write_bytes(msgspec.json.format(msgspec.json.encode([row._asdict() for row in rows])))
    print(f"\nfigures: {path}")
    if compared := [row for row in rows if row.case == COMPARED and row.figures]:
        plot(compared, path.with_suffix(".svg"))
        print(f"plot: {path.with_suffix('.svg')}")


def main() -> int:
    options = parse()
    return exit_status(lambda: run(options), or_skip=options.or_skip)


if __name__ == "__main__":
    sys.exit(main())
