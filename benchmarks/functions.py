"""The throughput of typed functions, compared with an earlier commit: its servers and its library.

    python -m benchmarks.functions [COMMIT] [--tasks 2000] [--rounds 6] [--pairs 4]

``COMMIT`` is the last release by default. Both clusters run side by side. In each round, one after the other gets a
backlog from 32 submitters, and a worker drains it: first single calls, then chains of three steps.
The results are the medians of all rounds, and of the ratios within a round.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.harness.measuring import python_build, table
from benchmarks.releases import TreeCommands, interval
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.releases import load_releases, python_of, unpack

PROGRAM = Path(__file__).parent / "harness/function_program.py"

Rates = dict[str, float]


def rounds_of_a_pair(tree: Path, folder: Path, tasks: int, rounds: int) -> Iterator[dict[str, Rates]]:
    sides = {"before": (TreeCommands(tree), python_of(tree)), "now": (Commands(), [sys.executable])}
    with ExitStack() as stack:
        programs = {}
        for name, (commands, python) in sides.items():
            cluster = stack.enter_context(LocalCluster(folder / name, port=0, streams=True, commands=commands))
            programs[name] = [*python, str(PROGRAM), cluster.addresses("grpc")[cluster.regions[0]], str(tasks)]
        for number in range(rounds):
            order = sorted(programs, reverse=bool(number % 2))
            yield {name: json.loads(subprocess.check_output(programs[name])) for name in order}


def main() -> None:
    last = [release.commit for release in load_releases() if release.commit][-1]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", nargs="?", default=last, help="the full hash (default: the last release)")
    parser.add_argument("--tasks", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--pairs", type=int, default=4, help="of new clusters, one after the other (default: 4)")
    options = parser.parse_args()
    found: list[dict[str, Rates]] = []
    with tempfile.TemporaryDirectory(prefix="shadowq-functions-") as folder:
        unpack(options.commit, tree := Path(folder, "tree"))
        for _ in range(options.pairs):
            with tempfile.TemporaryDirectory(dir=folder) as data:
                found += rounds_of_a_pair(tree, Path(data), options.tasks, options.rounds)
    rows = []
    for work in found[0]["now"]:
        ratios = [one["now"][work] / one["before"][work] for one in found]
        rates = [f"{median(one[name][work] for one in found):,.0f}" for name in ("before", "now")]
        rows.append([work, *rates, f"{median(ratios):.2f}", interval(ratios)])
    print(table(["tasks per second", "before", "now", "ratio: median", "95 % interval"], rows))


if __name__ == "__main__":
    print(python_build())
    main()
