"""When a node is alive and ready: a frozen disk, a full disk, and the health port."""

from __future__ import annotations

import asyncio

import aiohttp
import pytest

from shadow_nodes import health
from shadowq.protocol.addresses import Address
from shadowq.protocol.errors import NoRoomError
from shadowq.protocol.node_messages import Fence
from tests.unit.shadow_nodes.node_harness import SECRET, SHARD, TOKEN, DecidedStore, append, sends_entry, until

ANY = Address("127.0.0.1", 0)


async def ask(session: aiohttp.ClientSession, port: int, path: str) -> tuple[int, str]:
    async with session.get(f"http://127.0.0.1:{port}{path}") as response:
        return response.status, await response.text()


async def test_a_frozen_disk(start_node, connect, session, monkeypatch: pytest.MonkeyPatch) -> None:
    """First the node is not ready, then it is not alive."""
    store = DecidedStore()
    server = await start_node(store, health_listen=ANY)
    server.driver.write_scheduler.inline = False
    server.driver.write_scheduler.smoothed_seconds = 1.0
    manager = await connect(server)
    store.gate.clear()
    await manager.send(Fence(SHARD, TOKEN))
    assert await asyncio.to_thread(store.entered.wait, 20)
    assert await ask(session, server.health_port, "/readyz") == (200, "ready\n")
    monkeypatch.setattr(health, "READY_WRITE_SECONDS_MAX", 0)
    status, text = await ask(session, server.health_port, "/readyz")
    assert (status, text.startswith("not ready: a write to the disk has not returned for ")) == (503, True)
    assert await ask(session, server.health_port, "/healthz") == (200, "alive\n")
    monkeypatch.setattr(health, "ALIVE_WRITE_SECONDS_MAX", 0)
    status, text = await ask(session, server.health_port, "/healthz")
    assert (status, text.startswith("not alive: a write to the disk has not returned for ")) == (503, True)
    assert (await ask(session, server.port, "/healthz"))[0] == 503
    store.gate.set()
    await until(lambda: not server.driver.writing_seconds)
    assert await ask(session, server.health_port, "/healthz") == (200, "alive\n")


async def test_a_node_that_waits_for_room(start_node, connect, session) -> None:
    """It is not ready, and must not be restarted. While its disk is only nearly full, it is ready."""
    store = DecidedStore()
    server = await start_node(store, health_listen=ANY)
    manager = await connect(server)
    await manager.fence()
    store.error = NoRoomError("the disk is full")
    await manager.send(append(1, sends_entry(1)))
    await until(lambda: server.core.out_of_room)
    expected = (503, "not ready: the disk is full, and a write waits for free space\n")
    assert await ask(session, server.health_port, "/readyz") == await ask(session, server.port, "/readyz") == expected
    assert await ask(session, server.health_port, "/healthz") == (200, "alive\n")
    store.error = None
    await until(lambda: not server.core.out_of_room)
    assert await ask(session, server.health_port, "/readyz") == (200, "ready\n")


async def test_the_health_port_has_nothing_else_and_asks_for_no_secret(start_node, session, tmp_path) -> None:
    (tmp_path / "secret").write_text(SECRET)
    server = await start_node(DecidedStore(), health_listen=ANY, secret_file=tmp_path / "secret")
    assert await ask(session, server.health_port, "/readyz") == (200, "ready\n")
    for path in ("/metrics", "/inspect", "/link", "/"):
        assert (await ask(session, server.health_port, path))[0] == 404
    server.health.serving = False
    assert await ask(session, server.health_port, "/readyz") == (503, "not ready: this node is starting or stopping\n")
