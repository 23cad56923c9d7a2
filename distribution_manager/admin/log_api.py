"""``GET /admin/log``: sends a queue's operation log as a stream of JSON lines.

Parameters: ``queue``; ``from``, ``to`` (seqs, inclusive); ``since_ms``, ``until_ms`` (Unix time); ``follow=1``;
``bodies=1``; ``after_index`` (to go on after an interrupted stream: skips the operations of the entry ``from`` up to
this index). The first line (type "log") has the range that can be read. The last line (type "end") has the seq at which
to go on. Lines of type "notice" are for people. Empty lines show that the connection is alive.
``message`` (an id) and ``number`` (its key, optional) leave only what concerns one message.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec
from aiohttp import web

from distribution_manager.admin.log_reader import LogError, LogReader, MistakeError
from distribution_manager.admin.log_records import MessageHistory, records
from distribution_manager.admin.refusal import refusal
from distribution_manager.core.cluster.records import QueueMetadata
from distribution_manager.core.manager import ManagerCore
from distribution_manager.queues.shards import named_shard
from shadowq.net.peer_http import PeerHttp

Write = Callable[[Any], Awaitable[None]]
ENTRIES_PER_SIGN_OF_LIFE = 64
DIGITS_MAX = 18
"""The most digits of a seq or a time: nodes accept 63 bits."""


class Range(msgspec.Struct, frozen=True):
    """The part of a log that was asked for: seqs, inclusive, up to a time (Unix milliseconds)."""

    first: int
    last: int
    """The last entry that there is, or that was asked for."""
    until_ms: float
    begins: int
    """The first entry that is still kept."""
    incomplete: bool
    """Whether earlier entries were asked for."""


async def locate(reader: LogReader, query: Mapping[str, str]) -> Range:
    """Raises LogError; MistakeError if a parameter is invalid."""
    numbers: dict[str, int] = {}
    for name in ("from", "to", "since_ms", "until_ms", "after_index", "number"):
        text = query.get(name, "")
        if text and not (text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX):
            raise MistakeError(f"{name}: {text!r} is not a whole number")
        if text:
            numbers[name] = int(text)
    asked, last = numbers.get("from", 0), numbers.get("to")
    extent = await reader.extent(max(0, asked - 1), numbers.get("since_ms", 0))
    return Range(
        first=max(extent.after_seq + 1, asked),
        last=extent.end_seq if last is None else min(extent.end_seq, last),
        until_ms=numbers.get("until_ms", math.inf),
        begins=extent.begins_seq + 1,
        incomplete=0 < asked <= extent.begins_seq,
    )


class LogApi:
    def __init__(self, core: ManagerCore, peers: PeerHttp) -> None:
        self._core = core
        self._peers = peers

    async def handle(self, request: web.Request) -> web.StreamResponse:
        queue = self._core.directory.queue(request.query.get("queue", ""))
        if queue is None:
            return refusal(404, f"there is no queue {request.query.get('queue', '')!r}")
        reader = LogReader(self._core, self._peers, named_shard(queue, request.query.get("shard", "")))
        try:
            wanted = await locate(reader, request.query)
        except LogError as error:
            return refusal(error.http_status, str(error))
        response = web.StreamResponse()
        response.content_type = "application/x-ndjson"
        await response.prepare(request)
        with contextlib.suppress(ConnectionResetError):  # the client has gone
            await self._stream(request.query, queue, reader, wanted, line_writer(response))
            await response.write_eof()
        return response

    async def _stream(
        self, query: Mapping[str, str], queue: QueueMetadata, reader: LogReader, wanted: Range, write: Write
    ) -> None:
        follow, after_index = query.get("follow") == "1", int(query.get("after_index") or -1)
        head = {"type": "log", "queue": queue.name, "begins": wanted.begins, "ends": wanted.last, "from": wanted.first}
        await write(head | ({"shards": queue.shards} if queue.shards > 1 else {}))
        if wanted.incomplete:
            await write(notice(f"the log begins at {wanted.begins}: what came before is no longer kept"))
        seq, asked_last = wanted.first - 1, int(query.get("to") or 0)
        history = MessageHistory(query["message"], int(query.get("number") or 0)) if "message" in query else None
        try:
            async for logged in reader.entries(seq, None if follow else wanted.last):
                if logged is None:
                    await write(None)
                    continue
                if logged.entry.unix_ms > wanted.until_ms:
                    break
                for record in records(logged, fifo=queue.fifo, bodies=query.get("bodies") == "1"):
                    shown = history.part_of(record) if history else record
                    if shown and (record["seq"] > wanted.first or record["index"] > after_index):
                        await write(shown)
                seq = logged.entry.seq
                if history and not seq % ENTRIES_PER_SIGN_OF_LIFE:
                    await write(None)
                if 0 < asked_last <= seq:
                    break
        except LogError as error:
            await write({"type": "failed", "text": str(error), "next": seq + 1})
        else:
            await write({"type": "end", "next": seq + 1})


def line_writer(response: web.StreamResponse) -> Write:
    """Writes each value as a line of JSON, and None as an empty line. Raises ConnectionResetError."""

    async def write(value: Any) -> None:
        await response.write((b"" if value is None else msgspec.json.encode(value)) + b"\n")

    return write


def notice(text: str) -> dict[str, str]:
    return {"type": "notice", "text": text}
