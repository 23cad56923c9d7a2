"""The HTTP listener of managers and nodes: aiohttp, with bounds on connections, on slow clients and on strangers.

aiohttp itself bounds neither the number of connections nor the time until a request's head is complete.
Model: a connection is a stranger's until a request on it is known to come from a member of the cluster. Until then its
protocol is a ``_StrangerGuard``, which bounds time and bytes. Then aiohttp's own protocol takes over, so an established
link costs nothing extra. The heads of later requests are bounded by aiohttp's keep-alive timeout.
Invariant: strangers hold at most STRANGERS_MAX times STRANGER_BYTES_MAX of requests, and keep no member out: a new
connection takes the place of the stranger that came first.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Callable
from typing import cast

from aiohttp import web

from shadowq.net.closing import close_listener
from shadowq.net.optional_tls import REQUIRE, OptionalTls
from shadowq.protocol.limits import FIRST_BODY_BYTES_MAX
from shadowq.version import VERSION

HEAD_SECONDS_MAX = 10.0
"""From connecting to the end of the first request's head. The TLS handshake before it may take as long again."""
IDLE_SECONDS_MAX = 75.0
"""From a response to the end of the next request's head. A link counts as one long request, so it is never idle."""
CONNECTIONS_MAX = 512
"""All connections of one process: links, copies, admin requests, scrapes. Further ones are closed at once.

Many systems allow a process 1,024 open files. This bound leaves some for the store and for outgoing links."""
STRANGERS_MAX = 128
"""Connections without a request of a member. A member needs a round trip to be known.

As many again may be in their TLS handshake."""
STRANGER_BYTES_MAX = 64 * 1024
"""What a stranger may send. Its connection ends with the first answer."""
LINE_BYTES_MAX = 24 * 1024
"""Of a request's first line. Managers ask each other about 75 names at once, and those of topics are long."""
CLOSE_SECONDS_MAX = 1.0
"""How long requests may take to finish when the server stops."""
BACKLOG = 1024
SERVER = f"shadowq/{VERSION}"
"""The ``Server`` header of every response. ``/readyz`` tells the version by it, since its body is fixed."""

assert 2 * FIRST_BODY_BYTES_MAX <= STRANGER_BYTES_MAX

log = logging.getLogger(__name__)


class BoundedRunner:
    """Serves an aiohttp application within the bounds above.

    ``is_member``: whether a request comes from a member of the cluster. The application itself refuses other requests.
    """

    def __init__(
        self, app: web.Application, is_member: Callable[[web.Request], bool], connections_max: int | None = None
    ) -> None:
        self._is_member = is_member
        self._connections_max = connections_max or CONNECTIONS_MAX
        self._strangers: dict[_StrangerGuard, None] = {}
        """In the order in which they came."""
        app.middlewares.insert(0, self._meet)
        app.on_response_prepare.append(_complete_headers)
        self._runner = web.AppRunner(
            app,
            access_log=None,
            shutdown_timeout=CLOSE_SECONDS_MAX,
            keepalive_timeout=IDLE_SECONDS_MAX,
            max_line_size=LINE_BYTES_MAX,
        )
        self._listener: asyncio.Server | None = None
        self._optional_tls: OptionalTls | None = None
        self._full = False

    async def start(self, host: str, port: int, tls: ssl.SSLContext | None, tls_mode: str = REQUIRE) -> int:
        """Returns the port; with port 0 the system chooses one. Raises OSError if the address cannot be used."""
        await self._runner.setup()
        if tls is not None:
            self._optional_tls = OptionalTls(
                self._accept_connection,
                tls,
                seconds_max=HEAD_SECONDS_MAX,
                waiting_max=STRANGERS_MAX,
                required=tls_mode == REQUIRE,
            )
        self._listener = await asyncio.get_running_loop().create_server(
            lambda: self._optional_tls or self._accept_connection(), host, port, backlog=BACKLOG
        )
        bound: int = self._listener.sockets[0].getsockname()[1]
        return bound

    async def stop(self) -> None:
        if self._listener is not None:
            await close_listener(self._listener)
        if self._optional_tls is not None:
            await self._optional_tls.stop()
        await self._runner.cleanup()

    def _accept_connection(self) -> asyncio.Protocol:
        server = self._runner.server
        assert server is not None, "setup() runs before the socket listens"
        full = len(server.connections) >= self._connections_max
        if full and not self._full:
            log.warning("%d connections are open: further ones are closed at once", self._connections_max)
        self._full = full
        return _Refusal() if full else _StrangerGuard(server(), self._strangers)

    @web.middleware
    async def _meet(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        transport = request.transport
        if transport is not None and isinstance(guard := transport.get_protocol(), _StrangerGuard):
            if self._is_member(request):
                guard.hand_over()
            else:
                guard.request_arrived()
        return await handler(request)


class _Refusal(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.Transport", transport).abort()


class _StrangerGuard(asyncio.Protocol):
    """Closes a connection whose first request does not arrive in time, or that sends too much, or reads no answers.

    ``inner`` is aiohttp's protocol, which parses the request.
    """

    def __init__(self, inner: asyncio.Protocol, strangers: dict[_StrangerGuard, None]) -> None:
        self.inner = inner
        self._strangers = strangers
        self._transport: asyncio.Transport | None = None
        self._deadline: asyncio.TimerHandle | None = None
        self._received = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transport does not inherit from asyncio.Transport
        self._transport = cast("asyncio.Transport", transport)
        self._strangers[self] = None
        if len(self._strangers) > STRANGERS_MAX:
            next(iter(self._strangers)).cut_off()
        self._set_deadline()
        self.inner.connection_made(transport)

    def request_arrived(self) -> None:
        """A request's head is complete, and no member has sent it."""
        self._cancel_deadline()

    def hand_over(self) -> None:
        """A member has sent a request: aiohttp's protocol takes over."""
        assert self._transport is not None
        self._forget()
        self._transport.set_protocol(self.inner)

    def cut_off(self) -> None:
        assert self._transport is not None
        self._forget()
        self._transport.abort()

    def _forget(self) -> None:
        self._strangers.pop(self, None)
        self._cancel_deadline()

    def _set_deadline(self) -> None:
        self._cancel_deadline()
        self._deadline = asyncio.get_running_loop().call_later(HEAD_SECONDS_MAX, self.cut_off)

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        if self._received > STRANGER_BYTES_MAX:
            self.cut_off()
        else:
            self.inner.data_received(data)

    def eof_received(self) -> bool | None:
        return self.inner.eof_received()

    def pause_writing(self) -> None:
        self._set_deadline()
        self.inner.pause_writing()

    def resume_writing(self) -> None:
        self._cancel_deadline()
        self.inner.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._forget()
        self.inner.connection_lost(exc)


async def _complete_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers["Server"] = SERVER
    transport = request.transport
    if transport is not None and isinstance(transport.get_protocol(), _StrangerGuard):
        response.force_close()
        response.headers["Connection"] = "close"
