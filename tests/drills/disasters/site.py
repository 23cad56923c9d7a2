"""The cluster of docs/production.md on loopback, made by ``shadowq init``, and the shell of its operator.

Model: the machine qN.example.org is the address 127.0.N.1 and a folder. The pages' ports become free ones. A thread
does systemd's work: it runs each unit for which stand_ins.sh has made a file, and restarts one that ends.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.embedded_etcd import find_etcd
from shadowq_tools.local_cluster.ports import free_ports
from shadowq_tools.local_cluster.processes import spawn
from tests.waiting import POLL_S, wait_for

ROOT = Path(__file__).parents[3]
PROGRAMS = Path(sys.executable).parent
INIT = f"python -P {Path(__file__).with_name('loopback_init.py')}"
UNITS = ("etcd", "node", "manager")
PORTS = ("9324", "9424", "9524", "2379", "2380", "9724", "9924")
RESTART_S = 1.0
ANSWER_S = 30
WAIT_S = 400


def blocks_of(page: str) -> dict[str, list[str]]:
    """The blocks of commands under each heading that has some."""
    _, *parts = re.split(r"^#+ (.+)\n", (ROOT / "docs" / page).read_text(), flags=re.M)
    found = (re.findall(r"^ *```\w*\n(.*?)^ *```", text, re.S | re.M) for text in parts[1::2])
    return {heading: blocks for heading, blocks in zip(parts[::2], found, strict=True) if blocks}


PAGE = blocks_of("disasters.md")


class Machine:
    def __init__(self, folder: Path) -> None:
        self.folder, self.address = folder, folder.name
        self.node_options: list[str] = []
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._alive_s: dict[str, float] = {}
        self._stopping: set[subprocess.Popen[bytes]] = set()
        self._lock = threading.Lock()
        self.replace()

    def replace(self) -> None:
        """An empty machine gets this one's name."""
        self.power_off()
        shutil.rmtree(self.folder, ignore_errors=True)
        for path in ("root", "etc/systemd/system", "opt", "usr/local/bin"):
            (self.folder / path).mkdir(parents=True)
        (self.folder / "opt/shadowq").symlink_to(PROGRAMS.parent)
        (self.folder / "usr/local/bin/etcd").symlink_to(find_etcd())
        self.boot()

    def boot(self) -> None:
        self.power_off()
        (self.folder / "on").touch()

    def power_off(self) -> None:
        with self._lock:
            (self.folder / "on").unlink(missing_ok=True)
            self.signal(signal.SIGKILL, *self._processes)
            for process in self._processes.values():
                process.wait()

    def lose_etcd(self) -> None:
        with self._lock:
            (self.folder / "etcd.wanted").unlink()
            self.signal(signal.SIGKILL, "etcd")
            self._processes["etcd"].wait()
            shutil.rmtree(self.folder / "var/lib/shadowq/etcd")

    def signal(self, number: int, *units: str) -> None:
        for unit in units:
            self._processes[unit].send_signal(number)

    def log(self, unit: str) -> str:
        return (self.folder / f"{unit}.log").read_text()

    def supervise(self) -> None:
        with self._lock:
            for unit in UNITS if (self.folder / "on").exists() else ():
                process, wanted = self._processes.get(unit), (self.folder / f"{unit}.wanted").exists()
                if process is not None and process.poll() is None:
                    self._alive_s[unit] = time.monotonic()
                    if not wanted and process not in self._stopping:
                        self._stopping.add(process)
                        process.terminate()
                elif not wanted:
                    self._alive_s.pop(unit, None)
                    (self.folder / f"{unit}.started").unlink(missing_ok=True)
                elif time.monotonic() >= self._alive_s.get(unit, 0) + RESTART_S:
                    self._start(unit)

    def _start(self, unit: str) -> None:
        file = self.folder / ("etcd.yaml" if unit == "etcd" else f"{unit}.toml")
        settings = (self.folder / "etc/shadowq" / file.name).read_text().replace("0.0.0.0", self.address)
        file.write_text(re.sub("/(etc|var/lib)/shadowq", rf"{self.folder}\g<0>", settings))
        program = [find_etcd(), "--config-file"] if unit == "etcd" else [PROGRAMS / "shadowq", unit, "--config"]
        command = [*map(str, program), str(file), *(self.node_options if unit == "node" else ())]
        self._processes[unit] = spawn(command, self.folder / f"{unit}.log", die_with_parent=True)
        self._alive_s[unit] = time.monotonic()
        (self.folder / f"{unit}.started").write_text(str(self._processes[unit].pid))


class Site:
    """``machines``: q1 to q6. The first three are frankfurt, paris and london."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.desk = folder / "shadowq-live"
        self.machines = [Machine(folder / f"127.0.{number}.1") for number in range(1, 7)]
        self._folder, self._stack = folder, stack
        self._ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        (self.desk / "venv/bin").mkdir(parents=True)
        (self.desk / "venv/bin/activate").write_text(f"PATH={PROGRAMS}:$PATH")
        inherited = {name: value for name, value in os.environ.items() if name.startswith(("PATH", "PYTHON"))}
        own = {"HOME": str(folder), "MACHINES": str(folder), "USER": "me", "AWS_EC2_METADATA_DISABLED": "true"}
        own |= {"ETCD_PROGRAMS": str(find_etcd().parent), "PORTS": json.dumps(self._ports)}
        self._shell = stack.enter_context(
            subprocess.Popen(["bash"], stdin=subprocess.PIPE, env=inherited | own, bufsize=0, start_new_session=True)
        )
        stack.callback(os.killpg, self._shell.pid, signal.SIGKILL)
        self._type(f"source {Path(__file__).with_name('stand_ins.sh')} || exit")
        self._type("set -Eu; trap 'failed=$?; [ -z ${BASH_SOURCE-} ] || return $failed' ERR")

    def start(self) -> None:
        (token,) = blocks_of("production.md")["Create an operator token"]
        (add,) = PAGE["Add machines"]
        self.run("".join([*PAGE["Before you start"], add.replace("\n", " --no-backups\n", 1), token]))
        self.run("shadowq keys create shop --allow '*:orders*' --json > shop.json")
        self.wait_until_complete()

    def _type(self, line: str) -> None:
        self._shell.stdin.write(f"{line}\n".encode())

    def attempt(self, commands: str) -> tuple[int, str]:
        """The exit status of the first command that fails, at which they end, and what they have printed."""
        commands = re.sub(r"q(\d)\.example\.org", r"127.0.\1.1", commands)
        commands = re.sub(f":({'|'.join(PORTS)})", lambda found: f":{self._ports[found[1]]}", commands)
        commands = commands.replace("shadowq init", INIT).replace("/mnt/", f"{self._folder}/")
        (self._folder / "commands").write_text(commands)
        status, printed = self._folder / "status", self._folder / "printed"
        status.write_text("")
        self._type("source ~/commands </dev/null >~/printed 2>&1; echo $? >~/status")
        try:
            return int(wait_for(status.read_text, WAIT_S, commands)), printed.read_text()
        finally:
            print(f"{time.strftime('%X')} $ {commands.strip()[:200]}\n{printed.read_text()[-2000:]}")

    def run(self, commands: str, status: int = 0) -> str:
        found, printed = self.attempt(commands)
        assert found == status, printed
        return printed

    def json(self, command: str, status: int = 0) -> Any:
        self.run(f"shadowq {command} --json > answer.json", status)
        return json.loads((self.desk / "answer.json").read_text())

    def client(self, machine: Machine, key_file: str = "shop.json", attempts: int = 8) -> Any:
        key = json.loads((self.desk / key_file).read_text())
        client = make_client(
            f"https://{machine.address}:{self._ports['9324']}",
            key=(key["AccessKeyId"], key["SecretAccessKey"]),
            ca=str(self.desk / "ca.crt"),
            read_timeout=ANSWER_S,
            retries={"mode": "standard", "total_max_attempts": attempts},
        )
        return self._stack.enter_context(closing(client))

    def records(self, prefix: str) -> dict[str, str]:
        """What etcd has under this prefix of the cluster."""
        self.run(f"etcdctl get --prefix /shadowq/shadowq/{prefix} > records")
        lines = (self.desk / "records").read_text().splitlines()
        return dict(zip(lines[::2], lines[1::2], strict=True))

    def replica_sets(self) -> set[frozenset[str]]:
        shards = map(json.loads, self.records("shards/").values())
        return {frozenset(one["node"].removeprefix("node-") for one in shard["replicas"]) for shard in shards}

    def wait_until_complete(self, regions: str = "frankfurt paris london") -> None:
        """etcd has three members, and every shard an up-to-date replica in each of these regions."""

        def is_placed() -> bool:
            self.run("sleep 1; until etcdctl endpoint health --cluster; do sleep 1; done")
            return len(self.records("nodes/")) == 3 and self.replica_sets() <= {frozenset(regions.split())}

        wait_for(is_placed, WAIT_S, f"all replicas are in {regions}")
        assert self.run("etcdctl member list").count(", started,") == 3
        wait_for(self._members_agree, ANSWER_S, "etcd's members have the same data")
        self.run("shadowq status --wait-s 180")

    def _members_agree(self) -> bool:
        lines = self.run("etcdctl endpoint hashkv --cluster").splitlines()
        return len({line.split(", ")[1] for line in lines}) == 1


@contextmanager
def empty_site(folder: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        site, ended = Site(folder, stack), threading.Event()

        def supervise() -> None:
            while not ended.wait(POLL_S):
                for machine in site.machines:
                    machine.supervise()

        thread = threading.Thread(target=supervise)
        thread.start()
        try:
            yield site
        finally:
            ended.set()
            thread.join()
            for machine in site.machines:
                machine.power_off()
    assert [log for log in folder.glob("*/*.log") if "Traceback" in log.read_text()] == []
