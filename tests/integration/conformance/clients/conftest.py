"""SQS clients of other projects. Each is installed once into its own directory in pytest's cache.

``make clean`` empties this cache. If a client cannot be installed, for example without a network, its tests are skipped
and show the installer's message.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import pytest

from tests.integration.conformance.conftest import Bench

HERE = Path(__file__).parent
INSTALL_TIMEOUT_S = 600
RUN_TIMEOUT_S = 240
ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "conformance",
    "AWS_SECRET_ACCESS_KEY": "conformance",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_PAGER": "",
    "PYTHONUNBUFFERED": "1",
}

Install = Callable[[Path], Sequence[str]]
"""Returns the command that installs into the given directory."""


class Clients:
    """Installs clients. Returns the command lines and environment variables to run them."""

    def __init__(self, cache: Path, home: Path) -> None:
        self._cache = cache
        self._home = home

    def python(self, name: str) -> tuple[list[str], dict[str, str]]:
        """(command, environment) of a Python that has only the packages of requirements/``name``.txt.

        Skips the test if they cannot be installed.
        """
        requirements = HERE / "requirements" / f"{name}.txt"
        folder = self._installed(
            name,
            requirements.read_bytes() + sys.version.encode(),
            lambda target: [
                *(sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"),
                *("--no-compile", "--target", str(target), "--requirement", str(requirements)),
            ],
        )
        return [sys.executable, "-S", "-s"], self.environment({"PYTHONPATH": str(folder)})

    def javascript(self) -> Path:
        """A directory with the packages of the lock file and our programs. Skips the test if npm fails."""
        if shutil.which("npm") is None or shutil.which("node") is None:
            pytest.skip("there is no node or no npm on this machine")
        source = HERE / "javascript"
        lock = (source / "package-lock.json").read_bytes()
        folder = self._installed("javascript", lock, self._npm_command)
        for program in source.glob("*.mjs"):
            shutil.copy(program, folder)
        return folder

    def environment(self, more: Mapping[str, str] | None = None) -> dict[str, str]:
        """Environment variables without the user's own settings, such as profiles and proxies."""
        return {"PATH": os.environ["PATH"], "HOME": str(self._home), **ENVIRONMENT, **(more or {})}

    @staticmethod
    def _npm_command(target: Path) -> Sequence[str]:
        target.mkdir()
        for name in ("package.json", "package-lock.json"):
            shutil.copy(HERE / "javascript" / name, target)
        return ["npm", "ci", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix", str(target)]

    def _installed(self, name: str, contents: bytes, install: Install) -> Path:
        folder = self._cache / f"{name}-{hashlib.sha256(contents).hexdigest()[:12]}"
        with folder.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Another worker may need the same client.
            if folder.exists():
                return folder
            new = folder.with_suffix(".new")
            shutil.rmtree(new, ignore_errors=True)
            done = subprocess.run(install(new), capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S, check=False)
            if done.returncode:
                lines = done.stderr.strip().splitlines() or ["the installer printed no error"]
                pytest.skip(f"{name} cannot be installed: {lines[-1]}")
            new.rename(folder)
        return folder


def run(command: Sequence[str], environment: Mapping[str, str], folder: Path | None = None) -> str:
    """Runs a program, which must succeed. Returns its output."""
    done = subprocess.run(
        command, env=dict(environment), cwd=folder, capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout[-2000:]}\n{done.stderr[-6000:]}"
    return done.stdout


@pytest.fixture(scope="session")
def clients(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Clients:
    return Clients(pytestconfig.cache.mkdir("clients"), tmp_path_factory.mktemp("home"))


@pytest.fixture
def queues(benches: dict[str, Bench]) -> tuple[str, str]:
    """Names of a standard and a FIFO queue. The clients call a manager that does not own them."""
    bench = benches["json"]
    standard, fifo = (bench.queue(fifo=fifo).rpartition("/")[2] for fifo in (False, True))
    return standard, fifo


@pytest.fixture
def endpoint(benches: dict[str, Bench]) -> str:
    return benches["json"].endpoint
