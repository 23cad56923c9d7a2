"""tools/install-programs.sh, with nothing but fake programs on its PATH."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "tools" / "install-programs.sh"
DEBIAN = {"id": "echo 0", "apt-get": 'for last; do :; done; echo "$1 $last"'}


@pytest.mark.parametrize(
    ("programs", "names", "status", "lines"),
    [
        (DEBIAN | {"npm": ""}, "ip npm wrk", 0, ["update -qq", "install iproute2", "install wrk"]),
        (DEBIAN | {"npm": "", "helm": ""}, "npm kubernetes", 0, []),
        (DEBIAN | {"id": "echo 1000"}, "ip minio", 0, ["ip: not installed", "minio: not installed"]),
        (DEBIAN | {"apt-get": "exit 100"}, "ip", 0, ["ip: not installed"]),
        ({"micromamba": 'shift 7; echo "$@"'}, "minio", 0, ["conda-forge minio-server minio-client"]),
        (DEBIAN, "misspelt", 2, []),
    ],
)
def test_it_installs_what_is_missing_or_says_so(
    tmp_path: Path, programs: dict[str, str], names: str, status: int, lines: list[str]
) -> None:
    for name, body in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{body}\n")
        (tmp_path / name).chmod(0o755)
    command = ["/bin/sh", str(SCRIPT), *names.split()]
    done = subprocess.run(command, cwd=tmp_path, env={"PATH": str(tmp_path)}, capture_output=True, check=False)
    assert (done.returncode, done.stdout.decode().splitlines()) == (status, lines)
