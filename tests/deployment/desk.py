"""The workstation of a reader of docs/production.md, and the empty machines that it reaches by ssh."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.deployment.debian import IS_PYTHON_PORTABLE, NOT_PORTABLE, ROOT, fill
from tests.deployment.empty_machines import Machine, empty_machines
from tests.deployment.load import parse_key, under_load

FURNISH = """
echo 'StrictHostKeyChecking accept-new' > /root/.ssh/config
apt-get update
DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get install --yes python3-venv curl openssl faketime
"""
ENTER = "cd ~/shadowq-live; source venv/bin/activate; umask 077"
RELEASES = tomllib.loads((ROOT / "tests/releases.toml").read_text())["releases"]
COMMITS = {release["version"]: release["commit"] for release in RELEASES}
PROXIES = {"frankfurt": "1423", "paris": "2341", "london": "3142"}
"""The hosts that each prefers. The digits are its port, too."""


def five_years_ago(script: str) -> str:
    """Its runs of ``shadowq init`` see a clock that is five years behind, so to their files it is five years later.

    The hosts' clocks cannot be moved instead: they share the kernel's, and etcd reads it past libfaketime.
    """
    script, count = re.subn(r"\S*shadowq init ", r"faketime --exclude-monotonic -f -1827d \g<0>", script)
    assert count
    return script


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

    def json(self, command: str, status: int = 0) -> Any:
        return json.loads(self.run(f"shadowq {command} --json", status).stdout)

    @property
    def network(self) -> list[str]:
        """The start of a command that runs a program of the tests in the desk's network."""
        return ["nsenter", f"--target={self.machine.pid}", "--net"]

    def old_guide(self, version: str) -> list[str]:
        """Puts that release into ~/old, and returns the blocks of commands of its docs/production.md."""
        commit, home = COMMITS[version], self.machine.path("/root")
        subprocess.run(f"git archive --prefix=old/ {commit} | tar -xC {home}", shell=True, cwd=ROOT, check=True)
        return re.findall(r"^```sh\n(.*?)^```", (home / "old/docs/production.md").read_text(), re.S | re.M)

    def releases(self) -> list[str]:
        """Of all managers and nodes, once the cluster is healthy."""
        status = self.json("status --wait-s 180")
        return [process["version"] for process in status["managers"] + status["nodes"]]

    def processes(self) -> list[str]:
        """The process ids of each host's first services."""
        return [host.run("systemctl show -p MainPID shadowq-{etcd,node,manager}").stdout for host in self.hosts]

    def start_proxies(self) -> None:
        """One for each region, and a key for their clients."""
        self.follow("python3 -m venv ~/proxy; ~/proxy/bin/pip install --quiet .")
        for order in PROXIES.values():
            endpoints = ",".join(f"https://q{number}.example.org:9324" for number in order)
            options = f"--listen 127.0.0.1:{order} --endpoints {endpoints} --tls-ca $PWD/ca.crt"
            self.run(f"systemd-run ~/proxy/bin/shadowq proxy {options}")
            self.run(f"curl -fs --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:{order}/readyz")
        self.run("shadowq keys create load --allow '*:*' > load.key")  # older releases have no --full-access

    @contextmanager
    def load(self, history: Path) -> Iterator[None]:
        """Through the proxies. No call may fail, and every message is accounted for."""
        endpoints = {region: f"http://127.0.0.1:{port}" for region, port in PROXIES.items()}
        with under_load(history, endpoints, parse_key(self.run("cat load.key").stdout), enter=self.network):
            yield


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
    if not IS_PYTHON_PORTABLE:
        pytest.skip(NOT_PORTABLE)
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
