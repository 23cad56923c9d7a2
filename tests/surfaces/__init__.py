"""The surface of each release: its options, routes, JSON keys, metrics, protocol, variables and Python API.

Model: a surface is a set of lines, one for each thing that a user's program may depend on. A file for each release has
those that probe.py has found in the release's own code. Whatever is in a file must still be found in this code.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.releases import Release, python_of, unpack

HERE = Path(__file__).parent
RUNS = 3
"""Only what shows in each of so many runs is recorded: some keys and labels depend on the moment."""
EMPTY = " is empty"
"""Ends the line of a list, an object or a metric that had nothing in it. The probe cannot say what is gone there."""
REQUIRES = " requires "
"""In the line of a function, before its arguments without a default. It may have fewer later, but no others."""


def path_of(release: Release) -> Path:
    return HERE / f"{release.version}.txt"


def recorded(release: Release) -> set[str]:
    return set(path_of(release).read_text().splitlines())


def record(release: Release, folder: Path) -> None:
    """Writes the release's file anew. ``folder``: an empty directory."""
    runs = [probe_release(release, folder / str(number)) for number in range(RUNS)]
    lines = sorted(line for line in set.intersection(*runs) if not line.endswith(EMPTY))
    path_of(release).write_text("".join(f"{line}\n" for line in lines))


def probe_release(release: Release, folder: Path) -> set[str]:
    unpack(release.commit, folder / "tree")
    return probe(folder / "tree", folder)


def probe(tree: Path, folder: Path) -> set[str]:
    """The surface of the code in ``tree``. It runs a cluster in ``folder``."""
    (hooks := folder / "hooks").mkdir()
    shutil.copy(HERE / "route_hook.py", hooks / "sitecustomize.py")
    command = [*python_of(tree, hooks), str(HERE / "probe.py"), str(tree)]
    return set(subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines())


def gone(former: set[str], present: set[str]) -> list[str]:
    """The lines of the former surface that the present one lacks."""
    unseen = tuple(line.removesuffix(EMPTY) + mark for line in present if line.endswith(EMPTY) for mark in ".[{:")
    required = dict(_required(line) for line in present if REQUIRES in line)

    def is_kept(line: str) -> bool:
        if REQUIRES in line:
            function, arguments = _required(line)
            return function in required and required[function] <= arguments
        return line.startswith(unseen)

    return sorted(line for line in former - present if not is_kept(line))


def _required(line: str) -> tuple[str, set[str]]:
    function, _, arguments = line.partition(REQUIRES)
    return function, set(arguments.strip("()").split())
