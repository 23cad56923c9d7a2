"""Blocking HTTP requests to several managers, which end early when their manager is unreachable or not ready.

Model: while requests are made, a thread ticks, and starts a thread for each probe. A request is abandoned by shutting
its socket down, in any phase from connecting on.
Invariant: a connection serves one request at a time. A forked child takes over no connection, lock or probe.
"""

import contextlib
import os
import socket
import ssl
import struct
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from shadowq.client.attempts import Attempt, Attempts
from shadowq.client.failover import PROBE_TIMEOUT_S, TICK_S
from shadowq.client.retry_policy import AttemptError, Cause
from shadowq.contrib.http_messages import Response, encode_request, receive_response

CONNECT_S_MAX: Final = 5.0
IDLE_S_MAX: Final = 50.0
"""An older connection is not used again: managers close theirs after 75 s, many load balancers after 60 s."""

_DISCARD_UNSENT: Final = struct.pack("ii", 1, 0)
"""For SO_LINGER. Otherwise the kernel would deliver an abandoned request minutes later, when its manager is back."""
_Idle = deque[tuple[socket.socket, float]]
"""(connection, when it was last used)"""


class HangUp:
    """Lets another thread end a long poll. An answer that is on its way still arrives, so its messages can go back."""

    def __init__(self) -> None:
        self.wanted = threading.Event()
        self._socket: socket.socket | None = None
        self._lock = threading.Lock()

    def __call__(self) -> None:
        with self._lock:
            self.wanted.set()
            self._shut()

    def watch(self, connected: socket.socket | None) -> None:
        with self._lock:
            self._socket = connected
            if self.wanted.is_set():
                self._shut()

    def _shut(self) -> None:
        if self._socket is not None:
            with contextlib.suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_WR)  # a TLS socket's own method stops decrypting


class _Request:
    """``abandoned``: why, or ""."""

    def __init__(self, method: str, path: str, body: bytes, headers: Mapping[str, str]) -> None:
        self.data = encode_request(method, path, headers, body)
        self.abandoned = ""
        self._socket: socket.socket | None = None
        self._lock = threading.Lock()

    def abandon(self, reason: str) -> None:
        with self._lock:
            if self._socket is not None:
                self.abandoned = reason
                with contextlib.suppress(OSError):
                    self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _DISCARD_UNSENT)
                    socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def uses(self, used: socket.socket) -> None:
        with self._lock:
            self._socket = used

    def release(self) -> socket.socket | None:
        with self._lock:
            used, self._socket = self._socket, None
            return used


class Connections:
    """Of the process ``pid``. Threads may share it."""

    def __init__(self, hosts: Sequence[tuple[str, int]], tls: ssl.SSLContext | None) -> None:
        self.pid = os.getpid()
        self._hosts = hosts
        self._tls = tls
        self._attempts = Attempts(len(hosts))
        self.failover = self._attempts.failover
        self._idle: list[_Idle] = [deque() for _ in hosts]
        weakref.finalize(self, _close, self._idle)

    def post(
        self, attempt: Attempt, headers: Mapping[str, str], body: bytes, timeout_s: float, hang_up: HangUp
    ) -> Response:
        """Raises AttemptError."""
        request = _Request("POST", "/", body, headers)
        try:
            if self._attempts.begin(attempt, request.abandon) and not _start(self._keep_ticking):
                self._attempts.no_ticker()
            answer = self._exchange(attempt.index, request, timeout_s, hang_up)
        except OSError as error:
            cause = Cause.TIMED_OUT if isinstance(error, TimeoutError) else Cause.FAILED
            raise AttemptError(str(error), cause) from error
        finally:
            self._attempts.end(attempt)
        self.failover.heard(attempt.index)
        return answer

    def _keep_ticking(self) -> None:
        while (due := self._attempts.tick(time.monotonic())) is not None:
            for index in due:
                if not _start(self._probe, index):
                    self._probe(index)
            time.sleep(TICK_S)

    def _probe(self, index: int) -> None:
        """The connection is then ready for a failover."""
        problem = "the probe has failed"
        try:
            headers = dict(self.failover.probe_headers(index), host=authority_of(*self._hosts[index]))
            request = _Request("GET", "/readyz", b"", headers)
            try:
                answer = self._exchange(index, request, PROBE_TIMEOUT_S, HangUp())
            except ConnectionError:  # perhaps only an idle connection was closed
                answer = self._exchange(index, request, PROBE_TIMEOUT_S, HangUp())
            problem = "" if answer.status == 200 else f"not ready: HTTP {answer.status}"
        except OSError as error:
            problem = str(error) or problem
        finally:
            self.failover.probed(index, time.monotonic(), problem)

    def _exchange(self, index: int, request: _Request, timeout_s: float, hang_up: HangUp) -> Response:
        reusable = False
        try:
            connection = self._idle_connection(index) or self._connect(index, request, min(timeout_s, CONNECT_S_MAX))
            request.uses(connection)
            if connection.gettimeout() != timeout_s:  # setting it is a system call
                connection.settimeout(timeout_s)
            connection.sendall(request.data)
            hang_up.watch(connection)
            answer = receive_response(connection)
            reusable = answer.reusable
        except OSError:
            if not hang_up.wanted.is_set():
                _close([self._idle[index]])
            if not request.abandoned:
                raise
        finally:
            hang_up.watch(None)
            if used := request.release():
                if reusable and not (hang_up.wanted.is_set() or request.abandoned):
                    self._idle[index].append((used, time.monotonic()))
                else:
                    used.close()
                    self._forget_tls_errors()
        if request.abandoned:  # an answer may be cut short
            raise ConnectionAbortedError(request.abandoned)
        return answer

    def _forget_tls_errors(self) -> None:
        """A socket that was shut down leaves an error in OpenSSL's queue of this thread.

        Python would raise it for the next connection that has to wait, and clears it only when it makes a new one.
        """
        if self._tls is not None:
            self._tls.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="unused")

    def _idle_connection(self, index: int) -> socket.socket | None:
        with contextlib.suppress(IndexError):
            while True:
                connection, used_s = self._idle[index].pop()
                if time.monotonic() - used_s < IDLE_S_MAX:
                    return connection
                connection.close()
        return None

    def _connect(self, index: int, request: _Request, timeout_s: float) -> socket.socket:
        """``socket.create_connection`` would show its socket only once that is connected."""
        host, port = self._hosts[index]
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        for number, (family, kind, protocol, _, address) in enumerate(addresses, 1):
            try:
                request.uses(connection := socket.socket(family, kind, protocol))
                connection.settimeout(timeout_s)
                connection.connect(address)
                break
            except OSError:
                if request.abandoned or number == len(addresses):
                    raise
                if failed := request.release():
                    failed.close()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls is None:
            return connection
        request.uses(secure := self._tls.wrap_socket(connection, server_hostname=host, do_handshake_on_connect=False))
        secure.do_handshake()
        return secure


def authority_of(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _start(function: Callable[..., None], *arguments: object) -> bool:
    try:
        threading.Thread(target=function, args=arguments, name="shadowq-probe", daemon=True).start()
    except RuntimeError:  # Python is exiting, or has no more threads
        return False
    return True


def _close(pools: list[_Idle]) -> None:
    for idle in pools:
        with contextlib.suppress(IndexError):
            while True:
                idle.pop()[0].close()
