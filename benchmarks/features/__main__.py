"""Times each feature through each interface that users call, at a usual size and at ten times that.

    python -m benchmarks.features [CASE ...] [--against COMMIT] [--scale 0.1] [--list] [--smoke]

Regions are 40 ms apart. A row is marked if it misses a requirement. benchmarks/README.md explains the columns.
The exit status is 1 if a case of this checkout fails.
"""

from __future__ import annotations

import argparse
import compileall
import math
import shutil
import sys
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from benchmarks.features.case import Case
from benchmarks.features.cases import CASES
from benchmarks.features.results import GROWTH, Outcomes, Result, report
from benchmarks.features.runner import run_cases
from benchmarks.harness.command_line import exit_status, hardware, positive
from shadowq.client.admin import ClusterError
from tests.releases import REPOSITORY, HistoryError, unpack

SMOKE_CASES = ("send_batch_sdk", "submit_many_library", "search_cli", "purge_console")


class Plan(NamedTuple):
    scale: float = 1
    factors: tuple[int, ...] = (1, GROWTH)
    etcd_members: int = 3


SMOKE = Plan(scale=0.02, factors=(1,), etcd_members=1)


def measure(trees: list[Path], cases: list[Case], plan: Plan) -> list[Outcomes]:
    """Return each tree's outcomes. The trees take turns, so that a change in the machine's speed affects both."""
    outcomes: list[Outcomes] = [{} for _ in trees]
    for cluster in dict.fromkeys(case.cluster for case in cases):
        for factor in plan.factors:
            chosen = (case for case in cases if case.cluster == cluster and (case.size or factor == 1))
            sizes = {case: math.ceil(case.size * plan.scale) * factor for case in chosen}
            for tree, known in zip(trees, outcomes, strict=True):
                try:
                    found = run_cases(tree, sizes, plan.etcd_members) if sizes else {}
                except ClusterError as error:
                    found = dict.fromkeys(sizes, f"the cluster has failed: {error}")
                known.update({(case, factor): outcome for case, outcome in found.items()})
    return outcomes


def run(options: argparse.Namespace, cases: list[Case]) -> bool:
    machine = hardware()
    with tempfile.TemporaryDirectory(prefix="shadowq-features-") as folder:
        trees = [REPOSITORY]
        if options.against:
            trees.append(product_of(options.against, Path(folder)))
        now, *before = measure(trees, cases, SMOKE if options.smoke else Plan(options.scale))
    print(machine)
    if before:
        print(f"\n{options.against}\n{report(*before)}\n\nthis checkout")
    print(report(now, *before))
    return all(isinstance(outcome, Result) for outcome in now.values())


def product_of(commit: str, tree: Path) -> Path:
    """Unpack the commit without its benchmarks and tests, so that the cases are this checkout's."""
    try:
        unpack(commit, tree)
    except HistoryError as error:
        sys.exit(str(error))
    for folder in ("benchmarks", "tests"):
        shutil.rmtree(tree / folder)
    compileall.compile_dir(tree, quiet=2)
    return tree


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="a name, or a pattern such as 'redrive*' or '*_cli'")
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit: 0.6.0 or a later one")
    parser.add_argument("--scale", type=positive, default=1, help="multiply all sizes by this")
    parser.add_argument("--list", action="store_true", help="only list the cases, with their usual sizes")
    parser.add_argument("--smoke", action="store_true", help="only check that a tiny case of each interface works")
    options = parser.parse_args()
    patterns = options.cases or (SMOKE_CASES if options.smoke else ["*"])
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in CASES):
            parser.error(f"no case is named {pattern!r}: see --list")
    cases = [case for case in CASES.values() if any(fnmatchcase(case.name, pattern) for pattern in patterns)]
    if options.list:
        print("\n".join(f"{case.name}: {case.size:,} {case.unit}" if case.size else case.name for case in cases))
        return 0
    return exit_status(lambda: run(options, cases))


if __name__ == "__main__":
    sys.exit(main())
