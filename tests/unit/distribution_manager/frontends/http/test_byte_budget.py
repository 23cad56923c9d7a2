"""What clients make the server hold before their requests are checked: one bound for all, over real sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest

from distribution_manager.frontends.http.application import ConnectionBounds
from distribution_manager.frontends.http.byte_budget import SMALL_BYTES_MAX, ByteBudget
from distribution_manager.frontends.http.client_connection import UNCOUNTED_BYTES_MAX, HttpConnection
from distribution_manager.frontends.http.messages import HttpRequest, HttpResponse
from distribution_manager.frontends.http.server import HttpServer
from shadowq.protocol.limits import MIB
from tests.unit.distribution_manager.frontends.http.test_client_connection import Echo, answer, ends, get, post
from tests.waiting import until

BUDGET = MIB
LARGE = BUDGET // 4
REFUSAL = 8 * BUDGET
"""More than the kernel buffers."""
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Holder:
    """``after``: what it still holds after it gave way."""

    def __init__(self, budget: ByteBudget, name: str, gone: list[str], after: int = 0) -> None:
        self.budget, self.name, self.gone, self.after = budget, name, gone, after

    def give_way(self) -> None:
        self.gone.append(self.name)
        self.budget.report(self, self.after)


def test_large_requests_give_way_first_then_the_oldest() -> None:
    budget, gone = ByteBudget(4 * SMALL_BYTES_MAX), list[str]()
    old, young, small, late = (Holder(budget, name, gone) for name in ("old", "young", "small", "late"))
    budget.report(small, 1)
    budget.report(old, SMALL_BYTES_MAX + 1)
    budget.report(young, SMALL_BYTES_MAX + 1)
    budget.report(old, 2 * SMALL_BYTES_MAX)
    assert (gone, budget.held) == ([], 3 * SMALL_BYTES_MAX + 2)
    budget.report(late, SMALL_BYTES_MAX)
    assert gone == ["old"], "it keeps its place when it grows"
    budget.report(late, 4 * SMALL_BYTES_MAX)
    assert (gone, budget.held) == (["old", "young", "late"], 1), "what is too much alone gives way itself"
    budget.report(small, 0)
    assert budget.held == 0


def test_thousands_of_small_ones_give_way_at_once() -> None:
    budget, gone = ByteBudget(10_000), list[str]()
    for number in range(5_000):
        budget.report(Holder(budget, str(number), gone, after=1), 2)
    budget.report(Holder(budget, "large", gone), 6_000)
    assert budget.held <= budget.bytes_max
    assert gone[:2] == ["0", "1"]


# --- over sockets --------------------------------------------------------------------------------------------------


class Application(Echo):
    """Knows who a client says it is, but not yet whether that is true."""

    body_bytes_max = 8 * MIB

    async def handle(self, request: HttpRequest) -> HttpResponse:
        await super().handle(request)
        return HttpResponse(str(len(request.body)).encode(), {})

    def refuse(self, request: HttpRequest) -> HttpResponse | None:
        size = {"/stranger": 10, "/silent": REFUSAL}.get(request.path)
        return None if size is None else HttpResponse(b"x" * size, {}, 403)


class Served:
    def __init__(self, server: HttpServer, application: Application, port: int) -> None:
        self.server = server
        self.application = application
        self.port = port
        self.writers: list[asyncio.StreamWriter] = []
        self.seen: set[HttpConnection] = set()

    async def connect(self, sent: bytes = b"") -> Stream:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.writers.append(writer)
        writer.write(sent)
        return reader, writer

    def buffered(self) -> int:
        """Counted at the places where bytes are, not by the budget. Connections that have ended must hold nothing."""
        self.seen |= self.server.connections
        held = 0
        for connection in self.seen:
            reader, transport = connection._reader, connection.transport
            held += len(reader.more_body) + len(connection._unread)
            held += 0 if transport is None else transport.get_write_buffer_size()
            held += sum(len(part) for field in reader._fields for part in field)
            waiting = [exchange.request for exchange in connection._exchanges]
            held += sum(len(request.body) for request in (reader.partial, *waiting) if request is not None)
        return held

    def check(self) -> None:
        assert self.server.unchecked.held <= BUDGET
        assert self.buffered() <= BUDGET + 2 * UNCOUNTED_BYTES_MAX * len(self.server.connections)


@pytest.fixture
async def served() -> AsyncIterator[Served]:
    application = Application()
    server = HttpServer(application, ConnectionBounds(unchecked_bytes_max=BUDGET))
    listener = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
    made = Served(server, application, listener.sockets[0].getsockname()[1])
    yield made
    listener.close()
    for writer in made.writers:
        writer.transport.abort()
    await until(lambda: not server.connections)
    assert server.unchecked.held == made.buffered() == 0


async def test_unfinished_bodies_share_one_bound_and_honest_requests_pass(served: Served) -> None:
    unfinished = post("/a", b"x" * LARGE)[:-1]
    attackers = []
    for _ in range(12):
        attackers.append(await served.connect(unfinished))
        served.check()
        # in one part, in two parts, and large: each on a connection of its own
        reader, writer = await served.connect(post("/b", b"123"))
        assert (await answer(reader))[2] == b"3"
        writer.write(post("/b", b"1234")[:-4])
        await asyncio.sleep(0)
        writer.write(b"1234")
        assert (await answer(reader))[2] == b"4"
        writer.write(post("/b", b"x" * (LARGE + 1)))
        assert (await answer(reader))[2] == str(LARGE + 1).encode()
        writer.close()
        served.check()
    assert served.server.unchecked.gave_way >= 8
    reader, _ = attackers[0]
    status, headers, body = await answer(reader)
    assert (status, headers["connection"]) == (503, "close")
    assert b"retry the request" in body
    assert await ends(reader) == b""


async def test_unfinished_heads_count(served: Served) -> None:
    for _ in range(50):
        await served.connect(get("/" + "a" * 30_000)[:-2])
    await until(lambda: served.server.unchecked.gave_way > 10)
    served.check()


async def test_requests_that_wait_count_and_the_one_that_runs_is_answered(served: Served) -> None:
    reader, _ = await served.connect(get("/held") + post("/a", b"x" * LARGE) * 8)
    await until(lambda: served.server.unchecked.gave_way)
    served.check()
    served.application.release.set()
    assert (await answer(reader))[0] == 200
    status, headers, _ = await answer(reader)
    assert (status, headers["connection"]) == (503, "close")
    assert await ends(reader) == b""
    assert served.application.seen == ["/held"]


async def test_the_body_of_a_refused_request_is_not_kept(served: Served) -> None:
    reader, writer = await served.connect(post("/stranger", b"x" * 2 * BUDGET)[: -2 * BUDGET])
    assert (await answer(reader))[0] == 403
    writer.write(b"x" * 2 * BUDGET + post("/b", b"1"))
    assert (await answer(reader))[2] == b"1"
    assert served.server.unchecked.gave_way == 0


async def test_refusals_that_nobody_reads_count(served: Served) -> None:
    """A connection is cut off when the budget is used up."""
    with socket.socket() as silent:
        silent.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        await asyncio.to_thread(silent.connect, ("127.0.0.1", served.port))
        silent.sendall(get("/silent", "Content-Length: 1\r\n"))
        await until(lambda: served.server.unchecked.gave_way)
        await until(lambda: not served.server.connections)
