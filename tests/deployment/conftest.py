"""What all deployments begin with: wheels of this code."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shadowq.version import VERSION

ROOT = Path(__file__).parents[2]
NEXT_VERSION = f"{VERSION}+next"
"""This code under another number. tests/drills/test_rolling_upgrade.py upgrades between releases that differ."""


def pip(*arguments: str | Path) -> None:
    subprocess.run([sys.executable, "-m", "pip", "--quiet", *arguments], check=True)


def wheel_name(version: str) -> str:
    return f"shadowq-{version}-py3-none-any.whl"


@pytest.fixture(scope="session")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the wheels of VERSION and NEXT_VERSION, built from the files that the container file copies."""
    folder, source = tmp_path_factory.mktemp("wheels"), tmp_path_factory.mktemp("source")
    for line in (ROOT / "deploy" / "Containerfile").read_text().splitlines():
        if line.startswith("COPY ") and "--from" not in line:
            for name in line.split()[1:-1]:
                (shutil.copytree if (ROOT / name).is_dir() else shutil.copy)(ROOT / name, source / name)
    file = source / "shadowq" / "version.py"
    for version in (VERSION, NEXT_VERSION):
        file.write_text(file.read_text().replace(f'"{VERSION}"', f'"{version}"'))
        pip("wheel", "--no-deps", "--wheel-dir", folder, source)
    return folder
