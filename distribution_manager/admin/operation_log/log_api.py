"""``GET /admin/log``: sends a queue's operation log as a stream of JSON lines.

Empty lines show that the connection is alive. shadowq/admin/log.py describes the others, and the parameters.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, cast

import msgspec
from aiohttp import web

from distribution_manager.access.principals import Principal
from distribution_manager.admin.handlers import Handlers
from distribution_manager.admin.operation_log.log_reader import IncompleteError, LogError, LogReader, MistakeError
from distribution_manager.admin.operation_log.log_records import MessageHistory, records
from distribution_manager.admin.operator_auth import CALLER
from distribution_manager.admin.route_dispatch import Call, Errors, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.history_attributes import history_ms
from distribution_manager.service.shard_calls import named_shard
from shadowq.admin import routes
from shadowq.admin.log import ACCEPT_GAPS, Line, LogLine, LogQuery, LogRange
from shadowq.protocol.browsing import Filter
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.moves import ConsentError

LOG_ERRORS: Errors = {
    MistakeError: (400, "{}"),
    ConsentError: (409, "{}"),
    IncompleteError: (409, "{}" + ACCEPT_GAPS),
    LogError: (503, "{}"),
}
REPORT_SECONDS, SILENT_SECONDS_MAX = 0.25, 5.0
DIGITS_MAX = 18
"""The most digits of a seq or a time: nodes accept 63 bits."""
_decode_attributes = msgspec.json.Decoder(dict[str, list[str]]).decode


class Range(msgspec.Struct, frozen=True):
    """The part of a log that was asked for: seqs, inclusive, up to a time (Unix milliseconds)."""

    first: int
    last: int
    """The last entry that there is, or that was asked for."""
    until_ms: float
    begins: int
    """The first entry that is still kept."""
    end_seq: int
    gap_until_ms: int
    """The horizon if the range would begin before it, and otherwise 0."""
    since_ms: int = 0


def numbers_in(query: Mapping[str, object], *names: str) -> list[int]:
    """Return 0 for each that is absent. Raises MistakeError."""
    texts = [str(query.get(name) or "0") for name in names]
    for name, text in zip(names, texts, strict=True):
        if not (text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX):
            raise MistakeError(f"{name}: {text[:DIGITS_MAX]!r} is not a whole number of at most {DIGITS_MAX} digits")
    return list(map(int, texts))


def filter_in(query: Mapping[str, object]) -> Filter:
    """Raises MistakeError, also for an empty value: a shell variable that is not set must not match everything."""
    if empty := [name for name in ("body", "group", "function") if query.get(name) == ""]:
        raise MistakeError(f"{empty[0]}: this is empty")
    try:
        attributes = _decode_attributes(str(query.get("attributes", "{}")))
    except msgspec.MsgspecError:
        raise MistakeError("attributes: this is not JSON with a list of values for each name") from None
    return Filter(group_id=str(query.get("group", "")), body=str(query.get("body", "")), attributes=attributes)


async def locate(reader: LogReader, queue: str, query: LogRange) -> Range:
    """Raises LogError. It is IncompleteError if a start or an end is too early, unless ``partial`` accepts that."""
    asked, last, since_ms, until_ms, *_ = numbers_in(
        query, "from", "to", "since_ms", "until_ms", "after_index", "number"
    )
    extent = await reader.extent(max(0, asked - 1), since_ms)
    begins_seq, horizon_ms = extent.begins_seq, extent.horizon_ms
    if horizon_ms > since_ms:  # Older entries are only there for the bodies of later deletions.
        begins_seq = (await reader.extent(since_ms=horizon_ms)).after_seq
    has_gap = horizon_ms > since_ms and asked <= begins_seq
    is_too_early = asked or since_ms or 0 < until_ms < horizon_ms or 0 < last <= begins_seq
    if has_gap and is_too_early and query.get("partial") != "1":
        raise IncompleteError.before(queue, horizon_ms)
    return Range(
        first=max(extent.after_seq + 1, begins_seq + 1, asked),
        last=min(extent.end_seq, last or extent.end_seq),
        until_ms=until_ms or math.inf,
        begins=begins_seq + 1,
        end_seq=extent.end_seq,
        gap_until_ms=horizon_ms * has_gap,
        since_ms=since_ms,
    )


def author() -> Principal:
    """The operation log shows the operator in place of an access key."""
    return Principal("", str(CALLER.get()))


class Lines[L: Line]:
    """An answer in lines of JSON. After a failure, its caller can go on at the entry that ``next_seq`` returns."""

    def __init__(self) -> None:
        self.response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        self.next_seq: Callable[[], int] | None = None
        self._written_s = time.monotonic()

    async def write(self, line: L | None) -> None:
        """None makes an empty line. Raises ConnectionResetError."""
        self._written_s = time.monotonic()
        await self.response.write((b"" if line is None else msgspec.json.encode(line)) + b"\n")

    async def now_and_then(self, line: Callable[[], L | None]) -> None:
        if time.monotonic() - self._written_s >= REPORT_SECONDS:
            await self.write(line())

    async def keep_alive(self) -> None:
        """Clients give a silent manager up."""
        with contextlib.suppress(ConnectionResetError):
            while True:
                await asyncio.sleep(SILENT_SECONDS_MAX)
                await self.now_and_then(lambda: None)


@contextlib.asynccontextmanager
async def lines(request: web.Request) -> AsyncIterator[Lines[Any]]:
    """An error in the block becomes the last line, and a client that has gone ends the block."""
    out = Lines[Any]()
    await out.response.prepare(request)
    with contextlib.suppress(ConnectionResetError):
        keeping_alive = asyncio.create_task(out.keep_alive())
        try:
            yield out
        except RejectedError as error:
            failed = {"type": "failed", "text": str(error) + ACCEPT_GAPS * isinstance(error, IncompleteError)}
            await out.write(failed | {"next": out.next_seq()} if out.next_seq else failed)
        finally:
            keeping_alive.cancel()
        await out.response.write_eof()


class LogApi(Handlers):
    @handles(routes.LOG, LOG_ERRORS)
    async def handle(self, call: Call[LogQuery]) -> web.StreamResponse:
        queue = self._known_queue(call.query["queue"])
        shard = named_shard(queue, call.query.get("shard", ""))
        has_bodies = call.query.get("bodies") == "1"
        reader = LogReader(self._core, self._peers, shard, needs_majority=has_bodies)
        if has_bodies:  # Replicas that have restarted apply the last erasure only once the shard has an owner.
            await reader.extent()  # Without a majority, this fails at once.
            reader.acknowledged_seq = (await self._queues.summarize(queue, shard)).seq
        wanted = await locate(reader, queue.name, call.query)
        async with lines(call.request) as out:
            await self._stream(call.query, queue, reader, wanted, out)
        return out.response

    async def _stream(
        self, query: LogQuery, queue: QueueMetadata, reader: LogReader, wanted: Range, out: Lines[LogLine]
    ) -> None:
        follow, after_index = query.get("follow") == "1", int(query.get("after_index") or -1)
        head: LogLine = {
            "type": "log",
            "queue": queue.name,
            "begins": wanted.begins,
            "ends": wanted.last,
            "from": wanted.first,
        }
        await out.write({**head, "shards": queue.shards} if queue.shards > 1 else head)
        if not reader.has_majority:
            await out.write({"type": "notice", "text": "most replicas do not answer: the last entries may be missing"})
        if wanted.gap_until_ms:
            await out.write({"type": "notice", "text": str(IncompleteError.before(queue.name, wanted.gap_until_ms))})
        seq, asked_last = wanted.first - 1, int(query.get("to") or 0)
        out.next_seq = lambda: seq + 1
        # Replicas learn a little later that a queue no longer has a history.
        bodies = query.get("bodies") == "1" and history_ms(queue.attributes) != 0
        history = MessageHistory(query["message"], int(query.get("number") or 0)) if "message" in query else None
        async for logged in reader.entries(seq, None if follow else wanted.last):
            await out.now_and_then(lambda: None)
            if logged is None:
                continue
            if logged.entry.unix_ms > wanted.until_ms:
                break
            for record in records(logged, fifo=queue.fifo, bodies=bodies):
                shown = history.part_of(record) if history else record
                if shown and (record["seq"] > wanted.first or record["index"] > after_index):
                    if source := self._core.directory.queues.get(str(shown.get("source")).partition("/")[0]):
                        shown["source_queue"] = source.name
                    await out.write(cast("LogLine", shown))
            seq = logged.entry.seq
            if 0 < asked_last <= seq:
                break
        await out.write({"type": "end", "next": seq + 1})
