"""``shadowq proxy`` as a process, and a relay in front of a manager that can go silent."""

from __future__ import annotations

import contextlib
import os
import re
import selectors
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from tests.waiting import wait_for

WAIT_S = 40.0


class RunningProxy(NamedTuple):
    url: str
    process: subprocess.Popen[bytes]
    log: Path


@contextlib.contextmanager
def running_proxy(folder: Path, *arguments: str | Path, **variables: str) -> Iterator[RunningProxy]:
    log = folder / "proxy.log"
    command = [sys.executable, "-m", "distribution_manager", "proxy", "--listen", "127.0.0.1:0", *map(str, arguments)]
    with log.open("wb") as out, subprocess.Popen(command, stderr=out, env=os.environ | variables) as process:
        try:
            found = wait_for(lambda: re.search(r"serving at (\S+),", log.read_text()), WAIT_S, "the proxy's start")
            yield RunningProxy(found[1], process, log)
        finally:
            process.kill()
    assert "Traceback" not in log.read_text()


class Relay(threading.Thread):
    """Passes bytes between ``url`` and an endpoint. While ``mute``, requests still arrive, but nothing comes back."""

    def __init__(self, endpoint: str) -> None:
        super().__init__()
        parts = urlsplit(endpoint)
        self._target = parts.hostname, parts.port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"{parts.scheme}://127.0.0.1:{self._listener.getsockname()[1]}"
        self.mute = False
        self._closing = False

    def __enter__(self) -> Relay:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing = True
        self.join()

    def run(self) -> None:
        with selectors.DefaultSelector() as selector, contextlib.ExitStack() as sockets:
            selector.register(sockets.enter_context(self._listener), selectors.EVENT_READ)
            while not self._closing:
                for key, _ in selector.select(0.05):
                    if key.data is None:
                        client = sockets.enter_context(self._listener.accept()[0])
                        manager = sockets.enter_context(socket.create_connection(self._target))
                        selector.register(client, selectors.EVENT_READ, (manager, False))
                        selector.register(manager, selectors.EVENT_READ, (client, True))
                    elif not self._pass_on(key.fileobj, *key.data):
                        selector.unregister(key.fileobj)

    def _pass_on(self, source: socket.socket, sink: socket.socket, is_answer: bool) -> bool:
        """Returns whether more may come."""
        try:
            data = source.recv(1 << 16)
        except OSError:
            data = b""
        if not (self.mute and (is_answer or not data)):
            with contextlib.suppress(OSError):
                sink.sendall(data) if data else sink.shutdown(socket.SHUT_WR)
        return bool(data)
