"""Links speak WebSocket as aiohttp does, which release 0.1 uses."""

from __future__ import annotations

import asyncio
import errno
import random
import socket as sockets
import sys
from collections.abc import AsyncIterator
from functools import partial
from unittest.mock import Mock

import aiohttp
import pytest
from aiohttp import web

from shadowq.net.link_listener import BoundedRunner
from shadowq.net.link_socket import (
    LinkSocket,
    _warn_once_of_congestion_control,
    accept_link,
    set_congestion_control,
    take_frame,
)
from shadowq.protocol.errors import ProtocolError


@pytest.fixture
async def peer(request: pytest.FixtureRequest) -> AsyncIterator[aiohttp.ClientWebSocketResponse]:
    async def echo(socket: LinkSocket, greeting: bytes) -> None:
        socket.send(greeting)
        await socket.read(socket.send)

    app = web.Application()
    app.router.add_get("/", partial(accept_link, serve=echo, ping_after_s=getattr(request, "param", 60)))
    runner = BoundedRunner(app, lambda _: True)
    url = f"ws://127.0.0.1:{await runner.start('127.0.0.1', 0, None)}/"
    async with aiohttp.ClientSession() as session, session.ws_connect(url, autoping=False) as socket:
        yield socket
    await runner.stop()


async def test_frames_of_all_lengths(peer: aiohttp.ClientWebSocketResponse) -> None:
    frames = [random.Random(size).randbytes(size) for size in (1, 0, 125, 126, 127, 65_535, 65_536, 1_000_003)]
    for frame in frames:
        await peer.send_bytes(frame)
    assert [await peer.receive_bytes() for _ in frames] == frames
    await peer.ping(b"there?")
    assert (await peer.receive())[:2] == (aiohttp.WSMsgType.PONG, b"there?")


@pytest.mark.parametrize("peer", [0.01], indirect=True)
async def test_a_silent_peer_is_pinged_and_dropped(peer: aiohttp.ClientWebSocketResponse) -> None:
    assert [message.type async for message in peer] == [aiohttp.WSMsgType.PING]


async def test_a_peer_that_is_gone_before_the_handshake_is_no_error(caplog: pytest.LogCaptureFixture) -> None:
    async def accept_late(request: web.Request) -> web.StreamResponse:
        request.transport.close()
        return await accept_link(request, lambda *_: pytest.fail("served"), ping_after_s=60)

    app = web.Application()
    app.router.add_get("/", accept_late)
    runner = BoundedRunner(app, lambda _: True)
    url = f"ws://127.0.0.1:{await runner.start('127.0.0.1', 0, None)}/"
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.ClientConnectionError):
            await session.ws_connect(url)
    await runner.stop()
    assert not caplog.records


@pytest.mark.parametrize("head", [b"\x82\x7e\x01\x00", b"\x82\xff" + (256).to_bytes(8) + bytes(4)])
def test_a_frame_that_arrives_byte_by_byte(head: bytes) -> None:
    content, data, found = bytes(range(256)), bytearray(), []
    for byte in (head + content) * 2:
        data.append(byte)
        found.append(take_frame(data))
    assert list(filter(None, found)) == [(0x82, content)] * 2


@pytest.mark.parametrize("size", [2, 125, 126, 127, 65_535])
@pytest.mark.parametrize("mask", [b"", bytes(4), b"mask"])
def test_only_a_whole_frame_is_taken(size: int, mask: bytes) -> None:
    head = bytes([0x82, min(size, 126) | (0x80 if mask else 0)]) + (size.to_bytes(2) if size > 125 else b"") + mask
    frame = head + bytes(size)
    assert not any(take_frame(bytearray(part)) for part in (head, frame[:-1]))
    data = bytearray(frame + b"\x82")
    assert take_frame(data) == (0x82, ((mask or bytes(4)) * size)[:size])
    assert data == b"\x82"


@pytest.mark.parametrize("head", [b"\x81\0", b"\x02\0", b"\x89\x7e", b"\x82\x7f" + b"\xff" * 8])
def test_frames_that_links_lack(head: bytes) -> None:
    with pytest.raises(ProtocolError):
        take_frame(bytearray(head))


@pytest.mark.skipif(sys.platform != "linux", reason="TCP_CONGESTION")
@pytest.mark.parametrize(("wanted", "used"), [(b"cubic", b"cubic"), (b"no such", b"reno")])
async def test_a_link_chooses_its_congestion_control_if_it_may(monkeypatch, wanted: bytes, used: bytes) -> None:
    monkeypatch.setattr("shadowq.net.link_socket.CONGESTION_CONTROL", wanted)
    with sockets.create_server(("127.0.0.1", 0)) as server, sockets.create_connection(server.getsockname()) as ours:
        try:
            ours.setsockopt(sockets.IPPROTO_TCP, sockets.TCP_CONGESTION, used)
        except OSError:
            pytest.skip(f"this user may not choose {used}")
        ours.setsockopt(sockets.IPPROTO_TCP, sockets.TCP_CONGESTION, b"reno")
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=ours)
        link = LinkSocket(transport, dialled=True, ping_after_s=60)
        assert ours.getsockopt(sockets.IPPROTO_TCP, sockets.TCP_CONGESTION, 16).rstrip(b"\0") == used
        transport.close()
        await link.read(len)


@pytest.mark.skipif(sys.platform != "linux", reason="TCP_CONGESTION")
@pytest.mark.parametrize(("code", "warnings"), [(0, 0), (errno.EPERM, 1), (errno.ENOENT, 1), (errno.EBADF, 0)])
def test_a_process_that_may_not_choose_cubic_warns_once(caplog, code: int, warnings: int) -> None:
    _warn_once_of_congestion_control.cache_clear()
    for transport in Mock(), Mock():
        transport.get_extra_info("socket").setsockopt.side_effect = OSError(code, "") if code else None
        set_congestion_control(transport)
    assert caplog.text.count("tcp_allowed_congestion_control") == warnings
