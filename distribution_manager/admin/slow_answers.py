"""Answers that take long, because they are about all of many queues.

Model: until the answer is there, the caller gets a space now and then, which JSON allows. So a short timeout still
tells a frozen manager from a busy one. If the caller hangs up, the work ends.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec
from aiohttp import web

SPACE_SECONDS = 1.0

T = TypeVar("T")


class Slowly(NamedTuple, Generic[T]):
    """What a handler returns in place of such an answer."""

    work: Coroutine[Any, Any, T]


async def answer_slowly(request: web.Request, work: Coroutine[Any, Any, object]) -> web.StreamResponse:
    """Answers with the result of ``work`` as JSON. If it fails after the first space, the connection is closed."""
    task = asyncio.create_task(work)
    try:
        await asyncio.wait([task], timeout=SPACE_SECONDS)
        if task.done():
            return web.json_response(body=msgspec.json.encode(task.result()))
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            while not task.done():
                await response.write(b" ")
                await asyncio.wait([task], timeout=SPACE_SECONDS)
            await response.write(msgspec.json.encode(task.result()))
        return response
    finally:
        task.cancel()
