"""Runs one seed, a range, or as many as fit into a time. For each seed that fails, prints the command to replay it."""

from __future__ import annotations

import argparse
import gc
import itertools
import sys
import time
from collections.abc import Iterable, Iterator
from multiprocessing import get_context
from pathlib import Path

from tests.simulation import kept
from tests.simulation.coverage import Campaign
from tests.simulation.gray.world import gray_world
from tests.simulation.overload.drain import DrainWorld
from tests.simulation.overload.peak import PeakWorld
from tests.simulation.overload.tenants import TenantsWorld
from tests.simulation.plan import make_plan
from tests.simulation.swarm import profile_of
from tests.simulation.undoing import UndoingWorld
from tests.simulation.world import Report, World

TRACES = Path("build/sim-traces")
OWN_WORLDS = {
    "overload": PeakWorld,
    "drain": DrainWorld,
    "tenants": TenantsWorld,
    "gray": gray_world,
    "undo": UndoingWorld,
}
YOUNG_OBJECTS_MAX = 200_000
"""A run keeps most of its objects until it ends, so earlier collections would find little."""


def _drawn(seed: int, profile: str) -> str:
    return profile_of(seed) if profile == "swarm" else profile


def _drawn_run(seed: int, profile: str, bug: str = "") -> kept.KeptFailure:
    profile = _drawn(seed, profile)
    return kept.KeptFailure(bug, profile, seed, None if profile in OWN_WORLDS else make_plan(seed, profile))


def _world(run: kept.KeptFailure, tracing: bool) -> World:
    return OWN_WORLDS[run.profile](run.seed, tracing) if run.plan is None else World(run.plan, tracing)


def run_seed(seed: int, profile: str = "all") -> Report:
    return _report(_drawn_run(seed, profile))


def run_kept(name: str) -> Report:
    return _report(kept.load(name))


def _report(run: kept.KeptFailure) -> Report:
    threshold = gc.get_threshold()
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    try:
        return _world(run, False).run()
    finally:
        gc.collect(0)  # frees the world without a look at the older objects of the process
        gc.set_threshold(*threshold)


def _run(argument: tuple[int, str]) -> tuple[Report, float]:
    start = time.process_time()
    report = run_seed(*argument)
    return report, time.process_time() - start


class Totals:
    def __init__(self) -> None:
        self.seeds = 0
        self.cpu_s = 0.0
        self.simulated_s = 0.0
        self.counts: dict[str, int] = {}
        self.faults: dict[str, int] = {}
        self.failed: list[Report] = []
        self.unknown = 0
        self.campaign = Campaign()

    def add(self, report: Report, cpu_s: float) -> None:
        self.seeds += 1
        self.campaign.add(report.paths, report.checks)
        self.cpu_s += cpu_s
        self.simulated_s += report.simulated_s
        for kind, count in report.faults.items():
            self.faults[kind] = self.faults.get(kind, 0) + count
        for name in ("operations", "acknowledged", "entries", "takeovers", "changes", "snapshots", "digests"):
            self.counts[name] = self.counts.get(name, 0) + getattr(report, name)
        if report.verdict == "invalid":
            self.failed.append(report)
        self.unknown += report.verdict == "unknown"

    def line(self) -> str:
        counts = self.counts
        return (
            f"{self.seeds} seeds, {self.simulated_s / 3600:.1f} h simulated in {self.cpu_s:.0f} CPU s, "
            f"{counts.get('operations', 0)} operations, {counts.get('takeovers', 0)} takeovers, "
            f"{counts.get('changes', 0)} replica changes, {sum(self.faults.values())} faults, "
            f"{len(self.failed)} failed, {self.unknown} unknown"
        )

    def per_hour(self) -> str:
        hours = max(self.cpu_s, 0.001) / 3600
        parts = [f"{int(value / hours):,} {name}" for name, value in self.counts.items()]
        return (
            f"per CPU hour: {int(self.seeds / hours):,} seeds, {int(sum(self.faults.values()) / hours):,} faults, "
            + ", ".join(parts)
        )

    def kinds(self) -> str:
        return "faults: " + ", ".join(f"{kind} {count:,}" for kind, count in sorted(self.faults.items()))


def _seeds(arguments: argparse.Namespace) -> Iterable[int]:
    if arguments.seed is not None:
        return [arguments.seed]
    if arguments.seeds:
        first, _, last = arguments.seeds.partition("-")
        return range(int(first), int(last or first) + 1)
    return itertools.count(arguments.start)


def _until(seeds: Iterable[int], end: float) -> Iterator[int]:
    for seed in seeds:
        if time.monotonic() >= end:
            return
        yield seed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seed", type=int, help="one seed, with its trace written to a file")
    parser.add_argument("--seeds", help="A-B")
    parser.add_argument("--minutes", type=float, help="as many seeds as fit")
    parser.add_argument("--start", type=int, default=1_000_000, help="with --minutes: the first seed")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--profile", default="swarm")
    parser.add_argument("--stop", action="store_true", help="at the first seed that fails")
    parser.add_argument(
        "--shrink", type=int, metavar="SEED", help="look for a shorter schedule that fails the same way"
    )
    parser.add_argument("--keep", metavar="BUG", help="with --seed: store its plan in kept_failures/, with this text")
    parser.add_argument("--kept", metavar="NAME", choices=kept.names(), help="a kept failure, with its trace")
    arguments = parser.parse_args()
    if arguments.kept is not None:
        return _replay(kept.load(arguments.kept))
    if arguments.keep is not None:
        if arguments.seed is None:
            parser.error("--keep needs --seed")
        print(kept.keep(_drawn_run(arguments.seed, arguments.profile, arguments.keep)))
        return 0
    if arguments.shrink is not None:
        from tests.simulation.shrink import shrink

        if (profile := _drawn(arguments.shrink, arguments.profile)) in OWN_WORLDS:
            parser.error(f"this seed runs the profile {profile}, which has no schedule of faults to shrink")
        return shrink(arguments.shrink, profile)
    if arguments.seed is not None:
        return _replay(_drawn_run(arguments.seed, arguments.profile))
    end = time.monotonic() + (arguments.minutes * 60 if arguments.minutes else 1e9)
    work = ((seed, arguments.profile) for seed in _until(_seeds(arguments), end))
    totals = Totals()
    if arguments.jobs > 1:
        with get_context("spawn").Pool(arguments.jobs) as pool:
            results = pool.imap_unordered(_run, work)  # it takes thousands of seeds in advance
            _show(totals, itertools.takewhile(lambda _: time.monotonic() < end, results), arguments)
    else:
        _show(totals, map(_run, work), arguments)
    print(totals.line())
    print(totals.per_hour())
    print(totals.kinds())
    gaps = totals.campaign.gaps() if arguments.profile == "swarm" else []
    print(totals.campaign.table(), *gaps, sep="\n")
    return 1 if totals.failed or gaps else 0


def _show(totals: Totals, results: Iterable[tuple[Report, float]], arguments: argparse.Namespace) -> None:
    shown = time.monotonic()
    for report, cpu_s in results:
        totals.add(report, cpu_s)
        if report.verdict != "valid":
            _complain(report, arguments.profile)
            if arguments.stop:
                return
        if time.monotonic() - shown > 5:
            shown = time.monotonic()
            print(totals.line(), file=sys.stderr, flush=True)


def _complain(report: Report, profile: str) -> None:
    check, text = report.violations[0] if report.violations else ("", "")
    more = f" (and {len(report.violations) - 1} more)" if len(report.violations) > 1 else ""
    option = "" if profile == "swarm" else f" --profile {profile}"
    print(f"seed {report.seed}: {report.verdict}: {check}: {text[:300]}{more}", flush=True)
    print(f"  python -m tests.simulation --seed {report.seed}{option}", flush=True)


def _replay(run: kept.KeptFailure) -> int:
    world = _world(run, True)
    report = world.run()
    assert world.trace is not None
    TRACES.mkdir(parents=True, exist_ok=True)
    path = TRACES / f"{run.seed}-{run.profile}.txt"
    path.write_text("\n".join([*world.trace, "", *(f"{op!r}" for op in world.history.ops)]) + "\n")
    for check, text in report.violations:
        print(f"{check}: {text}")
    print(report)
    print(f"trace: {path}")
    return 0 if report.verdict == "valid" else 1
