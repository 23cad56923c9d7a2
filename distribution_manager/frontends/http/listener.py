"""Accepts clients' connections, several at a time.

uvloop's own server accepts one in each round of the event loop. A busy manager's round can take 100 ms, and that is
when clients open many: after a failover, or because their other connections are all waiting for answers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import socket
import ssl
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from distribution_manager.frontends.http.application import Cancellable
from distribution_manager.frontends.http.messages import HttpRequest
from distribution_manager.frontends.http.parking import Parked
from shadowq.net.hang_ups import peer_has_closed
from shadowq.protocol.addresses import Address

log = logging.getLogger(__name__)

BACKLOG = 4096
"""Linux's default limit. A client that finds it full waits a second to connect again."""
ACCEPTS_PER_ROUND_MAX = 128
"""Further ones wait in the backlog. With more, a storm of them would delay the calls on open connections."""
PAUSE_AFTER_ERROR_S = 0.1


class _Listening(socket.socket):
    """``accept`` reads these two for each connection, and the base class takes longer to make enums than to accept."""

    family, type = socket.SocketType.family, socket.SocketType.type  # type: ignore[assignment]


@dataclass(eq=False, slots=True)
class NewConnection(Parked):
    """Accepted, but not *opened*: it has no transport or protocol yet. Those take far more CPU time.

    The fields with defaults are for parked_calls.py.
    """

    listener: Listener
    socket: socket.socket
    is_secure: bool
    stays_parked: bool = False
    waited_s: float | None = None
    running: HttpRequest | None = None
    work: Cancellable | None = None

    @property
    def closed(self) -> bool:
        return self.socket.fileno() < 0

    @property
    def identity(self) -> NewConnection:
        return self

    def has_hung_up(self) -> bool:
        return self.descriptor < 0 or peer_has_closed(self.descriptor)

    def open(self, protocol: Callable[[], asyncio.Protocol]) -> None:
        self.listener.open(self, protocol)

    def close(self) -> None:
        if self.descriptor >= 0:
            self.listener.drop(self)
        work, self.work, self.running = self.work, None, None
        if work is not None:
            work.cancel()


class Listener:
    """``bind``, ``start``, ``close``. The first two raise OSError. Before ``start``, connections are refused.

    ``free``: how many more connections the server takes, beyond the ``unopened``. Unfinished TLS handshakes count
    against that, and the oldest gives way to a new one, so that stalled ones keep nobody out.
    """

    def __init__(
        self,
        accept: Callable[[], asyncio.Protocol],
        tls: ssl.SSLContext | None,
        handshake_s: float,
        free: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self.sockets: list[socket.socket] = []
        self.on_accepted: Callable[[list[NewConnection]], None] = self._open_all
        """It must open or close each, sooner or later."""
        self.unopened: set[NewConnection] = set()
        self._loop = asyncio.get_running_loop()
        self._accept = accept
        self._tls = tls
        self._handshake_s = None if tls is None else handshake_s
        self._opening: dict[socket.socket, asyncio.Task[None]] = {}
        self._free = free
        self._handshakes: OrderedDict[socket.socket, NewConnection] = OrderedDict()
        self._silent: dict[NewConnection, asyncio.TimerHandle] = {}
        self._greeted: list[NewConnection] = []
        self._failing = False

    async def bind(self, address: Address, *, shared: bool) -> None:
        """A name may have several addresses."""
        bound = await self._loop.create_server(
            self._accept, address.host, address.port, reuse_port=shared, start_serving=False
        )
        self.sockets = [_Listening(fileno=os.dup(one.fileno())) for one in bound.sockets]
        bound.close()

    def start(self, backlog: int) -> None:
        for listening in self.sockets:
            listening.setblocking(False)
            listening.listen(backlog)
            self._watch(listening)

    def close(self) -> None:
        """Connections that are open stay."""
        sockets, self.sockets = self.sockets, []
        for listening in sockets:
            self._loop.remove_reader(listening.fileno())
            listening.close()
        for connection in list(self._silent):
            connection.close()

    def _watch(self, listening: socket.socket) -> None:
        if listening in self.sockets:
            self._loop.add_reader(listening.fileno(), self._accept_all, listening)

    def _accept_all(self, listening: socket.socket) -> None:
        """Without room it takes one, which the server closes, or for which a handshake gives way."""
        accepted: list[NewConnection] = []
        room, is_secure = self._free() - len(self._opening), self._tls is not None
        try:
            for _ in range(int(max(1, min(room, ACCEPTS_PER_ROUND_MAX)))):
                one, address = listening.accept()
                one.setblocking(False)
                accepted.append(NewConnection(self, one, is_secure, descriptor=one.fileno(), remote=address[0]))
                self._failing = False
        except (BlockingIOError, ConnectionAbortedError):
            pass
        except OSError as error:  # mostly for want of file descriptors. The socket stays readable
            if not self._failing:
                log.warning("cannot accept clients: %s", error)
            self._failing = True
            self._loop.remove_reader(listening.fileno())
            self._loop.call_later(PAUSE_AFTER_ERROR_S, self._watch, listening)
        self.unopened.update(accepted)
        if not is_secure:
            (self.on_accepted if accepted and room > 0 else self._open_all)(accepted)
            return
        for connection in accepted:
            self._handshakes[connection.socket] = connection
            self._silent[connection] = self._loop.call_later(self._handshake_s or 0, connection.close)
            self._loop.add_reader(connection.descriptor, self._hello_came, connection)
            if room <= 0:
                self._end_oldest_handshake()

    def _hello_came(self, connection: NewConnection) -> None:
        """If TLS connections were opened earlier, thousands of handshakes could fall into one round."""
        self._stop_waiting(connection)
        if not self._greeted:
            self._loop.call_soon(self._pass_on_greeted)
        self._greeted.append(connection)

    def _pass_on_greeted(self) -> None:
        greeted, self._greeted = [one for one in self._greeted if one in self.unopened], []
        if greeted:
            self.on_accepted(greeted)

    def _stop_waiting(self, connection: NewConnection) -> None:
        if (timer := self._silent.pop(connection, None)) is not None:
            timer.cancel()
            self._loop.remove_reader(connection.descriptor)

    def _open_all(self, accepted: list[NewConnection]) -> None:
        for connection in accepted:
            connection.open(self._accept)

    def open(self, connection: NewConnection, protocol: Callable[[], asyncio.Protocol]) -> None:
        self.unopened.remove(connection)
        connection.descriptor, connection.data = -1, b""
        self._opening[connection.socket] = self._loop.create_task(self._open(connection.socket, protocol))

    def drop(self, connection: NewConnection) -> None:
        self._stop_waiting(connection)
        self.unopened.discard(connection)
        self._handshakes.pop(connection.socket, None)
        connection.descriptor, connection.data = -1, b""
        connection.socket.close()

    def _end_oldest_handshake(self) -> None:
        """One that has begun fails as if the client had hung up, and its transport closes the socket."""
        oldest, connection = self._handshakes.popitem(last=False)
        if connection in self.unopened:
            connection.close()
        else:
            with contextlib.suppress(OSError):
                oldest.shutdown(socket.SHUT_RDWR)

    async def _open(self, connection: socket.socket, protocol: Callable[[], asyncio.Protocol]) -> None:
        try:
            await self._loop.connect_accepted_socket(
                protocol, connection, ssl=self._tls, ssl_handshake_timeout=self._handshake_s
            )
        except OSError:  # the client has gone, or its handshake has failed
            pass
        finally:
            del self._opening[connection]
            self._handshakes.pop(connection, None)
