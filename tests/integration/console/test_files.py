"""The copies of libraries are what npm has, and the wheel carries every file of the console."""

from __future__ import annotations

import subprocess
import zipfile
from pathlib import Path

import pytest

from distribution_manager.console.server import STATIC
from shadowq.version import VERSION
from tests.deployment.conftest import ROOT, wheel_name, wheels  # noqa: F401 - a fixture
from tests.integration.console.visitor import AXE, TOOLS

pytestmark = pytest.mark.long


@pytest.mark.skipif(not AXE.exists(), reason="make test-console installs the libraries")
def test_the_libraries_are_those_of_the_lock_file(tmp_path: Path) -> None:
    subprocess.run(["node", "vendor.js", tmp_path], cwd=TOOLS, check=True)
    subprocess.run(["diff", "-qr", tmp_path, STATIC / "vendor"], check=True)


def test_the_wheel_has_all_files(wheels: Path) -> None:  # noqa: F811
    with zipfile.ZipFile(wheels / wheel_name(VERSION)) as wheel:
        assert {str(path.relative_to(ROOT)) for path in STATIC.rglob("*.*")} <= set(wheel.namelist())
