"""A TCP relay that can fall silent as a region does: connections stay open, and new ones are accepted."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Self

SEGMENT_BYTES_MAX = 1_400


class SilentRelay:
    """Bytes pass while ``requests`` and ``answers`` are set. ``heard``: all that clients have sent."""

    def __init__(self, target: str) -> None:
        host, _, port = target.removeprefix("http://").rpartition(":")
        self._target = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.requests, self.answers, self.heard = threading.Event(), threading.Event(), bytearray()
        self.drops_large: threading.Event | None = None
        """``requests`` or ``answers``: in this direction, a connection stalls at its first large segment."""

    def go_dark(self) -> None:
        self.requests.clear()
        self.answers.clear()

    def come_back(self) -> None:
        self.requests.set()
        self.answers.set()

    def __enter__(self) -> Self:
        self.come_back()
        self._start(self._accept)
        return self

    def __exit__(self, *error: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        for one in self._sockets:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
        self.come_back()
        for thread in self._threads:
            thread.join()
        for one in (self._listener, *self._sockets):
            one.close()

    def _start(self, function: Callable[..., None], *arguments: object) -> None:
        self._threads.append(thread := threading.Thread(target=function, args=arguments, daemon=True))
        thread.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                self._sockets.append(near := self._listener.accept()[0])
                self._sockets.append(far := socket.create_connection(self._target))
                self._start(self._forward, near, far, self.requests)
                self._start(self._forward, far, near, self.answers)

    def _forward(self, source: socket.socket, sink: socket.socket, passing: threading.Event) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if passing is self.requests:
                    self.heard += data
                if passing is self.drops_large and len(data) > SEGMENT_BYTES_MAX:
                    return
                passing.wait()
                sink.sendall(data)
        passing.wait()
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)
