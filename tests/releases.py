"""Former releases, run from this repository's own history: what tests of upgrades begin with.

Model: releases.toml names each release's commit. The files of that commit are written into a directory, and run there
by this environment's Python, with the packages that are installed in it.
"""

from __future__ import annotations

import contextlib
import datetime
import io
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Annotated

import msgspec

from shadowq_tools.local_cluster import ports

REPOSITORY = Path(__file__).parent.parent
COMPILED = REPOSITORY / ".pytest_cache" / "releases"
"""The files of each release with their bytecode. Otherwise every process of every test would compile them."""


class Release(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """``commit``: "" until a later commit has named it. ``cluster_version``: the newest that it knows (versions.py).

    ``prints``: the version that its processes report, if that is another.
    """

    version: str
    cluster_version: int
    date: datetime.date
    commit: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{40})?$")]
    prints: str = ""

    @property
    def reported(self) -> str:
        return self.prints or self.version


class _History(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prerelease: Release
    releases: list[Release]


class HistoryError(Exception):
    """A commit cannot be had. The message says what to do."""


def load_releases() -> list[Release]:
    """Oldest first."""
    return _load().releases


def load_prerelease() -> Release:
    return _load().prerelease


def with_commits() -> list[Release]:
    """All that can be run, oldest first: the pre-release, too."""
    return [release for release in (load_prerelease(), *load_releases()) if release.commit]


def _load() -> _History:
    return msgspec.toml.decode(Path(__file__).with_suffix(".toml").read_bytes(), type=_History)


def unpack(commit: str, tree: Path, repository: Path = REPOSITORY) -> None:
    """Writes the files of a commit into the directory ``tree``. Raises HistoryError."""
    if repository == REPOSITORY and commit in {release.commit for release in with_commits()}:
        shutil.copytree(_compiled(commit), tree, dirs_exist_ok=True)
        _share_port_reservations(tree)
    else:
        _extract(commit, tree, repository)


def _share_port_reservations(tree: Path) -> None:
    """Makes a release's local clusters choose their ports with today's functions.

    Its own would take a port that a parallel test has reserved, while that test's process is starting.
    """
    (chooser,) = tree.glob("*/*/ports.py")
    today = re.sub(r"(?m)^from (__future__|shadowq)\b.*", "", Path(ports.__file__).read_text())
    chooser.write_text(f"{chooser.read_text()}\nPORT_MAX = {ports.PORT_MAX}\n{today}")


def _compiled(commit: str) -> Path:
    if not (kept := COMPILED / commit).exists():
        COMPILED.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=COMPILED) as folder:
            _extract(commit, tree := Path(folder, "tree"), REPOSITORY)
            packages = [tree / "distribution_manager", *tree.glob("shadow*")]
            subprocess.run([sys.executable, "-m", "compileall", "-q", *packages], check=True)
            with contextlib.suppress(OSError):  # another process has been quicker
                tree.rename(kept)
    return kept


def _extract(commit: str, tree: Path, repository: Path) -> None:
    if not commit:
        raise HistoryError("the release has no commit yet: write its hash into tests/releases.toml")
    archive = _git(repository, "archive", "--format=zip", commit)
    if archive.returncode == 0:
        zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(tree)
        return
    if _git(repository, "rev-parse", "--is-shallow-repository").stdout == b"true\n":
        raise HistoryError(f"{repository} is a shallow clone without commit {commit}: run git fetch --unshallow")
    raise HistoryError(f"{repository} has no commit {commit}: {archive.stderr.decode().strip()}")


def python_of(tree: Path, *more: Path) -> list[str]:
    """How a command line begins that runs the tree's packages, not this checkout's; its children run them too."""
    # without PYTHONSAFEPATH, python -m looks into the working directory first
    return ["/usr/bin/env", f"PYTHONPATH={':'.join(map(str, (tree, *more)))}", "PYTHONSAFEPATH=1", sys.executable]


def _git(repository: Path, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", "-C", str(repository), *arguments], capture_output=True, check=False)
