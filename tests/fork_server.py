"""Starts a local cluster's managers and nodes by forking a process that has already imported their code.

Imports take nine tenths of the five CPU seconds that a cluster needs to start. A forked member is still a real process,
with its own session, environment, log and exit status, and it dies with the test process.

Model: each program has three servers, which take turns, so the members of a cluster differ in their hash seeds. For
each request, the server forks a keeper. The keeper forks the member, and reports its pid and later its exit status.
Limits: /proc shows the server's command line, and a member skips the interpreter's teardown.
Other commands, and detached clusters, start in the normal way.
"""

import ctypes
import gc
import json
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from importlib import import_module
from itertools import cycle
from pathlib import Path

from shadowq.settings import PREFIX
from shadowq_tools.local_cluster import child, processes

ROOT = Path(__file__).parents[1]
IMPORTS = {
    "shadow_nodes": ("shadow_nodes.server",),
    "distribution_manager": ("shadowq_tools.cli", "distribution_manager.manager_process"),
}
"""What the server imports for each program."""
EARLY = ("PYTHON", "LD_", "SSL_", "TZ")
"""These variables take effect before the fork, so other values need another server."""
REQUEST_BYTES_MAX = 1 << 16


class Forked:
    """What LocalCluster uses of ``subprocess.Popen``."""

    def __init__(self, keeper: socket.socket) -> None:
        self._keeper = keeper
        self._status: int | None = None
        self.pid = int(keeper.recv(REQUEST_BYTES_MAX))

    def wait(self, timeout_s: float) -> int:
        if self._status is None:
            self._keeper.settimeout(timeout_s)
            self._status = int(self._keeper.recv(REQUEST_BYTES_MAX))
            self._keeper.close()
        return self._status

    def poll(self) -> int | None:
        running = self._status is None and processes.identify(self.pid) is not None
        return None if running else self.wait(60)


class ForkServers(ExitStack):
    def __init__(self) -> None:
        super().__init__()
        self._servers: dict[tuple[object, ...], socket.socket] = {}
        self._turns = {program: cycle(range(3)) for program in IMPORTS}

    def spawn(self, command: Sequence[str], log: Path, *, die_with_parent: bool) -> subprocess.Popen[bytes] | Forked:
        """Takes the place of ``processes.spawn``."""
        match command:
            case [sys.executable, "-m", program, *arguments] if program in IMPORTS and die_with_parent:
                variables = {name: text for name, text in os.environ.items() if not name.startswith(("ETCD_", PREFIX))}
                umask = re.search(r"Umask:(.+)", Path("/proc/self/status").read_text())[1]
                request = json.dumps([arguments, variables, str(Path.cwd()), int(umask, 8)]).encode()
                ours, keepers = socket.socketpair(type=socket.SOCK_SEQPACKET)
                with keepers, log.open("ab") as file:
                    socket.send_fds(self._server(program), [request], [keepers.fileno(), file.fileno()])
                return Forked(self.enter_context(ours))
        return processes.spawn(command, log, die_with_parent=die_with_parent)

    def _server(self, program: str) -> socket.socket:
        early = sorted(variable for variable in os.environ.items() if variable[0].startswith(EARLY))
        key = program, next(self._turns[program]), *early
        if key not in self._servers:
            ours, servers = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with servers:
                command = [sys.executable, "-m", __name__, program]
                self.enter_context(subprocess.Popen(command, stdin=servers, cwd=ROOT, start_new_session=True))
            self._servers[key] = self.enter_context(ours)
        return self._servers[key]


def _fork_tied() -> int:
    """The child is killed when this process ends."""
    parent = os.getpid()
    if not (pid := os.fork()):
        ctypes.CDLL(None).prctl(child.PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:
            os._exit(1)
    return pid


def _serve() -> list[str]:
    """Returns only in a member, with its arguments. The server ends when the test process closes the socket."""
    signal.signal(signal.SIGCHLD, lambda *_: os.wait())
    with closing(socket.socket(fileno=0)) as tests:
        while True:
            request, files, _, _ = socket.recv_fds(tests, REQUEST_BYTES_MAX, 2)
            if not request:
                os._exit(0)
            if not _fork_tied():
                break
            for file in files:
                os.close(file)
    answers, log = files
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if member := _fork_tied():
        with suppress(OSError):
            os.write(answers, b"%d" % member)
            os.write(answers, b"%d" % os.waitstatus_to_exitcode(os.waitpid(member, 0)[1]))
        os._exit(0)
    os.setsid()
    os.set_inheritable(os.open(os.devnull, os.O_RDONLY), True)  # It gets the free number 0.
    os.dup2(log, 1)
    os.dup2(log, 2)
    for file in files:
        os.close(file)
    arguments, variables, folder, umask = json.loads(request)
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(folder)
    os.umask(umask)
    return arguments


if __name__ == "__main__":
    _, name = sys.argv
    for module in IMPORTS[name]:
        import_module(module)
    gc.collect()
    gc.freeze()
    sys.argv[1:] = _serve()
    try:
        runpy.run_module(name, run_name="__main__", alter_sys=True)
    except SystemExit as end:
        sys.stdout.flush()
        os._exit(end.code)
