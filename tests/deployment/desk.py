"""The workstation of a reader of docs/production.md, and the empty machines that it reaches by ssh."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deployment.debian import ROOT, fill
from tests.deployment.empty_machines import Machine, empty_machines

FURNISH = """
echo 'StrictHostKeyChecking accept-new' > /root/.ssh/config
apt-get update
DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get install --yes python3-venv curl openssl
"""
ENTER = "cd ~/shadowq-live; source venv/bin/activate; umask 077"


class Desk:
    """``hosts``: q1.example.org and so on. ``printed``: by the commands of ``follow``.

    ``shared``: the folder that all hosts have at /mnt/backups.
    """

    def __init__(self, shared: Path, machine: Machine, *hosts: Machine) -> None:
        self.shared, self.machine, self.hosts = shared, machine, hosts
        self.printed = ""

    def follow(self, script: str, clone: str = "clone") -> None:
        self.printed += self.machine.run(f"cd ~/{clone}; set -x\n{script}").stdout

    def run(self, script: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        return self.machine.run(f"{ENTER}; {script}", status)


@contextmanager
def new_desk(
    config: pytest.Config, folder: Path, releases: Sequence[str], *, root_login: bool = False
) -> Iterator[Desk]:
    """Its ~/clone has this code, with changes that are not committed yet.

    ``releases``: the Debian of each host, bookworm or trixie. Hosts let in admin, and with ``root_login`` root, too.
    The environment variable SHADOWQ_TEST_MACHINES names a folder for the downloads, in place of pytest's cache.
    """
    if os.geteuid() != 0 or not all(map(shutil.which, ("apt-get", "mmdebstrap", "nsenter", "ip", "ssh-keygen"))):
        pytest.skip("machines need root on Debian, with mmdebstrap, iproute2 and openssh-client")
    cache = Path(os.environ.get("SHADOWQ_TEST_MACHINES") or config.cache.mkdir("machines")).resolve()
    fill(cache)
    hosts = {f"q{number}.example.org": release for number, release in enumerate(releases, 1)}
    with empty_machines(folder, cache, {"pager.example.org": "bookworm", **hosts}, root_login) as machines:
        shutil.copy(folder / "key", machines[0].path("/root/.ssh/id_ed25519"))
        machines[0].run(FURNISH)
        clone = machines[0].path("/root/clone")
        clone.mkdir()
        copy = f"git ls-files -z | xargs -0 cp --parents --no-dereference -t {clone}"
        subprocess.run(copy, shell=True, cwd=ROOT, check=True)
        yield Desk(folder / "shared", *machines)
