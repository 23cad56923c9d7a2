"""The link listener against bad clients, over real sockets: slow request heads, idle connections, too many of them."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from shadowq.net import link_listener
from shadowq.net.link_listener import BoundedRunner
from tests.waiting import until

SHORT_S = 0.2
HEAD = b"GET /hello HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.fixture(autouse=True)
def short_bounds(monkeypatch: Any) -> None:
    """A request that has to succeed never gets a short timeout: this process may be paused."""
    monkeypatch.setattr(link_listener, "HEAD_SECONDS_MAX", 1_000)
    monkeypatch.setattr(link_listener, "IDLE_SECONDS_MAX", SHORT_S)
    monkeypatch.setattr(link_listener, "CONNECTIONS_MAX", 3)


async def hello(_: web.Request) -> web.Response:
    return web.Response(text="hello")


async def held(_: web.Request) -> web.Response:
    await asyncio.Event().wait()
    raise AssertionError


async def large(_: web.Request) -> web.Response:
    return web.Response(body=b"x" * 16_000_000)


async def echo(request: web.Request) -> web.WebSocketResponse:
    link = web.WebSocketResponse()
    await link.prepare(request)
    async for message in link:
        await link.send_str(message.data)
    return link


@pytest.fixture
async def runner(short_bounds: None) -> AsyncIterator[BoundedRunner]:
    app = web.Application()
    app.router.add_get("/hello", hello)
    app.router.add_post("/held", held)
    app.router.add_get("/large", large)
    app.router.add_get("/link", echo)
    made = BoundedRunner(app, lambda request: "stranger" not in request.query)
    yield made
    await made.stop()


@pytest.fixture
async def port(runner: BoundedRunner) -> int:
    return await runner.start("127.0.0.1", 0, None)


async def drip(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Sends a byte at a time, for as long as the other side accepts them. No pause is long enough for a timeout."""
    while not writer.is_closing():
        writer.write(data)
        await asyncio.sleep(SHORT_S / 10)


async def refused(port: int) -> bool:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        return await closed(reader)
    finally:
        writer.close()


async def closed(reader: asyncio.StreamReader) -> bool:
    """Waits until the other side has closed the connection."""
    try:
        return await reader.read() == b""
    except ConnectionError:
        return True


@pytest.mark.parametrize("beginning", [b"", b"GET /", b"GET /hello HTTP/1.1\r\nX-A: "])
async def test_the_head_of_the_first_request_must_come_in_time(port: int, beginning: bytes, monkeypatch: Any) -> None:
    monkeypatch.setattr(link_listener, "HEAD_SECONDS_MAX", SHORT_S)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(beginning)
    dripping = asyncio.create_task(drip(writer, b"a" if beginning else b""))
    assert await closed(reader)
    dripping.cancel()
    writer.close()


async def test_the_head_of_the_second_request_must_come_in_time(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(HEAD)
    assert b"200 OK" in await reader.readuntil(b"hello")
    writer.write(HEAD[:-2] + b"X-A: ")
    dripping = asyncio.create_task(drip(writer, b"a"))
    assert await closed(reader)
    dripping.cancel()
    writer.close()


async def test_an_open_link_has_no_time_limit(port: int, monkeypatch: Any) -> None:
    async with aiohttp.ClientSession() as session, session.ws_connect(f"http://127.0.0.1:{port}/link") as link:
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(loop, "time", lambda time=loop.time: time() + 2 * link_listener.HEAD_SECONDS_MAX)
        await asyncio.sleep(0.001)
        await link.send_str("still here")
        assert (await link.receive()).data == "still here"


async def answer(session: aiohttp.ClientSession, port: int) -> int:
    """Tries until there is a response, and returns its status."""
    while True:
        try:
            async with session.get(f"http://127.0.0.1:{port}/hello") as response:
                return response.status
        except aiohttp.ClientConnectionError:
            await asyncio.sleep(0.01)


async def test_connections_beyond_the_bound_are_closed_until_others_end(port: int, caplog: Any) -> None:
    async with aiohttp.ClientSession() as session:
        links = [await session.ws_connect(f"http://127.0.0.1:{port}/link") for _ in range(3)]
        assert await refused(port)
        assert "3 connections are open: further ones are closed at once" in caplog.text
        await links[0].send_str("served as before")
        assert (await links[0].receive()).data == "served as before"
        for link in links:
            await link.close()

        assert await answer(session, port) == 200


async def test_connections_without_a_request_leave_nothing_behind(port: int) -> None:
    for _ in range(20):
        with socket.create_connection(("127.0.0.1", port)) as stranger:
            stranger.send(b"G")
    async with aiohttp.ClientSession() as session:
        assert await answer(session, port) == 200


@pytest.mark.parametrize("short_bounds", [None])  # or the listener is full, and only a timeout makes room
async def test_strangers_keep_no_member_out(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each takes the place of the one that came first, before and after its request."""
    monkeypatch.setattr(link_listener, "STRANGERS_MAX", 2)
    monkeypatch.setattr(link_listener, "HEAD_SECONDS_MAX", 1_000)
    async with aiohttp.ClientSession() as session, session.ws_connect(f"http://127.0.0.1:{port}/link") as link:
        strangers = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
        assert await answer(session, port) == 200
        assert await closed(strangers[0][0])
        await link.send_str("a member stays")
        assert (await link.receive()).data == "a member stays"
        for _, writer in strangers:
            writer.close()


async def test_a_stranger_gets_one_answer(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(HEAD.replace(b"/hello", b"/hello?stranger") * 2)
    answers = await reader.read()
    assert (answers.count(b"200 OK"), b"Connection: close" in answers) == (1, True)
    writer.close()


async def test_what_a_stranger_sends_is_bounded(port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"POST /held?stranger HTTP/1.1\r\nHost: x\r\nContent-Length: 9999999\r\n\r\n")
    writer.write(b"x" * link_listener.STRANGER_BYTES_MAX)
    await closed(reader)
    writer.close()


async def test_a_stranger_must_read_its_answer(runner: BoundedRunner, port: int, monkeypatch: Any) -> None:
    """Otherwise pages of metrics would pile up."""
    with socket.socket() as silent:
        silent.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
        await asyncio.to_thread(silent.connect, ("127.0.0.1", port))
        await until(lambda: runner._strangers)
        monkeypatch.setattr(link_listener, "HEAD_SECONDS_MAX", SHORT_S)
        silent.sendall(HEAD.replace(b"/hello", b"/large?stranger"))
        await until(lambda: not runner._strangers)
