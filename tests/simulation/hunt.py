"""Shows that each mutation is caught, and exits with 1 unless all are, or say why they survive.

Model: a mutation is caught by a trial (mutant.py) that fails with it and passes without it. Its own test, or the trial
in catches.json, comes first. Only if that passes are seeds of its profile searched, and then the scenario scripts.
What was caught is remembered in build/mutations/ until the code changes, so an interrupted run resumes.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

from tests.simulation.mutation import ROOT, Edit, Mutation, StaleError, edited

BUILD = ROOT / "build/mutations"
CATCHES = Path(__file__).with_name("catches.json")
OUTDATED = re.compile(r"\b(Name|Import|ModuleNotFound|UnboundLocal|Attribute|Type)Error\b(?!.*NoneType)")
"""Such a finding shows only that the mutation's text no longer fits the code around it."""


class TrialError(Exception):
    """A trial has no verdict."""


def _first_failure(edits: Sequence[Edit], trials: Sequence[str]) -> tuple[str, str] | None:
    command, work = [sys.executable, "-m", "tests.simulation.mutant"], json.dumps([edits, trials])
    bytecode = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(BUILD / "bytecode")}  # never of mutated files
    done = subprocess.run(
        command, cwd=ROOT, env=os.environ | bytecode, input=work, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise TrialError(done.stderr.strip().rpartition("\n")[2] or f"exit status {done.returncode}")
    return json.loads(done.stdout.splitlines()[-1])


@cache
def _fails_anyway(trial: str) -> bool:
    return _first_failure((), [trial]) is not None


def hunt(mutation: Mutation, recorded: str, seeds: range) -> tuple[str, str, str]:
    """Return the verdict, the trial and its finding. A verdict in capitals fails the run."""
    scripts = sorted((ROOT / "tests/simulation/scenarios").glob("*.txt"))
    search = [*(f"seed {mutation.profile} {seed}" for seed in seeds), *(f"scenario {path.stem}" for path in scripts)]
    trials = [f"test {mutation.test}"] if mutation.test else [*dict.fromkeys(filter(None, [recorded, *search]))]
    try:
        edited(mutation.edits)
        if mutation.survives:
            return "excused", "", mutation.survives
        if (failure := _first_failure(mutation.edits, trials)) is None:
            return "SURVIVED", "", f"{len(trials)} trials pass"
        trial, finding = failure
        if OUTDATED.search(finding):
            return "STALE", trial, finding
        return ("ERROR", trial, "it fails without the mutation") if _fails_anyway(trial) else ("caught", trial, finding)
    except StaleError as error:
        return "STALE", "", str(error)
    except TrialError as error:
        return "ERROR", "", str(error)


def _journal() -> Path:
    """Return the file of the catches that were seen with exactly this code."""
    digest = hashlib.sha256(sys.version.encode())
    for package in "shadowq", "shadow_nodes", "distribution_manager", "tests":
        for path in sorted((ROOT / package).rglob("*")):
            if path.suffix in {".py", ".txt", ".json"} and path != CATCHES:
                digest.update(path.read_bytes())
    path = BUILD / f"{digest.hexdigest()[:16]}.jsonl"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


def main(mutations: Sequence[Mutation]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutations", description=__doc__)
    parser.add_argument("--only", default="", help="only mutations whose name matches this regular expression")
    parser.add_argument("--seeds", default="1-400", help="A-B: the seeds to search")
    parser.add_argument("--jobs", type=int, default=os.process_cpu_count())
    parser.add_argument("--record", action="store_true", help="write the trials that caught them to catches.json")
    arguments = parser.parse_args()
    chosen = [one for one in mutations if re.search(arguments.only, one.name)]
    if not chosen:
        parser.error(f"no mutation matches {arguments.only}")
    first, _, last = arguments.seeds.partition("-")
    seeds, catches, journal = range(int(first), int(last or first) + 1), json.loads(CATCHES.read_text()), _journal()
    seen = dict(map(json.loads, journal.read_text().splitlines()))

    def judge(mutation: Mutation) -> tuple[str, str, str]:
        if mutation.name in seen:
            return seen[mutation.name]
        row = hunt(mutation, catches.get(mutation.name, ""), seeds)
        if row[0] == "caught":
            with journal.open("a") as file:
                file.write(json.dumps([mutation.name, row]) + "\n")
        return row

    verdicts = Counter[str]()
    with ThreadPoolExecutor(arguments.jobs) as pool:
        for mutation, (verdict, trial, finding) in zip(chosen, pool.map(judge, chosen), strict=True):
            verdicts[verdict] += 1
            print(f"{verdict:8} | {mutation.name} | {trial} | {' '.join(finding.split())[:160]}", flush=True)
            if arguments.record and verdict == "caught" and not mutation.test:
                catches[mutation.name] = trial
                CATCHES.write_text(json.dumps(catches, indent=0, sort_keys=True) + "\n")
    print(", ".join(f"{count} {verdict}" for verdict, count in verdicts.most_common()))
    return int(any(verdict.isupper() for verdict in verdicts))
