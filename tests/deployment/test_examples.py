"""The example of terraform/ that test_aws.py does not apply. It needs no root."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shadowq.version import VERSION
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.ports import free_run
from shadowq_tools.local_cluster.status import collect
from tests.deployment.conftest import NEXT_VERSION, ROOT, wheel_name
from tests.deployment.load import MANAGER_RESTARTS, under_load

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(3000),
    pytest.mark.skipif(shutil.which("terraform") is None, reason="there is no terraform on this machine"),
]


@pytest.fixture
def examples(tmp_path: Path) -> Path:
    for name in ("terraform", "deploy"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns(".*", "*.tfstate*"))
    return tmp_path / "terraform" / "examples"


def terraform(folder: Path, *arguments: str) -> str:
    done = subprocess.run(
        ["terraform", *arguments, "-no-color"], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_local_is_upgraded_under_load(examples: Path, wheels: Path) -> None:
    folder, port = examples / "local", free_run(3)

    def change(verb: str, version: str) -> None:
        values = {"package": (wheels / wheel_name(version)).as_uri(), "port": port, "python": sys.executable}
        terraform(folder, verb, "-auto-approve", *(f"-var={name}={value}" for name, value in values.items()))

    terraform(folder, "init")
    try:
        change("apply", VERSION)
        endpoints = json.loads(terraform(folder, "output", "-json"))["endpoints"]["value"]
        with under_load(folder / "history.jsonl", endpoints, allowed=MANAGER_RESTARTS):
            change("apply", NEXT_VERSION)
        status = collect(LocalCluster.attach(folder / ".shadowq" / "data"))
        assert [process["version"] for process in status["managers"] + status["nodes"]] == [NEXT_VERSION] * 6
    finally:
        change("destroy", NEXT_VERSION)
    assert not any(LocalCluster.attach(folder / ".shadowq" / "data").pids.values())
