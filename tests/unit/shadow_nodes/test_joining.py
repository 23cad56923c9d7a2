"""A node's announcement: what it says, and the reasons that it logs if no manager accepts it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
from aiohttp import web

from shadow_nodes.joining import Joining
from shadowq.admin import routes
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.net.name_resolution import Resolver
from shadowq.net.peer_http import PeerHttp
from shadowq.protocol.addresses import Address
from shadowq.protocol.joining import Announcement, Identity
from shadowq.protocol.node_messages import TakeIncarnation
from tests.unit.shadow_nodes.node_harness import DecidedStore, until

NODE = Announcement(
    identity=Identity(node="n1", region="r1", cluster="c", incarnation="i1", process_id=1), address="127.0.0.1:1"
)


@asynccontextmanager
async def manager_that(answer: Callable[[web.Request], Awaitable[web.Response]]) -> AsyncIterator[Address]:
    app = web.Application()
    app.router.add_post(routes.JOIN.path, answer)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        address: Any = runner.addresses[0]
        yield Address("127.0.0.1", address[1])
    finally:
        await runner.cleanup()


@pytest.mark.parametrize(
    ("status", "body", "reason"),
    [
        (503, b'{"error":"etcd: try\\n again"}', "etcd: try again"),
        (502, b'{"error":"\xff"}', "502"),
        (502, b'{"x":' + b"[" * 100_000, "502"),
        (404, b"<html>", "404"),
    ],
    ids=["a manager", "no UTF-8", "deep", "no JSON"],
)
async def test_every_response_of_a_manager_gives_a_reason(status: int, body: bytes, reason: str) -> None:
    async def answer(_: web.Request) -> web.Response:
        return web.Response(status=status, body=body)

    resolver = Resolver()
    async with manager_that(answer) as address:
        joining = Joining(lambda: NODE, [str(address)], PeerHttp(resolver, ClusterSecret(), None))
        assert (await joining._announce()).endswith(reason)
    await resolver.close()


async def test_a_store_that_was_set_back_is_announced_by_its_new_incarnation(start_node, connect) -> None:
    """A manager compares the announcement with what the node says at its address, and refuses one that is out of date:
    a restored etcd would not get the node's record again.
    """
    announced: list[str] = []

    async def refuse(request: web.Request) -> web.Response:
        announced.append(msgspec.json.decode(await request.read(), type=Announcement).identity.incarnation)
        return web.Response(status=503)

    async with manager_that(refuse) as address:
        manager = await connect(await start_node(DecidedStore("inc"), join=(address,)))
        await until(lambda: announced)
        await manager.send(TakeIncarnation("inc", "inc+1", 1_700_000_000_000, 8))
        await until(lambda: announced[-1] == "inc+1")
