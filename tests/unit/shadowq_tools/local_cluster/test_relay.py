"""Real sockets on loopback. Times are only tested for lower bounds: a busy machine makes them longer."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from shadowq_tools.local_cluster import ports
from shadowq_tools.local_cluster.processes import identify
from shadowq_tools.local_cluster.relay import (
    RETRANSMISSION_MS,
    Relay,
    RelayedLink,
    RelayPlan,
    Target,
    link_name,
    links_on_a_line,
    write_plan,
)
from shadowq_tools.local_cluster.state import ClusterState, Member, save_state

HOME, FAR = "home", "far"


@asynccontextmanager
async def relayed(data_dir: Path, link: RelayedLink) -> AsyncIterator[int]:
    """The relay port of an echo server in FAR. This process is a member in HOME."""
    echo, listen = ports.free_ports(2)
    member = Member("node", "node", HOME, {"link": echo}, identify(os.getpid()))
    save_state(data_dir, ClusterState("c", [HOME, FAR], {"node": member}))
    write_plan(data_dir, RelayPlan([Target("node", FAR, listen, echo)], {link_name(FAR, HOME): link}))

    answering = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answering.append(asyncio.current_task())
        while data := await reader.read(65_536):
            writer.write(data)
            await writer.drain()
        writer.close()
        await writer.wait_closed()

    server = await asyncio.start_server(answer, ports.LOOPBACK, echo)
    relay = Relay(data_dir)
    await relay.listen()
    try:
        async with asyncio.timeout(30):
            yield listen
    finally:
        relay.close()
        server.close()
        await asyncio.gather(*filter(None, answering))


async def ask(listen: int, data: bytes) -> tuple[bytes, float]:
    """The echo of ``data``, and the time until it was complete, in ms."""
    reader, writer = await asyncio.open_connection(ports.LOOPBACK, listen)
    began = time.monotonic()
    writer.write(data)
    answer = await reader.readexactly(len(data))
    took_ms = (time.monotonic() - began) * 1000
    writer.close()
    await writer.wait_closed()
    return answer, took_ms


async def test_bytes_take_the_round_trip_and_keep_their_order(tmp_path: Path) -> None:
    data = os.urandom(200_000)
    async with relayed(tmp_path, RelayedLink(round_trip_ms=60, jitter_ms=10)) as listen:
        answer, took_ms = await ask(listen, data)
    assert answer == data
    assert took_ms >= 60


async def test_a_lost_segment_is_late(tmp_path: Path) -> None:
    async with relayed(tmp_path, RelayedLink(loss=1.0)) as listen:
        answer, took_ms = await ask(listen, b"x")
    assert answer == b"x"
    assert took_ms >= 2 * RETRANSMISSION_MS


async def test_bandwidth(tmp_path: Path) -> None:
    async with relayed(tmp_path, RelayedLink(bytes_per_s=1_000_000)) as listen:
        _, took_ms = await ask(listen, bytes(100_000))
    assert took_ms >= 99


async def test_the_end_of_a_connection_comes_after_its_bytes(tmp_path: Path) -> None:
    async with relayed(tmp_path, RelayedLink(round_trip_ms=20)) as listen:
        reader, writer = await asyncio.open_connection(ports.LOOPBACK, listen)
        writer.write(b"the last words")
        assert await reader.readexactly(14) == b"the last words"
        writer.write_eof()
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()


def test_regions_on_a_line() -> None:
    links = links_on_a_line({"a": 0, "b": 35, "c": 80}, jitter_ms=1)
    assert {name: link.round_trip_ms for name, link in links.items()} == {"a|b": 35, "a|c": 80, "b|c": 45}
    assert all(link.jitter_ms == 1 for link in links.values())
