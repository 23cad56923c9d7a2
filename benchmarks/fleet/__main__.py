"""Measures everyday load: many queues, consumers that mostly wait, and single sends from three regions 40 ms apart.

Needs root on Linux. Each system runs alone, in a new cluster. Prints a Markdown table, and writes the figures as JSON
and a sweep's plot as SVG. The exit status is 1 if a system could not be measured. benchmarks/README.md has the method.

  sweep         200 queues and 2,000 consumers at rising rates, until a system is clearly over its limit
  large         1,000 queues; 10,000 consumers connect within 30 s, during 20 sends a second
  lost-manager  as large, but a manager is killed, and its consumers connect to the others at once
  short-polls   1,000 consumers that do not wait, and 20 sends a second
  freeze        a region's manager and node get SIGSTOP half-way through 100 sends a second

NATS and RabbitMQ run only the sweep, with standard queues and long polls.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import msgspec

from benchmarks.fleet import testbed
from benchmarks.fleet.cases import CASES, SWEEP
from benchmarks.fleet.clusters import PEERS, SYSTEMS
from benchmarks.fleet.plot import plot
from benchmarks.fleet.results import HEADS, LEGEND, P99_S_MAX, Results, Series
from benchmarks.fleet.workload import Workload
from benchmarks.harness.command_line import exit_status, hardware, positive, print_head, print_row, processes_for
from benchmarks.harness.network import Network
from benchmarks.harness.spawning import Absent

DEFAULT_SYSTEMS = ("shadowq", "0.6.0", "nats", "rabbitmq")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.fleet", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("case", nargs="?", choices=CASES, default=SWEEP, help=f"default: {SWEEP}")
    add("--systems", nargs="+", choices=SYSTEMS, help="default: all that can run the case")
    add("--rates", nargs="+", type=int, metavar="N", help="messages a second (sweep: 0 100 200 300 400 600 800)")
    add("--seconds", type=positive, help="for each rate (sweep: 15; other cases: 20)")
    add("--queues", type=int, metavar="N")
    add("--consumers", type=int, metavar="N")
    add("--wait-s", type=int, choices=range(21), metavar="S", help="of a poll; with 0, an empty one sleeps for 3 s")
    add("--fifo", action="store_true", default=None, help="use FIFO queues, with 1,000 message groups")
    add("--shared-connections", action="store_true", default=None, help="a peer's consumers share one per region")
    add("--out", type=Path, metavar="PATH", help="write PATH.json and PATH.svg (default: build/fleet-CASE)")
    add("--replot", nargs="+", type=Path, metavar="JSON", help="measure nothing: print and plot these results")
    add("--keep", type=Path, metavar="DIR", help="keep the logs and the data there")
    options = parser.parse_args()
    options.out = options.out or Path("build", f"fleet-{options.case}")
    options.rates = options.rates and tuple(sorted(set(options.rates)))
    given = {name: value for name in Workload.__struct_fields__ if (value := getattr(options, name)) is not None}
    options.workload = workload = msgspec.structs.replace(CASES[options.case].workload, **given)
    if not 0 < workload.queues <= workload.consumers or workload.rates[0] < 0:
        parser.error("there must be a queue, each queue needs a consumer, and no rate may be negative")
    if len(workload.rates) > 1 and CASES[options.case].run is not CASES[SWEEP].run:
        parser.error(f"{options.case} has only one rate")
    suits_peers = options.case == SWEEP and workload.wait_s and not workload.fifo
    if not suits_peers and PEERS.keys() & (options.systems or ()):
        parser.error("NATS and RabbitMQ run only the sweep, with standard queues and long polls")
    options.systems = options.systems or [name for name in DEFAULT_SYSTEMS if suits_peers or name not in PEERS]
    return options


def measure(network: Network, series: Series, options: argparse.Namespace) -> None:
    """Fills the series, and prints its rows. Raises Absent, RuntimeError."""
    with processes_for(series.system, network, options.keep) as processes:
        cluster = SYSTEMS[series.system](processes)
        series.leaders = testbed.start(processes, cluster, options.workload)
        series.name = cluster.name
        for row in testbed.measure(processes, cluster, CASES[options.case]._replace(workload=options.workload)):
            series.rows.append(row)
            print_row(*series.cells(row))


def run(options: argparse.Namespace) -> bool:
    """Each system has a new network too, since TCP remembers what it has learnt about a peer."""
    testbed.require_open_files(options.workload)
    results, good = Results(options.case, options.workload, hardware()), True
    for system in options.systems:
        with testbed.new_network() as network:
            if not results.series:
                introduce(results)
            results.series.append(series := Series(system, system))
            try:
                measure(network, series, options)
            except (Absent, RuntimeError) as error:
                series.error = str(error)
                good &= isinstance(error, Absent) and system in PEERS
        output(options, ".json").write_bytes(msgspec.json.format(msgspec.json.encode(results)))
    conclude(results, options)
    print(f"figures: {output(options, '.json')}")
    return good


def replot(options: argparse.Namespace) -> None:
    """A system's series in a later file replaces that in an earlier one."""
    files = [msgspec.json.decode(path.read_bytes(), type=Results) for path in options.replot]
    results = files[0]
    results.series = list({series.system: series for file in files for series in file.series}.values())
    introduce(results)
    for series in results.series:
        for row in series.rows:
            print_row(*series.cells(row))
    conclude(results, options)


def introduce(results: Results) -> None:
    print(f"{results.hardware}.\n{results.case}: {results.workload}\n{LEGEND}\n")
    print_head(*HEADS)


def conclude(results: Results, options: argparse.Namespace) -> None:
    print()
    for series in results.series:
        if series.error:
            print(f"{series.name} could not be measured: {series.error}")
        elif results.case == SWEEP:
            limit = f"with a delivery p99 within {P99_S_MAX} s, and nothing failed or missing"
            print(f"{series.name}: {series.highest_rate()} messages/s {limit}. Leaders: {series.leaders}")
    if results.case == SWEEP and any(series.rows for series in results.series):
        plot(results.series, output(options, ".svg"))
        print(f"plot: {output(options, '.svg')}")


def output(options: argparse.Namespace, suffix: str) -> Path:
    options.out.parent.mkdir(parents=True, exist_ok=True)
    return Path(f"{options.out}{suffix}")


def main() -> int:
    options = parse()
    if options.replot:
        replot(options)
        return 0
    return exit_status(lambda: run(options))


if __name__ == "__main__":
    sys.exit(main())
