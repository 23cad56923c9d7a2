"""Machines as a hoster hands them over: Debian, a name, and ssh for root. Nothing of ShadowQ is installed.

Model: this module, run as a program in a network of its own, keeps the machines (machines.py) until its input ends.
That network leads nowhere. So packages are downloaded before, and apt and pip find them on each machine's disk.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.deployment.machines import Instance, Machines, run
from tests.waiting import wait_for

ROOT = Path(__file__).parents[2]
HAND_OVER = """
systemctl is-system-running --wait || true
rm -rf /usr/sbin/policy-rc.d /etc/apt/apt.conf.d/docker-clean /etc/xdg/pip /root/.config /root/.ssh /root/.bashrc
cd /srv/given
cp hosts /etc/hosts
echo 'nameserver 127.0.0.1' > /etc/resolv.conf
echo 'Dir::Cache::archives "/srv/given/debs"; Acquire::Retries "0";' > /etc/apt/apt.conf.d/given
printf '[global]\\nno-index = true\\nfind-links = /srv/given/wheels\\n' > /etc/pip.conf
install -D -m 600 key /root/.ssh/id_ed25519
cp key.pub /root/.ssh/authorized_keys
echo 'StrictHostKeyChecking accept-new' > /root/.ssh/config
apt-get install --yes --no-install-recommends openssh-server python3-venv
rm -f /run/nologin
systemctl start ssh
"""


@dataclass(frozen=True)
class Machine:
    """``pid``: of its systemd."""

    pid: int

    def path(self, name: str) -> Path:
        return Path(f"/proc/{self.pid}/root{name}")

    def shell(self, script: str) -> list[str]:
        """The command that runs a script there, as root. The script ends at its first failure."""
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--pid", "--net", "--root", "--wd"]
        environment = ["env", "-i", "HOME=/root", "USER=root", "LANG=C.UTF-8", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
        return [*enter, *environment, "bash", "-euo", "pipefail", "-c", script]

    def run(self, script: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(self.shell(script), stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        assert done.returncode == status, f"{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
        return done


def download(given: Path, debian: Sequence[str], python: Sequence[str]) -> None:
    """Puts packages into the folder, with those that they need."""
    (given / "debs" / "partial").mkdir(parents=True, exist_ok=True)
    options = ["--yes", "--no-install-recommends", "--download-only", "-o", "Debug::NoLocking=1"]
    run("apt-get", "install", *options, "-o", f"Dir::Cache::archives={given / 'debs'}", "openssh-server", *debian)
    run("/usr/bin/python3", "-m", "venv", str(given / "venv"))
    run(str(given / "venv/bin/pip"), "wheel", "--quiet", "--wheel-dir", str(given / "wheels"), *python)


@contextmanager
def empty_machines(folder: Path, given: Path, names: Sequence[str]) -> Iterator[list[Machine]]:
    """``given``: the folder of ``download``."""
    addresses = {f"10.0.0.{number}": name for number, name in enumerate(names, 1)}
    hosts = {"127.0.0.1": "localhost", **addresses}
    (folder / "hosts").write_text("".join(f"{address} {name}\n" for address, name in hosts.items()))
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / "key"))
    files = [given / "debs", given / "wheels", folder / "hosts", folder / "key", folder / "key.pub"]
    command = ["unshare", "--net", "--mount", sys.executable, "-m", __name__, str(folder), *addresses]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as keeper:
        assert keeper.stdout is not None
        machines = [Machine(pid) for pid in json.loads(keeper.stdout.readline())]
        for machine in machines:
            wait_for(machine.path("/run/first-start.log").exists, 120, "the start of a machine")
            machine.path("/srv/given").mkdir(parents=True)
            run("cp", "-r", *map(str, files), str(machine.path("/srv/given")))
            machine.run(HAND_OVER)
        yield machines


def _keep(folder: Path, addresses: Sequence[str]) -> None:
    (folder / "cgroup").mkdir()
    run("mount", "-t", "cgroup2", "cgroup2", str(folder / "cgroup"))
    machines = Machines(folder, [])
    wanted = [Instance(f"empty-{os.getpid()}-{n}", address, "#!/bin/sh\n", ()) for n, address in enumerate(addresses)]
    try:
        machines.reconcile(wanted)
        print(json.dumps([wait_for(partial(machines.first_process, item.id), 60) for item in wanted]), flush=True)
        sys.stdin.read()
    finally:
        machines.stop_all()


if __name__ == "__main__":
    _keep(Path(sys.argv[1]), sys.argv[2:])
