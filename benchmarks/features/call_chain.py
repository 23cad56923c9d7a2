"""Counts a client's round trips on the wire, so that the count is the same for any interface and on a busy machine.

Model: the client reaches the managers through a proxy that adds no delay. An exchange is a request and the start of its
answer, on a connection of HTTP/1 or a stream of HTTP/2. It follows all exchanges that were answered before it began.
The longest chain of exchanges is the number of round trips. Those that servers make among themselves are not seen.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Hashable
from functools import partial

from benchmarks.harness.spawning import HOST

READ_BYTES = 1 << 18
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEAD_BYTES = 9
DATA_FRAME = 0


class CallChain:
    def __init__(self) -> None:
        self.length = 0
        self._unanswered: dict[Hashable, int] = {}

    def reset(self) -> None:
        self.length = 0
        self._unanswered.clear()

    def on_request(self, stream: Hashable) -> None:
        self._unanswered.setdefault(stream, self.length + 1)

    def on_answer(self, stream: Hashable) -> None:
        self.length = max(self.length, self._unanswered.pop(stream, 0))

    @contextlib.asynccontextmanager
    async def proxy(self, port: int, *, is_grpc: bool = False) -> AsyncIterator[str]:
        """Yield an address whose connections are counted, and forwarded to ``port``."""
        server = await asyncio.start_server(partial(self._serve, port, is_grpc), HOST, 0)
        with contextlib.closing(server):
            yield f"{HOST}:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, port: int, is_grpc: bool, client: asyncio.StreamReader, back: asyncio.StreamWriter) -> None:
        with contextlib.closing(back), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            manager, forth = await asyncio.open_connection(HOST, port)
            with contextlib.closing(forth):
                if is_grpc:
                    forth.write(await client.readexactly(len(HTTP2_PREFACE)))
                await asyncio.gather(
                    _forward(client, forth, is_grpc, lambda stream: self.on_request((back, stream))),
                    _forward(manager, back, is_grpc, lambda stream: self.on_answer((back, stream))),
                )


async def _forward(
    source: asyncio.StreamReader, sink: asyncio.StreamWriter, is_grpc: bool, on_data: Callable[[int], None]
) -> None:
    with contextlib.closing(sink), contextlib.suppress(OSError, asyncio.IncompleteReadError):
        while data := await (source.readexactly(FRAME_HEAD_BYTES) if is_grpc else source.read(READ_BYTES)):
            if is_grpc:
                data += await source.readexactly(int.from_bytes(data[:3]))
            if not is_grpc:
                on_data(0)
            elif data[3] == DATA_FRAME and len(data) > FRAME_HEAD_BYTES:  # not pings, or flow control
                on_data(int.from_bytes(data[5:FRAME_HEAD_BYTES]))
            if sink.is_closing():
                return
            sink.write(data)
            await sink.drain()
