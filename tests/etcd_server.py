"""An etcd process on this machine, for tests. ``shadowq up`` uses the same command line.

Model: one process per object. Its data directory stays when the process ends.
Invariant: when ``start()`` returns, etcd serves. When ``stop()`` or ``kill()`` returns, the process has ended.
etcd syncs its writes to disk, as in production.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from shadowq.client.admin import ClusterError
from shadowq.runtime.private_files import make_private_directory
from shadowq_tools.local_cluster.embedded_etcd import ELECTION_MS, etcd_command
from shadowq_tools.local_cluster.ports import free_ports, is_free
from shadowq_tools.local_cluster.processes import ProcessState, identify, spawn, state_of

WAIT_S = 60.0
PATIENT = {"call_timeout_s": 10.0, "session_ttl_s": 60}
"""With these EtcdSettings, a pause of etcd or of the test fails no call and ends no session."""
STOP_TIMEOUT_S = 5.0
HEALTH_TIMEOUT_S = 2.0
HEALTH_BYTES_MAX = 4096
POLL_S = 0.01
ERROR_LEVELS = ("error", "panic", "fatal")
LINE_MAX = 300
PORT_ATTEMPTS_MAX = 3
ADDRESS_IN_USE = "address already in use"


class EmbeddedEtcdError(ClusterError):
    """The message is one line that says what to do or where to look."""


def require_free(port: int) -> None:
    """Raises EmbeddedEtcdError if the port is taken: another etcd there would answer instead of ours."""
    if not is_free(port):
        raise EmbeddedEtcdError(f"etcd did not start: port {port}: {ADDRESS_IN_USE}")


class EmbeddedEtcd:
    """A single member, or one of ``cluster``, which has every member's name and peer port.

    A port of 0 is chosen at the first start, and then kept. The log is ``<name>.log`` beside the data directory.
    ``arguments`` are further options of etcd. If they configure TLS, ``client_scheme`` must be https.
    """

    def __init__(
        self,
        data_dir: Path,
        client_port: int = 0,
        peer_port: int = 0,
        *,
        name: str = "etcd",
        cluster: dict[str, int] | None = None,
        client_scheme: str = "http",
        election_ms: int = ELECTION_MS,
        arguments: Sequence[str] = (),
    ) -> None:
        self.data_dir = data_dir
        self.client_port = client_port
        self.peer_port = peer_port
        self.name = name
        self.log_path = data_dir.parent / f"{name}.log"
        self._cluster = cluster
        self._scheme = client_scheme
        self._election_ms = election_ms
        self._arguments = tuple(arguments)
        self._health_port = 0
        """If clients need TLS: a separate port for health checks without TLS. Otherwise 0."""
        self._log_start = 0
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.client_port}"

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process else None

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    async def start(self, *, wait: bool = True) -> None:
        """Raises EmbeddedEtcdError. Use ``wait=False`` for several members: they serve only when most have started."""
        if self.running:
            raise EmbeddedEtcdError(f"etcd is already running as process {self.pid}")
        choose_ports = not (self.client_port and self.peer_port)
        for attempt in range(1, PORT_ATTEMPTS_MAX + 1):
            if choose_ports:
                client_port, peer_port = free_ports(2)
                self.client_port = client_port if attempt > 1 else self.client_port or client_port
                self.peer_port = peer_port if attempt > 1 else self.peer_port or peer_port
            if self._scheme == "https":
                (self._health_port,) = free_ports(1)
            try:
                require_free(self.client_port)
                require_free(self.peer_port)
                self._spawn()
                if wait:
                    await self.wait_serving()
                return
            except EmbeddedEtcdError as error:
                await self.stop()
                if not choose_ports or attempt == PORT_ATTEMPTS_MAX or ADDRESS_IN_USE not in str(error):
                    raise

    async def wait_serving(self, timeout_s: float = WAIT_S) -> None:
        """Waits until etcd reports that it is healthy: it has a leader and commits. Raises EmbeddedEtcdError."""
        deadline_s = time.monotonic() + timeout_s
        while not await self._serves():
            if not self.running:
                raise EmbeddedEtcdError(f"etcd did not start: {self._reason()} (log: {self.log_path})")
            if time.monotonic() > deadline_s:
                raise EmbeddedEtcdError(f"etcd does not serve after {timeout_s:.0f} s (log: {self.log_path})")
            await asyncio.sleep(POLL_S)

    async def stop(self) -> None:
        """Stops the process in order. Kills it after a timeout."""
        process = self._process
        if process is None:
            return
        if process.poll() is None:
            process.send_signal(signal.SIGCONT)
            process.terminate()
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        while process.poll() is None and time.monotonic() < deadline_s:  # noqa: ASYNC110 - a process sets no event
            await asyncio.sleep(POLL_S)
        self.kill()

    def kill(self) -> None:
        """Ends the process with SIGKILL. Unlike a power cut, this keeps the operating system's disk cache."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def freeze(self) -> None:
        """Returns when all its threads have stopped. On a busy machine, some go on for a while after the signal."""
        was_up = self._process is not None and state_of(identify(self._process.pid)) is ProcessState.UP
        self._signal(signal.SIGSTOP)
        if self._process is not None and was_up:  # a stop is reported only once
            os.waitpid(self._process.pid, os.WUNTRACED)

    def thaw(self) -> None:
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        if self._process is None:
            raise EmbeddedEtcdError("etcd is not running")
        self._process.send_signal(number)

    def _spawn(self) -> None:
        make_private_directory(self.data_dir)
        self._log_start = self.log_path.stat().st_size if self.log_path.exists() else 0
        try:
            self._process = spawn(self._command(), self.log_path, die_with_parent=False)
        except OSError as error:
            raise EmbeddedEtcdError(f"etcd cannot be run: {error}") from error

    def _command(self) -> list[str]:
        command = etcd_command(
            self.name,
            self.data_dir,
            f"{self._scheme}://{self.endpoint}",
            self.peer_port,
            cluster=self._cluster,
            election_ms=self._election_ms,
        )
        if self._health_port:
            command.append(f"--listen-metrics-urls=http://127.0.0.1:{self._health_port}")
        return [*command, *self._arguments]

    async def _serves(self) -> bool:
        """Asks etcd for its health. It accepts connections earlier, before it has a leader."""
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(HEALTH_TIMEOUT_S):
                reader, writer = await asyncio.open_connection("127.0.0.1", self._health_port or self.client_port)
                try:
                    writer.write(b"GET /health HTTP/1.0\r\n\r\n")
                    answer = await reader.read(HEALTH_BYTES_MAX)
                    return b'"health":"true"' in answer
                finally:
                    writer.close()
        return False

    def _reason(self) -> str:
        """The last error in the log since this start. If etcd printed only its usage, the first line."""
        with contextlib.suppress(OSError):
            lines = self.log_path.read_bytes()[self._log_start :].decode(errors="replace").strip().splitlines()
            errors = [line for line in lines if any(f'"level":"{level}"' in line for level in ERROR_LEVELS)]
            for line in errors[-1:] or lines[:1]:
                return line[:LINE_MAX]
        return "it logged nothing"
