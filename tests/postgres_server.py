"""Real PostgreSQL servers for tests and benchmarks: on loopback, with passwords, and ending with this process."""

from __future__ import annotations

import contextlib
import itertools
import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

import psycopg

from shadow_nodes.storage.postgres.location import Location
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.ports import LOOPBACK, free_ports
from shadowq_tools.local_cluster.processes import spawn
from shadowq_tools.local_cluster.state import ClusterState, Member
from tests.waiting import wait_for

USER = "shadowq"
"""It owns its databases, and has no other privilege."""
PASSWORD = f"it's/a@{secrets.token_hex(8)}"
ABSENT = "PostgreSQL's server is not installed: apt-get install postgresql, or put its initdb on the PATH"


def programs() -> Path | None:
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return None if found is None else Path(found).resolve().parent


def _command(program: Path, *arguments: object) -> list[str]:
    """PostgreSQL refuses to run as root."""
    command = [str(program), *map(str, arguments)]
    if os.getuid() != 0:
        return command
    user = ["--reuid=nobody", f"--regid={pwd.getpwnam('nobody').pw_gid}", "--clear-groups"]
    return [str(shutil.which("setpriv")), *user, "--pdeathsig=keep", *command]


class PostgresServer:
    """A new server, or a standby of ``primary``. It runs inside ``with``.

    ``enter``: the command that enters a test's own network. There the server has all addresses, and the usual port.
    ``programs_at``: the directory of another version's programs.
    """

    def __init__(
        self, primary: PostgresServer | None = None, enter: Sequence[str] = (), programs_at: Path | None = None
    ) -> None:
        self.programs = primary.programs if primary else programs_at or programs() or Path()
        self._enter = ["/usr/bin/env", *enter] if enter else []
        self._host, self.port = ("0.0.0.0", 5432) if enter else (LOOPBACK, free_ports(1)[0])
        self.folder = Path(tempfile.mkdtemp(prefix="shadowq-pg-"))  # only their owner may enter pytest's folders
        self.data = self.folder / "data"
        self.password_file = self.folder / "password"
        self._primary = primary
        self._numbers = itertools.count(1)
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.push(self)
            self.password_file.write_text(f"{PASSWORD}\n")
            if os.getuid() == 0:
                shutil.chown(self.folder, "nobody")
            if self._primary is None:
                self._run("initdb", "-k", "-EUTF8", "--locale=C", "--auth-local=trust", "--auth-host=scram-sha-256")
            else:
                self._run("pg_basebackup", "-R", "-cfast", "-h", self._primary.folder, "-p", self._primary.port)
            self.start()
            if self._primary is None:
                self.sql(f"CREATE USER {USER} PASSWORD $${PASSWORD}$$")
            stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.crash()
        shutil.rmtree(self.folder)

    def _run(self, program: str, *arguments: object) -> None:
        command = _command(self.programs / program, "-D", self.data, "-Upostgres", "--no-sync", *arguments)
        subprocess.run(command, cwd=self.folder, check=True, stdout=subprocess.DEVNULL)

    def start(self) -> None:
        command = _command(
            self.programs / "postgres", "-D", self.data, "-h", self._host, "-p", self.port, "-k", self.folder
        )
        self._process = process = spawn([*self._enter, *command], self.folder / "log", die_with_parent=True)

        def answers() -> bool:
            assert process.poll() is None, (self.folder / "log").read_text()
            with contextlib.suppress(psycopg.OperationalError):
                return bool(self.sql("SELECT 1"))
            return False

        wait_for(answers, 120, "PostgreSQL has started")

    def crash(self) -> None:
        """All its processes end at once, and write nothing more."""
        if self._process is not None:
            self.signal_all(signal.SIGCONT)
            self._process.send_signal(signal.SIGQUIT)
            self._process.wait()
            self._process = None

    def pids(self) -> list[int]:
        assert self._process is not None
        found = [self._process.pid]
        for path in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                if int(path.read_text().rpartition(")")[2].split()[1]) == found[0]:
                    found.append(int(path.parent.name))
        return found

    def signal_all(self, number: int) -> None:
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def accept_tls(self, folder: Path) -> None:
        """Other machines may connect, but only by TLS. ``folder`` has tls.crt and tls.key."""
        for suffix in ("crt", "key"):
            shutil.chown(shutil.copy(folder / f"tls.{suffix}", self.data / f"server.{suffix}"), self.data.owner())
        with (self.data / "pg_hba.conf").open("a") as rules:
            rules.write("hostssl all all all scram-sha-256\n")
        self.set("ssl", "on")

    def promote(self) -> None:
        assert self.sql("SELECT pg_promote()") == [(True,)]

    def wait_for_standby(self) -> None:
        """From now on, a commit returns only when the standby has it."""
        self.set("synchronous_standby_names", "*")
        wait_for(lambda: self.sql("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"), 60)

    def fall_behind(self) -> None:
        """This standby gets nothing more."""
        self.set("primary_conninfo", "")
        wait_for(lambda: not self.sql("SELECT 1 FROM pg_stat_wal_receiver"), 60)

    def set(self, name: str, value: str) -> None:
        self.sql(f"ALTER SYSTEM SET {name} = '{value}'")
        self.sql("SELECT pg_reload_conf()")
        wait_for(lambda: self.sql(f"SHOW {name}") == [(value,)], 60)

    def connect(self, database: str = "postgres") -> psycopg.Connection[Any]:
        """As the superuser."""
        return psycopg.connect(host=str(self.folder), port=self.port, user="postgres", dbname=database, autocommit=True)

    def sql(self, text: str, database: str = "postgres") -> list[Any]:
        with self.connect(database) as connection:
            cursor = connection.execute(text)
            return cursor.fetchall() if cursor.description else []

    def new_database(self) -> str:
        name = f"node{next(self._numbers)}"
        self.sql(f"CREATE DATABASE {name} OWNER {USER}")
        return name

    def location(self, database: str, *others: PostgresServer) -> Location:
        hosts = ",".join(f"{LOOPBACK}:{server.port}" for server in (self, *others))
        return Location(f"postgresql://{USER}@{hosts}/{database}", self.password_file)


def options_for(location: Location) -> list[str]:
    return ["--store", location.url, "--store-password-file", str(location.password_file)]


class NodeOptions(Commands):
    """The commands of a local cluster, with further options for some nodes. They count from a node's next start."""

    def __init__(self, options: dict[str, Sequence[str]]) -> None:
        super().__init__()
        self.options = options

    def node(self, state: ClusterState, member: Member, data_dir: Path) -> list[str]:
        return [*super().node(state, member, data_dir), *self.options.get(member.name, ())]
