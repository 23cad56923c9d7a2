"""A client connects just before a listener closes."""

import asyncio
import socket

import pytest

from shadowq.net.closing import OPENING_ITERATIONS, close_listener


@pytest.mark.parametrize("iterations", range(OPENING_ITERATIONS + 2))
async def test_the_connection_is_closed_whenever_it_came(iterations: int) -> None:
    listener = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    with socket.create_connection(listener.sockets[0].getsockname()) as client:
        client.setblocking(False)
        for _ in range(iterations):
            await asyncio.sleep(0)
        await close_listener(listener)
        async with asyncio.timeout(30):
            try:
                assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
            except ConnectionResetError:
                assert iterations < OPENING_ITERATIONS, "only a connection that was never accepted is reset"
