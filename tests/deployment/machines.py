"""Machines that really run, as EC2's instances: each has its own systemd, processes, network and data volume.

Model: ``Machines`` compares what EC2 says with what runs, again and again: first it stops what should not run, then it
starts what should. An instance is a process in namespaces of its own (machine.sh), on a bridge that leads nowhere else.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

GATEWAY: Final = "10.255.0.1"
STOP_SECONDS: Final = 60
VOLUME_BYTES: Final = 1 << 30
POWER_OFF: Final = signal.SIGRTMIN + 4
"""What systemd takes for it, as process 1."""


@dataclass(frozen=True)
class Instance:
    """``volumes``: the ids of its data volumes, once they are attached."""

    id: str
    address: str
    user_data: str
    volumes: tuple[str, ...]


class Machines:
    """``installed``: the last arguments of machine.sh, what is installed on each machine."""

    def __init__(self, folder: Path, installed: list[str]) -> None:
        self._folder = folder
        self._installed = installed
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._loops: dict[tuple[str, str], str] = {}
        """(instance, volume) -> loop device"""
        make_network()

    def reconcile(self, wanted: Iterable[Instance]) -> None:
        by_id = {instance.id: instance for instance in wanted}
        self._stop([name for name in self._running if name not in by_id])
        for name, instance in by_id.items():
            if name not in self._running:
                self._start(instance)
            for volume in instance.volumes:
                if (name, volume) not in self._loops:
                    self._attach(name, volume)

    def stop_all(self) -> None:
        self._stop(list(self._running))

    def run_command(self, instance: str, command: str) -> subprocess.Popen[str] | None:
        """Starts a shell command on a machine. None if that is not up yet."""
        inner = self.first_process(instance)
        if inner is None:
            return None
        enter = ["nsenter", f"--target={inner}", "--mount", "--pid", "--net", "--root", "--wd"]
        shell = ["env", "--unset=PYTHONPATH", "bash", "-c", command]  # The path leads to moto, and to this checkout.
        return subprocess.Popen([*enter, *shell], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def first_process(self, instance: str) -> int | None:
        """Process 1 of a machine, as this machine counts, once its systemd works."""
        outer = self._running.get(instance)
        if outer is None:
            return None
        with contextlib.suppress(OSError):
            children = Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text().split()
            if children and Path(f"/proc/{children[0]}/comm").read_text().strip() == "systemd":
                return int(children[0])
        return None

    def _start(self, instance: Instance) -> None:
        folder = self._folder / instance.id
        folder.mkdir(exist_ok=True)
        (folder / "user-data").write_text(instance.user_data)
        own = ["--mount", "--pid", "--fork", "--kill-child", "--net", "--uts", "--ipc", "--cgroup"]
        script = str(Path(__file__).with_name("machine.sh"))
        group = self._folder / "cgroup" / instance.id
        group.mkdir()
        with (folder / "console.log").open("wb") as console:
            become = ["bash", script, str(folder), instance.address, GATEWAY, *self._installed]
            machine = self._running[instance.id] = subprocess.Popen(
                ["bash", "-c", 'echo $$ >"$0/cgroup.procs"; exec unshare "$@"', str(group), *own, *become],
                stdout=console,
                stderr=console,
            )
        here = os.readlink("/proc/self/ns/net")
        while os.readlink(f"/proc/{machine.pid}/ns/net") == here:
            time.sleep(0.05)
        port = f"v{instance.id[-10:]}"
        # The port of an earlier boot stays until the kernel has cleared away that boot's network.
        subprocess.run(["ip", "link", "delete", port], stderr=subprocess.DEVNULL, check=False)
        run("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", str(machine.pid))
        run("ip", "link", "set", port, "master", "bridge", "up")

    def _attach(self, instance: str, volume: str) -> None:
        inner = self.first_process(instance)
        if inner is None:
            return
        disk = self._folder / f"{volume}.disk"
        if not disk.exists():
            with disk.open("wb") as file:
                file.truncate(VOLUME_BYTES)
        loop = self._loops[instance, volume] = run("losetup", "--find", "--show", str(disk)).strip()
        folder = Path(f"/proc/{inner}/root/dev/disk/by-id")
        folder.mkdir(parents=True, exist_ok=True)
        name = f"nvme-Amazon_Elastic_Block_Store_{volume.replace('-', '')}"
        os.mknod(folder / name, 0o600 | 0o060000, os.stat(loop).st_rdev)

    def _stop(self, names: list[str]) -> None:
        for name in names:
            inner = self.first_process(name)
            if inner is not None:
                os.kill(inner, POWER_OFF)
        for name in names:
            machine = self._running.pop(name)
            with contextlib.suppress(subprocess.TimeoutExpired):
                machine.wait(STOP_SECONDS)
            machine.kill()
            machine.wait()
            remove_group(self._folder / "cgroup" / name)
            for key in [key for key in self._loops if key[0] == name]:
                run("losetup", "--detach", self._loops.pop(key))


def make_network() -> None:
    """A bridge with the address GATEWAY. The process needs its own network."""
    run("ip", "link", "set", "lo", "up")
    # without an address of its own, a bridge takes that of a port, and changes it when ports come and go
    run("ip", "link", "add", "bridge", "address", "02:00:00:00:00:01", "type", "bridge")
    run("ip", "addr", "add", f"{GATEWAY}/8", "dev", "bridge")
    run("ip", "link", "set", "bridge", "up")


def resolve_at_gateway(folder: Path) -> None:
    """Names are then looked up at GATEWAY. The process needs its own mounts."""
    (folder / "resolv.conf").write_text(f"nameserver {GATEWAY}\n")
    run("mount", "--bind", str(folder / "resolv.conf"), "/etc/resolv.conf")


def remove_group(group: Path) -> None:
    """Control groups are removed from the leaves up. Each is empty as soon as the kernel has ended its processes."""
    for folder in sorted((path for path in group.rglob("*") if path.is_dir()), reverse=True):
        folder.rmdir()
    group.rmdir()


def run(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
