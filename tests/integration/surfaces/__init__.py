"""The surface of the last release: the options, routes, JSON keys, metrics, protocol, variables and Python names that
its user pages show.

Model: a surface is a set of lines, one for each thing that a user's program may depend on. last_release.txt has those
that probe.py has found in the release's own code, and whose names are on its pages. This code must still have them.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from tests.releases import Release, python_of, unpack

HERE = Path(__file__).parent
RECORD = HERE / "last_release.txt"
_USER_PAGES = ("README.md", "docs/*.md", "docs/reference/*", "terraform/**/*.md", "deploy/helm/*/values.yaml")
_NAME = re.compile(r"[A-Za-z_][\w-]*")
_OWN_WORDS = {"option", "command", "route", "json", "metric", "python", "chart", "variable", "requires", "self"}
RUNS = 3
"""Only what shows in each of so many runs is recorded: some keys and labels depend on the moment."""
EMPTY = " is empty"
"""Ends the line of a list, an object or a metric that had nothing in it. The probe cannot say what is gone there."""
REQUIRES = " requires "
"""In the line of a function, before its arguments without a default. It may have fewer later, but no others."""


def recorded() -> set[str]:
    return set(RECORD.read_text().splitlines())


def record(release: Release, folder: Path) -> None:
    """Write the record anew, with the help of an empty ``folder``."""
    runs = [probe_release(release, folder / str(number)) for number in range(RUNS)]
    RECORD.write_text("".join(f"{line}\n" for line in sorted(shown(set.intersection(*runs), folder / "0/tree"))))


def shown(lines: set[str], tree: Path) -> set[str]:
    """Return the lines of which the user pages in ``tree`` have every name. The .proto file counts as a page."""
    pages = [page for pattern in _USER_PAGES for page in tree.glob(pattern) if page.name != "deprecated.md"]
    names = {name for page in pages for name in _NAME.findall(page.read_text("utf-8"))} | _OWN_WORDS
    found = {line for line in lines if line.startswith("proto ") or names.issuperset(_NAME.findall(line))}
    return {line for line in found if not line.endswith(EMPTY)}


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
