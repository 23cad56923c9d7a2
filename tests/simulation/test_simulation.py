"""Runs a hundred seeds, some of each profile, and the seeds that once failed. One seed always gives one trace.

``make test-long`` runs another hundred.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.cli import run_seed
from tests.simulation.plan import AIMED_KINDS, ASYNC_PROFILES, BALANCE_PROFILES, SHARD_PROFILES

SEEDS = 200
SHORT_SEEDS = 100
PER_TEST = 10
ROOT = Path(__file__).parents[2]


def regressions() -> list[tuple[int, str]]:
    """(seed, profile) of each line of seeds.txt, which has the form ``seed profile: what the bug was``."""
    lines = (Path(__file__).parent / "seeds.txt").read_text().splitlines()
    named = [line.partition(":")[0].split() for line in lines if line and not line.startswith("#")]
    return [(int(seed), profile) for seed, profile in named]


@pytest.mark.parametrize(
    "first",
    [
        *range(1, SHORT_SEEDS + 1, PER_TEST),
        *(pytest.param(first, marks=pytest.mark.long) for first in range(SHORT_SEEDS + 1, SEEDS + 1, PER_TEST)),
    ],
)
def test_seeds(first: int) -> None:
    reports = [run_seed(seed) for seed in range(first, first + PER_TEST)]
    assert [(report.seed, report.violations) for report in reports if report.verdict != "valid"] == []


KINDS = ("none", "nodes", "managers", "network", "etcd", "clocks", "disks", "damage", "healing", "moves", "restores")


@pytest.mark.parametrize("profile", [*KINDS, *AIMED_KINDS])
def test_profiles(profile: str) -> None:
    reports = [run_seed(seed, profile) for seed in range(1, 6)]
    assert [(report.seed, report.violations) for report in reports if report.verdict != "valid"] == []


@pytest.mark.parametrize("seed", [*range(1, 9), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(9, 31))])
def test_tasks(seed: int) -> None:
    report = run_seed(seed, "tasks")
    assert (report.verdict, report.violations) == ("valid", [])


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 16))])
@pytest.mark.parametrize("profile", SHARD_PROFILES)
def test_shards(profile: str, seed: int) -> None:
    report = run_seed(seed, profile)
    assert (report.verdict, report.violations) == ("valid", [])


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 16))])
@pytest.mark.parametrize("profile", ASYNC_PROFILES)
def test_asynchronous_queues(profile: str, seed: int) -> None:
    report = run_seed(seed, profile)
    assert (report.verdict, report.violations) == ("valid", [])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 9))
@pytest.mark.parametrize("profile", BALANCE_PROFILES)
def test_regions_with_several_nodes(profile: str, seed: int) -> None:
    report = run_seed(seed, profile)
    assert (report.verdict, report.violations) == ("valid", [])


@pytest.mark.parametrize(("seed", "profile"), regressions())
def test_seeds_that_once_failed(seed: int, profile: str) -> None:
    report = run_seed(seed, profile)
    assert report.violations == []
    assert report.verdict == "valid"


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
