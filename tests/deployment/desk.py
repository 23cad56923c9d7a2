"""The workstation of a reader of docs/production.md, and the empty machines that it reaches by ssh."""

from __future__ import annotations

import os
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deployment.empty_machines import ROOT, Machine, download, empty_machines

DEBIAN = ("etcd-server", "etcd-client", "python3-venv", "curl", "prometheus", "prometheus-alertmanager")
ENTER = "cd ~/shadowq-live; source venv/bin/activate; umask 077"


class Desk:
    """``hosts``: q1.example.org and so on. ``printed``: by the commands of ``follow``."""

    def __init__(self, machine: Machine, *hosts: Machine) -> None:
        self.machine, self.hosts = machine, hosts
        self.printed = ""

    def follow(self, script: str, clone: str = "clone") -> None:
        self.printed += self.machine.run(f"cd ~/{clone}; set -x\n{script}").stdout

    def run(self, script: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        return self.machine.run(f"{ENTER}; {script}", status)


@contextmanager
def new_desk(config: pytest.Config, folder: Path, hosts: int) -> Iterator[Desk]:
    """Its ~/clone has this code, with changes that are not committed yet."""
    programs = ("apt-get", "nsenter", "ip", "ssh-keygen", "/lib/systemd/systemd", "/usr/bin/python3")
    if os.geteuid() != 0 or not all(map(shutil.which, programs)):
        pytest.skip("machines need root on Debian, with systemd, iproute2, openssh-client and python3-venv")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    python = [*project["project"]["dependencies"], *project["build-system"]["requires"]]
    python += [*project["project"]["optional-dependencies"]["drill"], f"--constraint={ROOT}/shadowq/constraints.txt"]
    given = config.cache.mkdir("production")
    download(given, DEBIAN, python)
    names = ["pager.example.org", *(f"q{number + 1}.example.org" for number in range(hosts))]
    with empty_machines(folder, given, names) as machines:
        clone = machines[0].path("/root/clone")
        clone.mkdir()
        copy = f"git ls-files -z | xargs -0 cp --parents --no-dereference -t {clone}"
        subprocess.run(copy, shell=True, cwd=ROOT, check=True)
        yield Desk(*machines)
