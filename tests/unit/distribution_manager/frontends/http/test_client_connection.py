"""The HTTP server over real sockets: order, refusals, limits, shutdown, and clients that are slow or disappear."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from distribution_manager.driver import Answer
from distribution_manager.frontends.http.application import Cancellable, ConnectionBounds, respond_after
from distribution_manager.frontends.http.messages import HttpRequest, HttpResponse, Problem, Respond
from distribution_manager.frontends.http.request_parser import HEAD_BYTES_MAX
from distribution_manager.frontends.http.server import HttpServer
from distribution_manager.frontends.sqs.config import SqsConfig
from distribution_manager.frontends.sqs.errors import ACCESS_DENIED, SqsError
from distribution_manager.frontends.sqs.handler import SqsEndpoint
from shadowq.protocol.commands import Receive
from shadowq.protocol.limits import MIB
from tests.unit.distribution_manager.memory_manager import MemoryManager, start_memory_manager

TIMEOUT_S = 10.0
SHORT_S = 0.2
LIST = b"POST / HTTP/1.1\r\nHost: x\r\nX-Amz-Target: AmazonSQS.ListQueues\r\nContent-Length: 2\r\n\r\n{}"
LIST_HEAD = LIST[:-6]
"""The request without the end of its head, so that tests can add headers."""
RECEIVE = (
    b"POST / HTTP/1.1\r\nHost: h\r\nX-Amz-Target: AmazonSQS.ReceiveMessage\r\nContent-Length: 41\r\n\r\n"
    b'{"QueueUrl":"orders","WaitTimeSeconds":5}'
)
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Connect = Callable[..., Awaitable[Stream]]


class Echo:
    """Answers with the path and the body of the request. The path ``/held`` waits for ``release``."""

    body_bytes_max = 1_000
    body_seconds_max = 60.0

    def __init__(self) -> None:
        self.seen: list[str] = []
        self.release = asyncio.Event()
        self.started = asyncio.Event()
        self.cancelled = asyncio.Event()
        self.connections: list[object] = []

    def begin(self, request: HttpRequest, respond: Respond) -> Cancellable:
        return respond_after(self.handle(request), request, respond)

    async def handle(self, request: HttpRequest) -> HttpResponse:
        self.seen.append(request.path)
        self.connections.append(request.connection)
        if request.path == "/bug":
            raise ZeroDivisionError
        if request.path == "/held":
            self.started.set()
            try:
                await self.release.wait()
            except asyncio.CancelledError:
                self.cancelled.set()
                raise
        return HttpResponse(
            request.path.encode() + request.body, {"X-Scheme": request.scheme, "X-Peer": request.remote}
        )

    def refuse(self, request: HttpRequest) -> HttpResponse | None:
        return HttpResponse(b"stranger", {}, 403) if request.path == "/stranger" else None

    def problem_response(self, request: HttpRequest | None, problem: Problem, client: str) -> HttpResponse:
        return HttpResponse(problem.reason.encode(), {"X-Path": request.path if request else ""}, problem.status)


class Twice(Echo):
    """Responds to each request twice: at once, and again when the next one begins."""

    before: HttpRequest | None = None

    def begin(self, request: HttpRequest, respond: Respond) -> None:
        if self.before is not None:
            respond(self.before, HttpResponse(b"late", {}))
        self.before = request
        respond(request, HttpResponse(request.path.encode(), {}))


class AtOnce(Echo):
    """Responds within ``begin``. The path ``/bug`` raises an error there."""

    def begin(self, request: HttpRequest, respond: Respond) -> None:
        if request.path == "/bug":
            raise ZeroDivisionError
        self.seen.append(request.path)
        respond(request, HttpResponse(b"", {}))


class Guard:
    """An authenticator that refuses everyone."""

    def check_head(self, request: HttpRequest, service: str = "sqs") -> None:
        raise SqsError(ACCESS_DENIED, "Who are you?")

    def authenticate(self, request: HttpRequest, service: str) -> Any:
        raise SqsError(ACCESS_DENIED, "Who are you?")


class Started:
    """A server, its application, and connections to it."""

    def __init__(self, server: HttpServer, listener: Any) -> None:
        self.server = server
        self.listener = listener
        self.address: tuple[str, int] = listener.sockets[0].getsockname()
        self.writers: list[asyncio.StreamWriter] = []

    async def connect(self, **options: Any) -> Stream:
        reader, writer = await asyncio.open_connection(*self.address, **options)
        self.writers.append(writer)
        return reader, writer

    async def connect_with(self, request: bytes) -> Stream:
        """The request is there before the server accepts, so no pause of this process can make it late."""
        connection = socket.create_connection(self.address)
        connection.sendall(request)
        reader, writer = await asyncio.open_connection(sock=connection)
        self.writers.append(writer)
        return reader, writer

    async def close(self) -> None:
        self.listener.close()
        for writer in self.writers:
            writer.close()
        await self.server.shutdown(1)


Start = Callable[..., Awaitable[Started]]


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    servers: list[Started] = []

    async def make(application: Any, bounds: ConnectionBounds | None = None, **options: Any) -> Started:
        server = HttpServer(application, bounds or ConnectionBounds())
        listener = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0, **options)
        server.set_socket_options(listener.sockets)
        servers.append(Started(server, listener))
        return servers[-1]

    yield make
    for server in servers:
        await server.close()


def endpoint(manager: MemoryManager | None = None, authenticator: Any = None, **config: Any) -> SqsEndpoint:
    return SqsEndpoint((manager or MemoryManager()).queues, SqsConfig(**config), authenticator)


async def ends(reader: asyncio.StreamReader) -> bytes:
    """Everything that the server sends until it closes the connection."""
    async with asyncio.timeout(TIMEOUT_S):
        try:
            return await reader.read()
        except ConnectionResetError:
            return b""


async def answer(reader: asyncio.StreamReader, *, body: bool = True) -> tuple[int, dict[str, str], bytes]:
    """(status, headers in lower case, body)"""
    async with asyncio.timeout(TIMEOUT_S):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        status, *lines = head[:-4].split("\r\n")
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        content = await reader.readexactly(int(headers["content-length"])) if body else b""
    return int(status.split(" ")[1]), headers, content


async def until(holds: Callable[[], bool]) -> None:
    async with asyncio.timeout(3 * TIMEOUT_S):
        while not holds():  # noqa: ASYNC110 - nothing else tells of a connection's end
            await asyncio.sleep(SHORT_S / 10)


def get(path: str, more: str = "", method: str = "GET") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: x\r\n{more}\r\n".encode()


def post(path: str, body: bytes, more: str = "") -> bytes:
    return get(path, f"Content-Length: {len(body)}\r\n{more}", "POST") + body


# --- answers -------------------------------------------------------------------------------------------------------


async def test_an_answer_and_the_requests_connection(start: Start) -> None:
    echo = Echo()
    server = await start(echo)
    reader, writer = await server.connect()
    writer.write(get("/a?b"))
    status, headers, body = await answer(reader)
    assert (status, body) == (200, b"/a")
    assert headers.keys() == {"x-scheme", "x-peer", "date", "content-length"}
    assert (headers["x-scheme"], headers["x-peer"]) == ("http", "127.0.0.1")
    assert headers["date"].endswith(" GMT")
    writer.write(post("/b", b"c"))
    assert (await answer(reader))[2] == b"/bc"
    assert len(set(echo.connections)) == 1, "connections per key are counted by this"
    connection: Any = echo.connections[0]
    assert connection.transport is not None
    writer.close()
    await until(lambda: connection.transport is None)


async def test_a_second_response_reaches_no_later_request(start: Start) -> None:
    reader, writer = await (await start(Twice())).connect()
    writer.write(get("/a") + get("/b") + get("/c"))
    assert [(await answer(reader))[2] for _ in range(3)] == [b"/a", b"/b", b"/c"]


async def test_requests_that_arrive_byte_by_byte(start: Start) -> None:
    server = await start(Echo())
    reader, writer = await server.connect()
    chunked = get("/c", "Transfer-Encoding: chunked\r\n", "POST") + b"2\r\nab\r\n1\r\nc\r\n0\r\n\r\n"
    for byte in get("/a") + post("/b", b"123") + chunked:
        writer.write(bytes([byte]))
        await writer.drain()
    assert [(await answer(reader))[2] for _ in range(3)] == [b"/a", b"/b123", b"/cabc"]


async def test_pipelined_requests_are_answered_in_order(start: Start) -> None:
    """The order holds for slow, refused, too large and unreadable requests."""
    echo = Echo()
    server = await start(echo)
    reader, writer = await server.connect()
    writer.write(
        get("/held") + get("/b") + post("/large", b"x" * 1_001) + post("/c", b"d") + post("/stranger", b"")[:-2]
    )
    await echo.started.wait()
    writer.write(b"\r\n" + post("/late", b"x" * 1_001)[:-5])
    writer.write(b"xxxxx" + get("/e") + b"\0" + get("/never"))
    assert echo.seen == ["/held"], "one at a time"
    echo.release.set()
    expected = [
        (200, b"/held"),
        (200, b"/b"),
        (413, b"HTTP content length exceeded 1000 bytes."),
        (200, b"/cd"),
        (200, b"/stranger"),
        (413, b"HTTP content length exceeded 1000 bytes."),
        (200, b"/e"),
    ]
    assert [(await answer(reader))[::2] for _ in expected] == expected
    status, headers, _ = await answer(reader)
    assert (status, headers["connection"]) == (400, "close")
    assert await ends(reader) == b""


async def test_head_has_no_body(start: Start) -> None:
    server = await start(Echo())
    reader, writer = await server.connect()
    writer.write(get("/a", method="HEAD") + get("/b"))
    status, headers, _ = await answer(reader, body=False)
    assert (status, headers["content-length"]) == (200, "2")
    assert (await answer(reader))[2] == b"/b"


@pytest.mark.parametrize(
    ("head", "connection"),
    [
        (b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n", "close"),
        (b"GET / HTTP/1.0\r\n", "close"),
        (b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n", "keep-alive"),
    ],
)
async def test_the_request_decides_whether_the_connection_stays_open(
    start: Start, head: bytes, connection: str
) -> None:
    server = await start(Echo())
    reader, writer = await server.connect()
    writer.write(head + b"\r\n")
    assert (await answer(reader))[1]["connection"] == connection
    if connection == "close":
        assert await ends(reader) == b""
    else:
        writer.write(head + b"\r\n")
        assert (await answer(reader))[0] == 200


async def test_a_bug_ends_the_connection_and_is_logged(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    server = await start(Echo())
    reader, writer = await server.connect()
    writer.write(get("/bug"))
    assert await ends(reader) == b""
    assert "ZeroDivisionError" in caplog.text


async def test_neither_a_bug_nor_pipelining_delays_other_connections(caplog: pytest.LogCaptureFixture) -> None:
    application = AtOnce()
    server = HttpServer(application, ConnectionBounds())
    transports = [Mock(), Mock(), Mock()]
    for transport, data in zip(transports, (get("/bug"), get("/first") + get("/second"), get("/other")), strict=True):
        connection = server()
        connection.connection_made(transport)
        connection.data_received(data)
    await asyncio.sleep(0)
    assert application.seen == ["/first", "/other"]
    assert [transport.abort.called for transport in transports] == [True, False, False]
    assert "ZeroDivisionError" in caplog.text
    await asyncio.sleep(0)
    assert application.seen[2:] == ["/second"]


async def test_a_server_that_turns_clients_away_ends_idle_connections_and_those_that_it_refuses() -> None:
    reasons = [""]
    application = AtOnce()
    server = HttpServer(application, ConnectionBounds(), not_ready=lambda: reasons[-1])
    idle, served, refused, halfway, new = transports = [Mock() for _ in range(5)]
    connections = {transport: server() for transport in transports}
    for transport, connection in connections.items():
        connection.connection_made(transport)
        if transport is not new:
            connection.data_received(get("/readyz"))
    await asyncio.sleep(0)
    assert idle.write.call_args.args[0].endswith(b"\r\n\r\nready\n")
    for transport, data in ((served, get("/served")), (refused, get("/readyz")), (halfway, get("/")[:5])):
        connections[transport].data_received(data)
    reasons.append("cut off")
    server.turn_away(on=True)
    await asyncio.sleep(0)
    assert [transport for transport in transports if transport.close.called] == [idle, refused]
    refusal = refused.write.call_args.args[0]
    assert refusal.startswith(b"HTTP/1.1 503 ")
    assert b"Connection: close\r\n" in refusal
    assert refusal.endswith(b"not ready: cut off\n")
    assert application.seen == ["/served"]

    server.turn_away(on=False)
    connections[new].data_received(get("/readyz"))
    await asyncio.sleep(0)
    assert new.write.call_args.args[0].startswith(b"HTTP/1.1 503 ")
    assert not new.close.called


# --- bodies --------------------------------------------------------------------------------------------------------


async def test_expect_continue(start: Start) -> None:
    """The server sends 100 Continue only after the answers to earlier requests."""
    echo = Echo()
    server = await start(echo)
    reader, writer = await server.connect()
    expecting = post("/a", b"bc", "Expect: 100-Continue\r\n")
    writer.write(get("/held") + expecting[:-2])
    await echo.started.wait()
    echo.release.set()
    assert (await answer(reader))[2] == b"/held"
    assert await reader.readexactly(25) == b"HTTP/1.1 100 Continue\r\n\r\n"
    writer.write(b"bc" + expecting)
    assert (await answer(reader))[2] == b"/abc"
    assert (await answer(reader))[2] == b"/abc", "no 100 Continue if the body has already arrived"


async def test_a_refused_request_that_expects_100_continue_ends_the_connection(start: Start) -> None:
    """Nobody can tell whether the next bytes are its body or another request."""
    echo = Echo()
    server = await start(echo)
    for path, status in (("/stranger", 403), ("/a", 413)):
        reader, writer = await server.connect()
        body = get("/smuggled") + b"x" * (900 if status == 403 else 1_000)
        writer.write(post(path, body, "Expect: 100-continue\r\n")[: -len(body)])
        got, headers, _ = await answer(reader)
        assert (got, headers["connection"]) == (status, "close")
        writer.write(get("/smuggled"))
        assert await ends(reader) == b""
    assert echo.seen == []


async def test_an_unauthorised_request_is_answered_before_its_body(start: Start) -> None:
    server = await start(Echo())
    reader, writer = await server.connect()
    writer.write(post("/stranger", b"x" * 1_000)[:-500])
    assert (await answer(reader))[0] == 403
    writer.write(b"x" * 500 + get("/b"))
    assert (await answer(reader))[2] == b"/b"


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "TLS"])
async def test_a_client_that_continues_to_send_gets_the_refusal(start: Start, secure: bool, certificate: Path) -> None:
    """It sends more than the kernel buffers. If the server closed at once, a reset would lose its answer."""
    options, trusting = tls(certificate) if secure else ({}, {})
    server = await start(Echo(), **options)
    reader, writer = await server.connect(**trusting)
    writer.write(post("/a", b"x" * 16 * MIB, "Connection: close\r\n"))
    await writer.drain()
    assert (await answer(reader))[0] == 413
    reader, writer = await server.connect(**trusting)
    writer.write(b"\0" + b"x" * 16 * MIB)
    await writer.drain()
    assert (await answer(reader))[0] == 400


async def test_a_body_must_come_in_time(start: Start) -> None:
    server = await start(endpoint(body_seconds_max=SHORT_S))
    reader, writer = await server.connect()
    writer.write(LIST[:-1])
    status, headers, body = await answer(reader)
    assert (status, headers["connection"]) == (408, "close")
    assert b"RequestTimeoutException" in body
    assert await ends(reader) == b""


async def test_a_body_must_come_in_time_behind_a_running_request(start: Start) -> None:
    echo = Echo()
    echo.body_seconds_max = SHORT_S
    server = await start(echo)
    reader, writer = await server.connect()
    writer.write(get("/held") + post("/a", b"bc")[:-1])
    [connection] = server.server.connections
    await until(lambda: len(connection._exchanges) == 1)
    echo.release.set()
    assert (await answer(reader))[2] == b"/held"
    assert (await answer(reader))[0] == 408
    assert await ends(reader) == b""


async def test_the_body_of_a_refused_request_must_come_in_time(start: Start) -> None:
    echo = Echo()
    echo.body_seconds_max = SHORT_S
    server = await start(echo)
    reader, writer = await server.connect()
    writer.write(post("/stranger", b"bc")[:-1])
    assert (await answer(reader))[0] == 403
    assert await ends(reader) == b""


# --- errors in the format of SQS -----------------------------------------------------------------------------------

TARGET = "X-Amz-Target: AmazonSQS.ListQueues\r\n"


@pytest.mark.parametrize(
    ("sent", "status", "type_"),
    [
        (get("/", TARGET + "Host: y\r\n", "POST"), 400, "InvalidHttpRequest"),
        (get("/", TARGET + "Transfer-Encoding: gzip, chunked\r\n", "POST"), 501, "NotImplementedException"),
        (get("/", TARGET + "Transfer-Encoding: chunked\r\n", "POST") + b"x", 400, "InvalidHttpRequest"),
        (get("/", TARGET + f"Content-Length: {9 * MIB}\r\n", "POST"), 413, "RequestEntityTooLarge"),
        (
            get("/", TARGET + "Transfer-Encoding: chunked\r\n", "POST") + b"1;" + b"x" * 2 * HEAD_BYTES_MAX,
            431,
            "RequestHeaderFieldsTooLarge",
        ),
    ],
    ids=["two hosts", "coding", "chunk", "too large", "extension"],
)
async def test_errors_in_both_protocols(start: Start, sent: bytes, status: int, type_: str) -> None:
    server = await start(endpoint())
    reader, writer = await server.connect()
    writer.write(sent)
    got, headers, body = await answer(reader)
    assert (got, headers["content-type"]) == (status, "application/x-amz-json-1.0")
    assert json.loads(body)["__type"] == f"com.amazon.coral.service#{type_}"
    assert headers["x-amzn-requestid"]
    reader, writer = await server.connect()
    writer.write(sent.replace(TARGET.encode(), b""))
    got, headers, body = await answer(reader)
    assert (got, headers["content-type"]) == (status, "text/xml")
    assert b"<ErrorResponse" in body


async def test_who_gives_way_to_others_gets_an_error_that_sdks_repeat(start: Start) -> None:
    server = await start(endpoint(), ConnectionBounds(unchecked_bytes_max=MIB))
    reader, writer = await server.connect()
    writer.write(post("/", b" " * 2 * MIB, TARGET)[:-1])
    status, headers, body = await answer(reader)
    assert (status, headers["x-amzn-query-error"]) == (503, "ServiceUnavailable;Receiver")
    assert json.loads(body)["__type"].endswith("#ServiceUnavailable")


@pytest.mark.parametrize(
    ("sent", "status"), [(b"GET / FTP/1.1\r\n", 400), (get("/" + "a" * 2 * HEAD_BYTES_MAX), 431)], ids=["400", "431"]
)
async def test_errors_are_plain_text_if_the_protocol_is_unknown(start: Start, sent: bytes, status: int) -> None:
    observed: list[tuple[str, str]] = []
    queues = MemoryManager().queues
    made = SqsEndpoint(queues, SqsConfig(), observe=lambda name, code, seconds, queue: observed.append((name, code)))
    server = await start(made)
    reader, writer = await server.connect()
    writer.write(sent)
    got, headers, body = await answer(reader)
    assert (got, headers["content-type"]) == (status, "text/plain; charset=utf-8")
    assert body.endswith(b".\n")
    assert await ends(reader) == b""
    assert len(observed) == 1


async def test_unauthorised_clients_get_an_error_of_sqs(start: Start) -> None:
    server = await start(endpoint(authenticator=Guard()))
    reader, writer = await server.connect()
    for part in (LIST[:-1], LIST):
        writer.write(part)
        status, headers, _ = await answer(reader)
        assert (status, headers["x-amzn-query-error"]) == (403, "AccessDenied;Sender")
        writer.write(b"}" if part is not LIST else b"")


# --- clients that are slow, silent or too many ---------------------------------------------------------------------


@pytest.mark.parametrize("sent", [b"", b"POST / HTTP/1.1\r\nHost: x\r\n"], ids=["silent", "half a head"])
async def test_a_first_head_must_come_in_time(start: Start, sent: bytes) -> None:
    server = await start(endpoint(), ConnectionBounds(first_head_seconds=SHORT_S))
    reader, writer = await server.connect()
    writer.write(sent)
    assert await ends(reader) == b""


@pytest.mark.parametrize("sent", [b"", b"POST / HTTP/1.1\r\n"], ids=["silent", "half a head"])
async def test_an_idle_connection_ends(start: Start, sent: bytes) -> None:
    server = await start(endpoint(), ConnectionBounds(first_head_seconds=SHORT_S, idle_seconds=3 * SHORT_S))
    began = asyncio.get_running_loop().time()
    reader, writer = await server.connect_with(LIST)
    assert (await answer(reader))[0] == 200
    writer.write(sent)
    await ends(reader)
    assert asyncio.get_running_loop().time() - began > 2 * SHORT_S, "the timeout for the first head no longer applies"
    assert server.server.connections == set()


async def test_a_connection_that_waits_for_an_answer_is_not_idle(start: Start) -> None:
    echo = Echo()
    server = await start(echo, ConnectionBounds(first_head_seconds=SHORT_S, idle_seconds=SHORT_S))
    waiting = [await server.connect_with(get("/held") + more) for more in (b"", get("/b"))]
    silent, _ = await server.connect()
    assert await ends(silent) == b""
    silent, _ = await server.connect()
    assert await ends(silent) == b"", "by now the other connections have exceeded both timeouts"
    echo.release.set()
    for reader, _ in waiting:
        assert (await answer(reader))[2] == b"/held"
        await ends(reader)


async def test_the_number_of_connections_is_limited(start: Start) -> None:
    started = await start(endpoint(), ConnectionBounds(connections_max=2))
    server = started.server
    open_ones = [await started.connect() for _ in range(2)]
    for reader, writer in open_ones:
        writer.write(LIST)
        assert (await answer(reader))[0] == 200
    reader, writer = await started.connect()
    assert await ends(reader) == b""
    assert server.refused == 1
    open_ones[0][1].close()
    await until(lambda: len(server.connections) < 2)
    reader, other = await started.connect()
    other.write(LIST)
    assert (await answer(reader))[0] == 200


@pytest.mark.slow
async def test_the_number_of_waiting_requests_is_limited(start: Start) -> None:
    """The server stops reading from a client that sends too many requests at once. No request is lost.

    Together they are more than the kernel takes for a connection.
    """
    echo = Echo()
    server = await start(echo)
    reader, writer = await server.connect()
    count, padding = 8_000, f"Padding: {1_000 * 'x'}\r\n"
    writer.write(get("/held"))
    await echo.started.wait()
    sending = asyncio.ensure_future(asyncio.wait_for(send_all(writer, get("/b", padding) * count), 6 * TIMEOUT_S))
    [connection] = server.server.connections
    await until(lambda: connection.reading_paused)
    assert connection.transport is not None
    assert not connection.transport.is_reading()
    assert not sending.done()
    assert len(echo.seen) == 1
    echo.release.set()
    assert (await answer(reader))[2] == b"/held"
    for _ in range(count):
        await reader.readuntil(b"\r\n\r\n/b")
    await sending


async def test_the_number_of_tiny_waiting_requests_is_limited(start: Start) -> None:
    """Bytes arrive in pieces. All requests of the last piece are read before the server can stop reading."""
    echo = Echo()
    server = await start(echo)
    _, writer = await server.connect()
    writer.write(get("/held"))
    await echo.started.wait()
    smallest = b"GET / HTTP/1.1\r\nHost:\r\n\r\n"
    writer.write(smallest * 20_000)
    [connection] = server.server.connections
    await until(lambda: connection.reading_paused)
    assert len(connection._exchanges) < 200


async def send_all(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(data)
    await writer.drain()


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="TCP_USER_TIMEOUT exists only on Linux")
async def test_a_client_that_reads_no_answers_is_disconnected(start: Start) -> None:
    manager = await start_memory_manager()
    started = await start(endpoint(manager), ConnectionBounds(unread_seconds=SHORT_S))
    server = started.server
    await manager.queues.create_queue("q" * 80, {}, {})
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
    connection.setblocking(False)
    loop = asyncio.get_running_loop()
    await loop.sock_connect(connection, started.address)
    sending = loop.create_task(loop.sock_sendall(connection, LIST * 100_000))
    try:
        await until(lambda: bool(server.connections))
        await until(lambda: not server.connections)
    finally:
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)
        connection.close()


@pytest.mark.slow
async def test_a_client_that_reads_answers_too_slowly_is_disconnected(start: Start) -> None:
    """It reads a little now and then, so the kernel's TCP_USER_TIMEOUT never runs out."""
    started = await start(endpoint(), ConnectionBounds(idle_seconds=SHORT_S, unread_seconds=100 * TIMEOUT_S))
    server = started.server
    reader, writer = await started.connect()
    sending = asyncio.ensure_future(send_all(writer, LIST * 200_000))
    await until(lambda: bool(server.connections))
    await until(lambda: not server.connections)
    sending.cancel()
    await asyncio.gather(sending, return_exceptions=True)
    assert reader.at_eof() is False, "the client has not read all answers"


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "TLS"])
async def test_large_answers_that_nobody_reads_share_one_bound(start: Start, certificate: Path, secure: bool) -> None:
    body = bytes(range(256)) * (16 * MIB // 256)  # more than the kernel buffers

    class Large(Echo):
        async def handle(self, request: HttpRequest) -> HttpResponse:
            small = await super().handle(request)
            return HttpResponse(body, {}) if request.path == "/large" else small

    options, trusting = tls(certificate) if secure else ({}, {})
    large = Large()
    started = await start(large, ConnectionBounds(unread_bytes_max=40 * MIB), **options)
    readers = []
    for number in range(1, 5):
        reader, writer = await started.connect(**trusting)
        writer.write(get("/large") + get("/next", "Expect: 100-continue\r\nContent-Length: 1\r\n"))
        await reader.readexactly(1)
        readers.append(reader)
        assert large.seen == ["/large"] * number
    await until(lambda: len(started.server.connections) == 2)
    for reader in readers[2:]:
        assert (await answer(reader))[2] == body
        assert (await answer(reader, body=False))[0] == 100
    assert started.server.unread.held == 0


async def test_the_last_answer_has_its_own_timeout(start: Start) -> None:
    """The timeout for a request's head does not apply to it."""

    class Large(Echo):
        async def handle(self, request: HttpRequest) -> HttpResponse:
            await super().handle(request)
            return HttpResponse(b"x" * 32 * MIB, {})

    large = Large()
    started = await start(large, ConnectionBounds(first_head_seconds=SHORT_S, idle_seconds=10 * TIMEOUT_S))
    reader, _ = await started.connect_with(get("/held", "Connection: close\r\n"))
    await large.started.wait()
    large.release.set()
    silent, _ = await started.connect()
    assert await ends(silent) == b"", "by now the timeout for a head has run out"
    assert len((await ends(reader)).partition(b"\r\n\r\n")[2]) == 32 * MIB


@pytest.mark.parametrize("name", ["connections_max", "first_head_seconds", "idle_seconds", "unread_seconds"])
def test_limits_must_be_above_0(name: str) -> None:
    with pytest.raises(ValueError, match="above 0"):
        ConnectionBounds(**{name: 0})


# --- clients that go away ------------------------------------------------------------------------------------------


class SilentManager(MemoryManager):
    """Never answers a command."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting = asyncio.Event()
        self.cancelled = asyncio.Event()

    async def receive(self, shard: str, command: Receive, wait_ms: int, key: str = "", **_: object) -> Answer:
        self.waiting.set()
        try:
            return await asyncio.Future()
        finally:
            self.cancelled.set()


@pytest.mark.parametrize("reset", [False, True], ids=["closed", "reset"])
async def test_the_receive_of_a_client_that_disconnects_is_cancelled(start: Start, reset: bool) -> None:
    manager = SilentManager()
    await manager.coordination.start()
    await manager.queues.create_queue("orders", {}, {})
    server = await start(endpoint(manager))
    _, writer = await server.connect()
    writer.write(RECEIVE)
    async with asyncio.timeout(TIMEOUT_S):
        await manager.waiting.wait()
        if reset:
            writer.transport.abort()
        else:
            writer.close()
        await manager.cancelled.wait()
    assert server.server.connections == set()


async def test_waiting_requests_of_a_client_that_disconnects_are_dropped(start: Start) -> None:
    echo = Echo()
    server = await start(echo)
    _, writer = await server.connect()
    writer.write(get("/held") + get("/b"))
    async with asyncio.timeout(TIMEOUT_S):
        await echo.started.wait()
        writer.close()
        await echo.cancelled.wait()
    assert echo.seen == ["/held"]


# --- shutdown ------------------------------------------------------------------------------------------------------


async def test_shutdown_ends_idle_connections_and_finishes_requests(start: Start) -> None:
    echo = Echo()
    started = await start(echo)
    idle, writer = await started.connect()
    writer.write(get("/a"))
    await answer(idle)
    silent, _ = await started.connect()
    busy, writer = await started.connect()
    writer.write(get("/held") + get("/never"))
    await echo.started.wait()
    started.listener.close()
    ending = asyncio.ensure_future(started.server.shutdown(TIMEOUT_S))
    assert await ends(idle) == b""
    assert await ends(silent) == b""
    assert not ending.done()
    echo.release.set()
    status, headers, _ = await answer(busy)
    assert (status, headers["connection"]) == (200, "close")
    assert await ends(busy) == b""
    await asyncio.wait_for(ending, TIMEOUT_S)
    assert echo.seen == ["/a", "/held"]


async def test_shutdown_ends_in_time(start: Start) -> None:
    echo = Echo()
    started = await start(echo)
    reader, writer = await started.connect()
    writer.write(get("/held"))
    half, other = await started.connect()
    other.write(post("/a", b"b")[:-1])
    await echo.started.wait()
    await asyncio.wait_for(started.server.shutdown(SHORT_S), TIMEOUT_S)
    assert await ends(reader) == b""
    assert await ends(half) == b""
    await asyncio.wait_for(echo.cancelled.wait(), TIMEOUT_S)


# --- TLS -----------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="session")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A self-signed certificate for 127.0.0.1, with its key in the same file."""
    file = tmp_path_factory.mktemp("tls") / "both.pem"
    elliptic = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2", "-subj", "/CN=me")
    names = ("-addext", "subjectAltName=IP:127.0.0.1")
    made = subprocess.run(
        ["openssl", "req", "-x509", *elliptic, *names, "-keyout", "-"], check=True, capture_output=True
    )
    file.write_bytes(made.stdout)
    return file


def tls(certificate: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """(options of create_server, of open_connection)"""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    return {"ssl": context}, {"ssl": ssl.create_default_context(cafile=str(certificate))}


async def test_over_tls(start: Start, certificate: Path) -> None:
    options, trusting = tls(certificate)
    server = await start(Echo(), **options)
    reader, writer = await server.connect(**trusting)
    writer.write(post("/a", b"b" * 900) + get("/c"))
    assert (await answer(reader))[1]["x-scheme"] == "https"
    assert (await answer(reader))[2] == b"/c"


async def test_over_tls_a_refusal_ends_a_connection_on_which_much_came(start: Start, certificate: Path) -> None:
    """The buffers for TLS stay as large as they once were, and nobody knows whose they are."""
    options, trusting = tls(certificate)
    echo = Echo()
    echo.body_bytes_max = MIB
    server = await start(echo, **options)
    for size, connection in ((100, None), (100_000, "close")):
        reader, writer = await server.connect(**trusting)
        writer.write(post("/a", b"b" * 900) + post("/stranger", b"x" * size)[:-1])
        assert (await answer(reader))[0] == 200
        status, headers, _ = await answer(reader)
        assert (status, headers.get("connection")) == (403, connection)


async def test_large_bodies_that_are_held_back_arrive_whole(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distribution_manager.frontends.http.server.ITERATION_BODY_BYTES_MAX", 1)
    monkeypatch.setattr(Echo, "body_bytes_max", MIB)
    started, verdicts = await start(Echo()), []
    may_parse = started.server.may_parse
    monkeypatch.setattr(started.server, "may_parse", lambda *asked: verdicts.append(may_parse(*asked)) or verdicts[-1])
    streams = {bytes([letter]) * MIB: await started.connect() for letter in b"abcd"}
    for body, (_, writer) in streams.items():
        writer.write(get("/", f"Content-Length: {MIB}\r\n", "POST") + body)
    streams.popitem()[1][1].transport.abort()
    for body, (reader, _) in streams.items():
        assert (await answer(reader))[2] == b"/" + body
    assert False in verdicts
