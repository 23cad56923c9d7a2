"""The examples of docs/tutorial.md and README.md, run by a shell as a reader would, on one cluster."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.ports import free_run

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
DEFAULT_PORT = 9324
REGIONS = 4
"""The tutorial adds one to the first three."""
SCRIPT_S = 900
FIND_GRPC = "grep -o 'export SHADOWQ_GRPC=.*' started > grpc.sh; source ./grpc.sh\n"
"""``shadowq up`` prints this line. Workers need it unless the cluster has the default ports."""


def blocks(page: str, language: str, port: int) -> list[str]:
    """The page's examples, with the SQS ports moved to ``port``: the defaults may belong to another cluster."""
    text = re.sub(r"\b932[4-6]\b", lambda found: str(int(found[0]) - DEFAULT_PORT + port), (ROOT / page).read_text())
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


@pytest.mark.timeout(SCRIPT_S + 60)
def test_the_tutorial_and_the_readme(tmp_path: Path) -> None:
    port = free_run(REGIONS)
    for code in blocks("docs/tutorial.md", "python", port):
        (tmp_path / code.splitlines()[0].removeprefix("# ")).write_text(code)
    install, up, *steps = blocks("docs/tutorial.md", "sh", port)
    assert "pip install" in install
    (readme,) = blocks("README.md", "python", port)
    script = "".join([f"{up.strip()} --port {port} > started\n", FIND_GRPC, f"python - <<'END'\n{readme}END\n", *steps])
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SHADOWQ_")} | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "XDG_CONFIG_HOME": str(tmp_path / "config"),
    }

    with (tmp_path / "printed").open("w") as file:
        command = ["bash", "-exc", script]
        shell = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=file, start_new_session=True)
    try:
        assert shell.wait(SCRIPT_S) == 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)  # with the worker, if a step has failed
        shell.wait()
        if (tmp_path / ".shadowq/cluster.json").exists():
            LocalCluster.attach(tmp_path / ".shadowq").stop()

    promised = ["one book", *re.findall(r"# prints: (.*)", script)]
    assert [line for line in (tmp_path / "printed").read_text().splitlines() if line in promised] == promised
