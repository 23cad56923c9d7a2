"""A port whose server starts at the first connection. gRPC is slow to import, and its threads do not survive a fork."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable

from shadowq.net.closing import close_listener
from shadowq.protocol.addresses import parse_address
from shadowq.runtime.background_tasks import BackgroundTasks

READ_BYTES_MAX = 256 * 1024


@contextlib.asynccontextmanager
async def lazy_port(server: Callable[[], Awaitable[str]]) -> AsyncIterator[str]:
    """Yields host:port. Its connections are relayed to the address that ``server`` returns."""
    relays = BackgroundTasks(logging.getLogger(__name__), "a connection cannot be relayed")

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        address = parse_address(await server())
        with contextlib.suppress(OSError):
            answers, requests = await asyncio.open_connection(address.host, address.port)
            with contextlib.closing(requests):
                await asyncio.gather(_copy(reader, requests), _copy(answers, writer))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relays.start(relay(reader, writer)).add_done_callback(lambda _: writer.close())

    listener = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    finally:
        await close_listener(listener)
        await relays.cancel()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(READ_BYTES_MAX):
            writer.write(data)
            await writer.drain()
