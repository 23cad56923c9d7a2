"""Checks ShadowQ's promises for clients that offer more than a link, a disk or a manager can take.

Needs root on Linux. Prints a Markdown table, and writes its figures to benchmarks/results/. Each row has a new cluster.
The exit status is 1 if ShadowQ misses a rule, or if a row could not be measured. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from benchmarks.harness.command_line import (
    SYSTEMS,
    exit_status,
    hardware,
    positive,
    print_head,
    print_row,
    processes_for,
)
from benchmarks.harness.network import Network
from benchmarks.harness.spawning import Absent
from benchmarks.overload.contract import figures_of, misses
from benchmarks.overload.mixes import COMPARED, MIXES
from benchmarks.overload.results import HEADS, Row, remarks
from benchmarks.overload.testbed import CLIENTS, Testbed
from shadowq.client.admin import ClusterError

RESULTS = Path(__file__).parent.with_name("results")
MTU = 8_500
"""Jumbo frames: with small packets, the network's own process would need much of a core."""
CONGESTION_CONTROL = Path("/proc/sys/net/ipv4/tcp_congestion_control")
JUDGED = "shadowq"
"""The other systems get a verdict too, but it does not change the exit status."""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.overload", description=__doc__)
    add = parser.add_argument
    add("mixes", nargs="*", default=list(MIXES), metavar="MIX", help=f"default: all of {', '.join(MIXES)}")
    add("--systems", nargs="+", choices=SYSTEMS, default=[JUDGED], help=f"for {COMPARED}; only ShadowQ has TLS")
    add("--loads", nargs="+", type=positive, metavar="TIMES", help="multiples of the capacity (default: 2 4)")
    add("--seconds", type=positive, default=45.0, help="of a flood, except in burst and lag (default: 45)")
    add(
        "--clients",
        type=int,
        choices=range(1, 101),
        default=CLIENTS,
        metavar="N",
        help="of a flood, with 50 connections each (default: 20)",
    )
    add("--keep", type=Path, metavar="DIR", help="keep the logs, the data and every call there")
    add("--smoke", action="store_true", help="succeed even if a rule is missed: only check that the rows run")
    options = parser.parse_args()
    if unknown := [name for name in options.mixes if name not in MIXES]:
        parser.error(f"there is no mix {unknown[0]!r}: choose from {', '.join(MIXES)}")
    return options


def measure(network: Network, name: str, system: str, times: float | None, options: argparse.Namespace) -> Row:
    """Raises Absent, ClusterError, RuntimeError."""
    with processes_for(f"{system}-{name}", network, options.keep) as processes, ExitStack() as limits:
        bed = Testbed(processes, SYSTEMS[system](processes), options.seconds, limits, options.clients)
        measured = MIXES[name].run(bed, times or 1)
        if options.keep:
            (processes.folder / "calls.json").write_bytes(msgspec.json.encode(measured))
    figures = figures_of(measured, times or 1)
    label = bed.cluster.name if system == JUDGED else f"{bed.cluster.name}, without TLS"
    return Row(name, label, times, figures._asdict(), misses(MIXES[name].rules, figures), "; ".join(remarks(measured)))


def run(options: argparse.Namespace) -> bool:
    """Each row has a new network too, since TCP remembers what it has learnt about a peer."""
    rows: list[Row] = []
    good = True
    for name in options.mixes:
        loads = (options.loads or MIXES[name].loads) if MIXES[name].loads else [None]
        for system, times in itertools.product(options.systems if name == COMPARED else [JUDGED], loads):
            with Network(MTU) as network:
                if not rows:
                    print(f"{hardware()}. TCP's default is {CONGESTION_CONTROL.read_text().strip()}.\n")
                    print_head(*HEADS)
                try:
                    rows.append(measure(network, name, system, times, options))
                    good &= options.smoke or system != JUDGED or not rows[-1].misses
                except (Absent, ClusterError, RuntimeError) as error:
                    rows.append(Row(name, SYSTEMS[system].name, times, {}, [], str(error)))
                    good &= isinstance(error, Absent) and system != JUDGED
            print_row(*rows[-1].cells())
    save(rows)
    return good


def save(rows: list[Row]) -> None:
    RESULTS.mkdir(exist_ok=True)
    path = RESULTS / f"overload-{datetime.now(UTC):%Y-%m-%dT%H%M%S}.json"
    path.write_bytes(msgspec.json.format(msgspec.json.encode([row._asdict() for row in rows])))
    print(f"\nfigures: {path}")


def main() -> int:
    options = parse()
    return exit_status(lambda: run(options))


if __name__ == "__main__":
    sys.exit(main())
