"""The proxy's own endpoint, and its life as a process.

Model: a request is read whole, since it may have to be sent again. So is its answer, since its manager may go dark in
the middle. A client that hangs up cancels its handler, and that closes the connection to the manager.
"""

import asyncio
import contextlib
import io
import logging
import signal
from typing import Final

from aiohttp import web

from shadowq.net.closing import close_listener
from shadowq.net.health import HealthListener, health_answer
from shadowq.protocol.addresses import Address
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.limits import KIB
from shadowq.telemetry.logs import printable
from shadowq_tools.proxy import sqs
from shadowq_tools.proxy.config import ProxyConfig
from shadowq_tools.proxy.connections import PIECE_BYTES, Connections, Request, end_to_end
from shadowq_tools.proxy.forwarding import Forwarder, UnansweredError
from shadowq_tools.proxy.header_limits import HeadGuard
from shadowq_tools.proxy.memory_budget import CALL_BYTES, Budget, Share

CONNECTIONS_MAX: Final = 4096
TARGET_BYTES_MAX: Final = 32 * KIB
"""Of a request's path and query: as much as a manager takes."""
TRANSFER_S_MAX: Final = 30.0
"""For a client to send its body, and to read its answer."""
STOP_S_MAX: Final = 25.0
"""How long calls in flight may take after SIGTERM: a long poll's 20 s, and less than Kubernetes' default of 30 s."""
CLOSE_S_MAX: Final = 0.5
BACKLOG: Final = 1024

log = logging.getLogger(__name__)


class _RefusedError(Exception):
    """Its arguments: the status, SQS's code, and a text."""


class _Closer(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


class Proxy:
    """Also a ``shadowq.net.health.Health``. Needs a running loop. Raises ConfigError."""

    def __init__(self, config: ProxyConfig, budget: Budget | None = None) -> None:
        self._config = config
        self._budget = budget or Budget()
        self._connections = Connections(config.tls())
        self._forwarder = Forwarder(config.endpoints, self._connections)
        self._health = HealthListener(self)
        self._listener: asyncio.Server | None = None
        self._stopping = False
        self._calls = 0
        self._idle = asyncio.Event()
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._handle)
        self._runner = web.AppRunner(
            app,
            access_log=None,
            handler_cancellation=True,
            auto_decompress=False,
            max_line_size=TARGET_BYTES_MAX,
            read_bufsize=PIECE_BYTES,
            shutdown_timeout=CLOSE_S_MAX,
        )

    async def start(self) -> Address:
        """Returns where it listens. Raises ConfigError; ``close`` is needed even then."""
        option, address = "listen", self._config.listen
        await self._runner.setup()
        try:
            self._listener = await asyncio.get_running_loop().create_server(self._accept, *address, backlog=BACKLOG)
            if self._config.health_listen is not None:
                option, address = "health-listen", self._config.health_listen
                await self._health.start(address)
        except OSError as error:
            raise ConfigError(f"{option}: {address} cannot be used: {error.strerror or error}") from error
        return Address(self._config.listen.host, self._listener.sockets[0].getsockname()[1])

    async def drain(self) -> None:
        """Takes no new connections, and waits for the calls in flight. These still fail over."""
        self._stopping = True
        if self._listener is not None:
            await close_listener(self._listener)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S_MAX):
                while self._calls:
                    self._idle.clear()
                    await self._idle.wait()

    async def close(self) -> None:
        if self._listener is not None:
            await close_listener(self._listener)
        await self._runner.cleanup()
        await self._health.stop()
        await self._forwarder.close()
        await self._connections.close()

    def not_alive(self) -> str:
        return "it no longer watches its endpoints" if self._forwarder.watching.done() else ""

    def not_ready(self) -> str:
        return "this proxy is stopping" if self._stopping else self._forwarder.not_ready()

    def _accept(self) -> asyncio.Protocol:
        server = self._runner.server
        assert server is not None, "setup() runs before the socket listens"
        if len(server.connections) < CONNECTIONS_MAX:
            return HeadGuard(server(), self._budget)
        log.warning("%d connections are open: a further one is closed", CONNECTIONS_MAX)
        return _Closer()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        guard = request.transport and request.transport.get_protocol()
        with guard.handling(request.content) if isinstance(guard, HeadGuard) else contextlib.nullcontext():
            return await self._serve(request)

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        match request.method, request.raw_path:  # with a query, these are paths of queues
            case "GET" | "HEAD", "/healthz":
                return health_answer("alive", self.not_alive())
            case "GET" | "HEAD", "/readyz":
                return health_answer("ready", self.not_ready())
        self._calls += 1
        try:
            with Share(self._budget) as share:
                try:
                    answer = await self._answer(request, share)
                except _RefusedError as refusal:
                    log.warning("a call failed: %s", refusal.args[2])
                    answer = sqs.error(request.headers, *refusal.args)
                return await self._write(request, answer)
        finally:
            self._calls -= 1
            if not self._calls:
                self._idle.set()

    async def _answer(self, request: web.Request, share: Share) -> sqs.Answer:
        if request.method not in ("GET", "POST"):
            raise _RefusedError(405, "InvalidHttpRequest", f"The HTTP method {request.method} is not supported.")
        url, fields = request.rel_url, end_to_end(request.headers.items())
        try:
            head_bytes = sum(len(f"{name}{value}".encode()) for name, value in fields) + len(request.raw_path.encode())
        except UnicodeEncodeError:
            raise _RefusedError(400, "InvalidHttpRequest", "The request's headers are not UTF-8.") from None
        _take(share, CALL_BYTES + head_bytes)
        body = await _read(request, share)
        action = sqs.action_of(request.headers, url.raw_query_string, body)
        passed_on = Request(request.method, url.raw_path, url.raw_query_string, fields, body)
        try:
            answer = await self._forwarder.call(
                passed_on, share, idempotent=action not in sqs.SENT_ONCE, may_wait=action == "ReceiveMessage"
            )
        except UnansweredError as error:
            raise _RefusedError(503, "ServiceUnavailable", printable(str(error))) from error
        return sqs.with_urls_at(request.headers.get("host", ""), answer) if action in sqs.WITH_QUEUE_URLS else answer

    async def _write(self, request: web.Request, answer: sqs.Answer) -> web.StreamResponse:
        """Here, and not after the handler: the answer counts until its client has read it."""
        response = web.StreamResponse(status=answer.status, headers=answer.fields)
        response.content_length, rest = len(answer.body), memoryview(answer.body)
        if self._stopping:
            response.force_close()
        try:
            async with asyncio.timeout(TRANSFER_S_MAX):
                await response.prepare(request)
                while rest and request.method != "HEAD":
                    await response.write(bytes(rest[:PIECE_BYTES]))
                    rest = rest[PIECE_BYTES:]
                await response.write_eof()
        except TimeoutError, ConnectionError:
            if request.transport is not None:
                request.transport.abort()
        return response


def _take(share: Share, size: int) -> None:
    if not share.take(size):
        raise _RefusedError(503, "ServiceUnavailable", "Too many bytes of calls are in flight; retry the request.")


async def _read(request: web.Request, share: Share) -> bytes:
    body = io.BytesIO()
    try:
        async with asyncio.timeout(TRANSFER_S_MAX):
            async for piece in request.content.iter_any():
                if body.tell() + len(piece) > sqs.REQUEST_BYTES_MAX:
                    text = f"A request has at most {sqs.REQUEST_BYTES_MAX} bytes."
                    raise _RefusedError(413, "RequestEntityTooLarge", text)
                _take(share, len(piece))
                body.write(piece)
    except TimeoutError:
        raise _RefusedError(408, "RequestTimeout", f"The body took more than {TRANSFER_S_MAX:g} s.") from None
    except web.RequestPayloadError:
        raise _RefusedError(400, "InvalidHttpRequest", "The request's body cannot be read.") from None
    return body.getvalue()


async def run_proxy(config: ProxyConfig) -> None:
    """Until SIGTERM or SIGINT. A second signal ends the calls in flight. Raises ConfigError."""
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    signals = (signal.SIGTERM, signal.SIGINT)
    for number in signals:
        loop.add_signal_handler(number, stop.set)
    proxy = Proxy(config)
    try:
        log.info("serving at http://%s, for %s", await proxy.start(), ", ".join(config.endpoints))
        if not config.listen.is_loopback:
            log.warning("listen: %s is not loopback, and the proxy speaks plain HTTP", config.listen)
        await stop.wait()
        log.info("stopping: calls in flight have up to %g s, or until the next signal", STOP_S_MAX)
        draining = asyncio.create_task(proxy.drain())
        for number in signals:
            loop.add_signal_handler(number, draining.cancel)
        await asyncio.wait([draining])
    finally:
        await proxy.close()
