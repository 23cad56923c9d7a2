"""A fake HTTP/2 gateway that answers every gRPC call with an error page of its own."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import struct
from collections.abc import AsyncIterator

from shadowq.runtime.background_tasks import BackgroundTasks

PAGE = b"<html>\n<body>Try again later</body>\n</html>\n"
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEAD = struct.Struct("!xHBBI")
DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6
ACK = END_STREAM = 1
END_HEADERS = 4


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return FRAME_HEAD.pack(len(payload), kind, flags, stream) + payload


@contextlib.asynccontextmanager
async def refusing_gateway(status: int) -> AsyncIterator[str]:
    """Yields its address."""
    fields = {b":status": b"%d" % status, b"content-type": b"text/html", b"retry-after": b"30"}
    head = b"".join(b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in fields.items())

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            await reader.readexactly(len(PREFACE))
            writer.write(_frame(SETTINGS, 0, 0))
            while True:
                length, kind, flags, stream = FRAME_HEAD.unpack(await reader.readexactly(FRAME_HEAD.size))
                payload = await reader.readexactly(length)
                if kind in (SETTINGS, PING) and not flags & ACK:
                    writer.write(_frame(kind, ACK, 0, payload if kind == PING else b""))
                elif kind == HEADERS:
                    writer.write(_frame(HEADERS, END_HEADERS, stream, head) + _frame(DATA, END_STREAM, stream, PAGE))

    tasks = BackgroundTasks(logging.getLogger(__name__), "the gateway has failed")
    with contextlib.closing(
        await asyncio.start_server(lambda *ends: tasks.start(serve(*ends)), "127.0.0.1", 0)
    ) as server:
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            server.close()
            await tasks.cancel()
