"""Closes a listening socket without leaking the connections that it has just accepted."""

import asyncio

OPENING_ITERATIONS = 3
"""asyncio takes so many iterations of its loop from accepting a connection to serving it."""


async def close_listener(listener: asyncio.Server) -> None:
    """Afterwards, each accepted connection has met its protocol, whose owner must close it.

    Unlike uvloop, asyncio's own loop abandons a connection that is still opening when its server closes.
    """
    loop = listener.get_loop()
    try:
        if isinstance(loop, asyncio.SelectorEventLoop):
            for listening in listener.sockets:
                loop.remove_reader(listening.fileno())
            for _ in range(OPENING_ITERATIONS):
                await asyncio.sleep(0)
    finally:
        listener.close()
