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

from shadowq.protocol.addresses import Address

log = logging.getLogger(__name__)

BACKLOG = 4096
"""Linux's default limit. A client that finds it full waits a second to connect again."""
ACCEPTS_PER_ROUND_MAX = 16
"""Further ones wait in the backlog. With more, a storm of them would delay the calls on open connections."""
PAUSE_AFTER_ERROR_S = 0.1


class _Listening(socket.socket):
    """``accept`` reads these two for each connection, and the base class takes longer to make enums than to accept."""

    family, type = socket.SocketType.family, socket.SocketType.type  # type: ignore[assignment]


class Listener:
    """``bind``, ``start``, ``close``. The first two raise OSError. Before ``start``, connections are refused.

    ``free``: how many more connections the server takes. Unfinished TLS handshakes count against that, and the oldest
    gives way to a new one, so that stalled ones keep nobody out.
    """

    def __init__(
        self,
        accept: Callable[[], asyncio.Protocol],
        tls: ssl.SSLContext | None,
        handshake_s: float,
        free: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self.sockets: list[socket.socket] = []
        self.on_accepted: Callable[[int, bool], None] = lambda accepted, more_wait: None
        self._loop = asyncio.get_running_loop()
        self._accept = accept
        self._tls = tls
        self._handshake_s = None if tls is None else handshake_s
        self._opening: dict[socket.socket, asyncio.Task[None]] = {}
        self._free = free
        self._handshakes: OrderedDict[socket.socket, None] = OrderedDict()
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

    def _watch(self, listening: socket.socket) -> None:
        if listening in self.sockets:
            self._loop.add_reader(listening.fileno(), self._accept_all, listening)

    def _accept_all(self, listening: socket.socket) -> None:
        before = len(self._opening)
        more_wait = all(self._accept_one(listening) for _ in range(ACCEPTS_PER_ROUND_MAX))
        self.on_accepted(len(self._opening) - before, more_wait)

    def _accept_one(self, listening: socket.socket) -> bool:
        """Returns whether to go on."""
        try:
            connection, _address = listening.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return False
        except OSError as error:  # mostly for want of file descriptors. The socket stays readable
            if not self._failing:
                log.warning("cannot accept clients: %s", error)
            self._failing = True
            self._loop.remove_reader(listening.fileno())
            self._loop.call_later(PAUSE_AFTER_ERROR_S, self._watch, listening)
            return False
        self._failing = False
        self._opening[connection] = self._loop.create_task(self._open(connection))
        if self._tls is not None:
            self._handshakes[connection] = None
            if len(self._handshakes) > self._free():
                self._end_oldest_handshake()
                return False  # its descriptor is only freed in a later round
        return True

    def _end_oldest_handshake(self) -> None:
        """It fails as if the client had hung up, and its transport closes the socket."""
        oldest, _ = self._handshakes.popitem(last=False)
        with contextlib.suppress(OSError):
            oldest.shutdown(socket.SHUT_RDWR)

    async def _open(self, connection: socket.socket) -> None:
        try:
            connection.setblocking(False)
            await self._loop.connect_accepted_socket(
                self._accept, connection, ssl=self._tls, ssl_handshake_timeout=self._handshake_s
            )
        except OSError:  # the client has gone, or its handshake has failed
            pass
        finally:
            del self._opening[connection]
            self._handshakes.pop(connection, None)
