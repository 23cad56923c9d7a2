"""Runs the first seeds of each profile, and the plans in kept_failures/. One seed always gives one trace."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation import kept
from tests.simulation.cli import run_kept, run_seed
from tests.simulation.plan import AIMED_KINDS, ASYNC_PROFILES, BALANCE_PROFILES, SHARD_PROFILES

KINDS = ("none", "quiet", "nodes", "managers", "network", "etcd", "clocks", "disks", "damage", "planned", "healing")
SEEDS = {
    **dict.fromkeys(("swarm", "gray"), 200),
    **dict.fromkeys(("all", "outages"), 100),
    **dict.fromkeys(("pauses", "undo"), 60),
    **dict.fromkeys(("topics", "overload"), 40),
    **dict.fromkeys(("tasks", "mixed-tasks", "targets", "files", "bit-rot"), 30),
    "repairs": 25,
    **dict.fromkeys(("drain", "tenants"), 20),
    **dict.fromkeys((*SHARD_PROFILES, *ASYNC_PROFILES, "bundles"), 15),
    **dict.fromkeys((*BALANCE_PROFILES, "payloads"), 8),
    **dict.fromkeys((*KINDS, "moves", "restores", "single", "calm-etcd", *AIMED_KINDS), 5),
}
"""By profile: how many seeds there are, with those that are marked ``long``."""
QUICK_SEEDS = {
    "swarm": 2,
    "all": 1,
    **dict.fromkeys(("tasks", "outages", "shards", "async", "repairs", "files", "pauses", "topics", "undo"), 1),
}
"""How many of them ``make test`` runs."""
SHORT_SEEDS = QUICK_SEEDS | {"swarm": 29, "gray": 3, "undo": 2, "bit-rot": 1, "overload": 1, "drain": 1, "tenants": 1}
"""How many of them CI runs. It prefers the swarm, which draws the features and faults of most other profiles."""
QUICK_REGRESSIONS, SHORT_REGRESSIONS = 3, 25
"""``make test`` and CI run so many of the newest kept failures."""
ROOT = Path(__file__).parents[2]


def case(*values: object, rank: int, quick: int, short: int) -> object:
    marks = [pytest.mark.long] if rank > short else [pytest.mark.slow] if rank > quick else []
    return pytest.param(*values, marks=marks)


def first_seeds() -> list[object]:
    return [
        case(seed, profile, rank=seed, quick=QUICK_SEEDS.get(profile, 0), short=SHORT_SEEDS.get(profile, 0))
        for profile, total in SEEDS.items()
        for seed in range(1, total + 1)
    ]


def regressions() -> list[object]:
    return [
        case(name, rank=rank, quick=QUICK_REGRESSIONS, short=SHORT_REGRESSIONS)
        for rank, name in enumerate(reversed(kept.names()), 1)
    ]


@pytest.mark.parametrize(("seed", "profile"), first_seeds())
def test_seeds(seed: int, profile: str) -> None:
    report = run_seed(seed, profile)
    assert (report.verdict, report.violations) == ("valid", [])


def test_every_kept_failure_can_still_be_read() -> None:
    assert all(kept.load(name).bug for name in kept.names())


@pytest.mark.parametrize("name", regressions())
def test_plans_that_once_failed(name: str) -> None:
    report = run_kept(name)
    assert (report.verdict, report.violations) == ("valid", [])


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_under_any_string_hash() -> None:
    """Compares every frame between processes and every operation of a client."""
    program = (
        "import hashlib\n"
        "from tests.simulation.plan import make_plan\n"
        "from tests.simulation.world import World\n"
        "world = World(make_plan(7), tracing=True)\n"
        "world.run()\n"
        "text = chr(10).join([*world.trace, *(repr(op) for op in world.history.ops)])\n"
        "print(len(world.trace), hashlib.sha256(text.encode()).hexdigest())\n"
    )
    traces = []
    for number in ("0", "1", "271828"):
        environment = {**os.environ, "PYTHONHASHSEED": number, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            [sys.executable, "-c", program], cwd=ROOT, env=environment, capture_output=True, text=True, check=True
        )
        traces.append(done.stdout)
    assert int(traces[0].split()[0]) > 1000
    assert len(set(traces)) == 1
