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
    subprocess.run([sys.executable, "-m", "pip", "-qq", *arguments], check=True)


def wheel_name(version: str) -> str:
    return f"shadowq-{version}-py3-none-any.whl"


def make_certificate(folder: Path, *names: str) -> None:
    """Writes ca.crt, tls.crt and tls.key. ``names``: as DNS:example.org or IP:10.0.0.1."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for options in (
        "-subj /CN=authority -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign",
        "-subj /CN=test -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE "
        f"-addext subjectAltName={','.join(names)}",
    ):
        subprocess.run(f"{new} {options}".split(), cwd=folder, check=True, capture_output=True)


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
