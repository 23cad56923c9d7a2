"""A listener that takes connections with and without TLS, over real sockets and on the loop of production."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import pytest
import uvloop
from aiohttp import web

from shadow_nodes.config import parse_arguments
from shadowq.net import link_listener
from shadowq.net.certificates import client_tls, server_tls
from shadowq.net.optional_tls import ALLOW, PREFER, REQUIRE
from shadowq.protocol.errors import ConfigError
from tests.deployment.conftest import make_certificate
from tests.unit.shadowq.net.test_link_listener import closed, hello


@pytest.fixture(autouse=True)
def certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_certificate(tmp_path, "IP:127.0.0.1")
    monkeypatch.chdir(tmp_path)


async def listen(mode: str) -> tuple[link_listener.BoundedRunner, int]:
    app = web.Application()
    app.router.add_get("/", hello)
    runner = link_listener.BoundedRunner(app, lambda _: True)
    return runner, await runner.start("127.0.0.1", 0, server_tls("tls.crt", "tls.key", "ca.crt"), mode)


async def answers(url: str, *own: str) -> bool:
    try:
        async with aiohttp.ClientSession() as session, session.get(url, ssl=client_tls("ca.crt", *own)) as response:
            return await response.text() == "hello"
    except aiohttp.ClientError:
        return False


@pytest.mark.parametrize("mode", [ALLOW, PREFER, REQUIRE])
def test_who_is_accepted(mode: str) -> None:
    async def run() -> None:
        runner, port = await listen(mode)
        assert await answers(f"https://127.0.0.1:{port}", "tls.crt", "tls.key")
        assert not await answers(f"https://127.0.0.1:{port}")
        assert await answers(f"http://127.0.0.1:{port}") == (mode != REQUIRE)
        await runner.stop()

    uvloop.run(run())


@pytest.mark.parametrize("sent", [b"", b"\x16\x03"])
@pytest.mark.parametrize(("seconds_max", "waiting_max"), [(0.05, 100), (3600, 1)])
@pytest.mark.parametrize("mode", [ALLOW, REQUIRE])
def test_silent_clients_are_cut_off(
    monkeypatch: pytest.MonkeyPatch, sent: bytes, seconds_max: float, waiting_max: int, mode: str
) -> None:
    monkeypatch.setattr(link_listener, "HEAD_SECONDS_MAX", seconds_max)
    monkeypatch.setattr(link_listener, "STRANGERS_MAX", waiting_max)

    async def run() -> None:
        runner, port = await listen(mode)
        first, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(sent)
        second, other = await asyncio.open_connection("127.0.0.1", port)
        assert await closed(first)
        await runner.stop()
        assert await closed(second)
        writer.close()
        other.close()

    uvloop.run(run())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--tls-mode=on", "must be allow, prefer or require"),
        ("--tls-mode=allow", "needs tls-cert"),
        ("--tls-mode=prefer --tls-cert=tls.crt --tls-key=tls.key --tls-ca=ca.crt", "needs secret-file"),
    ],
)
def test_bad_settings(options: str, message: str) -> None:
    with pytest.raises(ConfigError, match=f"tls-mode.*{message}"):
        parse_arguments(["--region=r", "--data=data", *options.split()])
