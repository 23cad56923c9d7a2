"""The longest call of any client when a region fails: at a distance, silently, with its member of etcd.

"Later sends" is the median send in the second half of the fault, of the worst client and run.

Needs root on Linux. Prints a Markdown table, and each run to stderr. The exit status is 1 if a row could not be
measured, or if a call to ShadowQ failed, or it lost or duplicated a message; boto3 without the proxy is only
there for contrast. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.failover.outside import CONTRAST
from benchmarks.failover.runs import BEFORE_S, Line, measure, measure_price
from benchmarks.failover.scenarios import PEERS_DEFAULT, SCENARIOS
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
from benchmarks.harness.network_cluster import ShadowQ, note
from benchmarks.harness.spawning import Absent

COUNTS = ("slowest message, s", "messages", "failed calls", "lost", "duplicated")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m benchmarks.failover", description=__doc__)
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    add("--rows", nargs="+", choices=SCENARIOS, help=f"default: all; for other systems {', '.join(PEERS_DEFAULT)}")
    add("--runs", type=int, default=10, help="of each row (default: 10)")
    add("--fresh", action="store_true", help="a new cluster for each run, in all rows")
    lengths = ", ".join(f"{system.name} {system.fault_s:g}" for system in SYSTEMS.values())
    add("--fault-s", type=positive, help=f"how long a fault lasts (default: {lengths})")
    price = "instead of faults: count ShadowQ's takeovers with busy cores and 1 %% loss (default: 30 minutes)"
    add("--price", type=positive, nargs="?", const=30.0, metavar="MINUTES", help=price)
    add("--keep", type=Path, metavar="DIR", help="keep the logs, the data and the clients' histories there")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    return options


def report(lines: Sequence[Line], *cells: object) -> bool:
    """Prints the cells, and then COUNTS for these lines together. Returns whether nothing went wrong."""
    histories = [line.history for line in lines]
    failed = [call for history in histories for call in history.failed]
    for call in failed[:1]:
        note(f"the first failed call: {call.kind} of {call.client}, after {call.seconds:.2f} s: {call.error}")
    slowest_s = max(line.history.slowest_message_s(line.queue, *span) for line in lines for span in line.spans)
    lost, doubled = sum(one.lost for one in histories), sum(one.doubled for one in histories)
    print_row(*cells, f"{slowest_s:.2f}", f"{sum(one.sent for one in histories):,}", len(failed), lost, doubled)
    return not (failed or lost or doubled)


def run_row(network: Network, name: str, row: str, options: argparse.Namespace) -> bool:
    """Raises Absent, RuntimeError."""
    system, scenario, runs = SYSTEMS[name], SCENARIOS[row], range(1, options.runs + 1)
    fault_s = options.fault_s or system.fault_s
    measured = []
    for share in [runs] if scenario.is_simple and not options.fresh else [range(run, run + 1) for run in runs]:
        with processes_for(f"{name}-{row}", network, options.keep) as processes:
            cluster = system(processes)
            measured.append(measure(processes, cluster, scenario, share, fault_s))
    good = True
    for lines in zip(*measured, strict=True):
        longest = [line.history.longest(*span).seconds for line in lines for span in line.spans]
        halves = [(line, began_s + BEFORE_S + fault_s / 2) for line in lines for began_s, _ in line.spans]
        later_s = max(line.history.median_send_s(half_s, half_s + fault_s / 2) for line, half_s in halves)
        times = (f"{seconds:.2f}" for seconds in (max(longest), statistics.median(longest), later_s))
        good &= report(lines, lines[0].text, cluster.name, f"{fault_s:g}", *times) or lines[0].queue == CONTRAST
    return good or system is not ShadowQ


def run_faults(network: Network, options: argparse.Namespace) -> bool:
    print_head("fault", "system", "fault lasts, s", "worst, s", "median, s", "later sends, s", *COUNTS)
    good = True
    for name in options.systems:
        ours = SYSTEMS[name] is ShadowQ
        for row in options.rows or (SCENARIOS if ours else PEERS_DEFAULT):
            try:
                if ours or SCENARIOS[row].is_for_peers:
                    good &= run_row(network, name, row, options)
            except (Absent, RuntimeError) as error:
                note(str(error))
                print_row(SCENARIOS[row].text, SYSTEMS[name].name, "ABSENT" if isinstance(error, Absent) else "FAILED")
                good &= isinstance(error, Absent)
    return good


def run_price(network: Network, options: argparse.Namespace) -> bool:
    with processes_for("price", network, options.keep) as processes:
        line, takeovers = measure_price(processes, options.price)
    print_head("busy cores, 1 % loss", "takeovers", "longest call, s", *COUNTS)
    return report([line], line.text, takeovers, f"{line.history.longest(*line.spans[0]).seconds:.2f}")


def run(options: argparse.Namespace) -> bool:
    with Network() as network:
        runs = "" if options.price else f" The longest call of any client: worst and median of {options.runs} runs."
        print(f"{hardware()}. Round trips of 40, 40 and 80 ms.{runs}\n", flush=True)
        return (run_price if options.price else run_faults)(network, options)


def main() -> int:
    options = parse()
    return exit_status(lambda: run(options))


if __name__ == "__main__":
    sys.exit(main())
