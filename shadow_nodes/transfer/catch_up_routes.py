"""HTTP routes from which other nodes copy committed log entries and snapshots, and managers read log and messages.

Model: log entries are read on the event loop, a few at a time. A snapshot is read in chunks, by a thread and a database
connection of its own. The next part is read only when the peer has taken the last one.
Invariant: a slow peer delays nothing but its own copy.
"""

import asyncio
import itertools
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from aiohttp import web

from shadow_nodes.core import history
from shadow_nodes.core.machine.checkpoints.rows import rows_version
from shadow_nodes.core.replica import Replica
from shadow_nodes.core.store_interface import LogEntry, Store
from shadow_nodes.group_commit_driver import NodeDriver
from shadowq.net.copy_stream import SnapshotEnd, SnapshotHead, SnapshotRows, pack, pack_log
from shadowq.net.link_socket import set_congestion_control
from shadowq.protocol.answers import decode_msgpack
from shadowq.protocol.browsing import Browse
from shadowq.protocol.commands import ShardKey, encode
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.limits import APPEND_BYTES_MAX, SNAPSHOT_CHUNK_BYTES
from shadowq.protocol.log_pages import encode_page
from shadowq.runtime.slices import one_by_one

SNAPSHOTS_MAX = 4
"""Snapshots that may be read at the same time. Further requests get a 503; the shard's owner will start them again."""
REST_PER_READ = 1.0
"""After each chunk, a snapshot pauses for this many times the chunk's duration. While its thread reads, it keeps
Python's interpreter lock from the event loop."""
CHUNK_TAKEN_SECONDS_MAX = 30.0
"""A copy ends if the peer takes no chunk for this long, since an open snapshot keeps SQLite's log growing."""
DIGITS_MAX = 18
"""Digits of a number in a request. Stored numbers have 63 bits."""


class ReplicaRoutes:
    def __init__(self, driver: NodeDriver) -> None:
        self._driver = driver
        self.snapshots = 0

    def add_to(self, app: web.Application) -> None:
        app.router.add_get("/replica/{queue}/{shard}/log", self._log)
        app.router.add_get("/replica/{queue}/{shard}/snapshot", self._snapshot)
        app.router.add_get("/replica/{queue}/{shard}/operations", self._operations)
        app.router.add_post("/replica/{queue}/{shard}/browse", self._browse)
        app.router.add_get("/replica/history-starts", self._history_starts)

    def _shard(self, request: web.Request) -> ShardKey:
        shard = f"{request.match_info['queue']}/{request.match_info['shard']}"
        if shard not in self._driver.core.replicas:
            raise web.HTTPNotFound(text=f"this node has no replica of shard {shard}\n")
        if request.transport is not None:  # as on links, which BBR would crowd out
            set_congestion_control(request.transport)
        return shard

    async def _log(self, request: web.Request) -> web.StreamResponse:
        """200: entries, about ``bytes`` at most. 204: there are no more. 410: the log begins later."""
        shard = self._shard(request)
        after_seq, bytes_max = _number(request, "after", ""), _number(request, "bytes", str(APPEND_BYTES_MAX))
        entries = self._read(shard, after_seq)
        if entries is None:
            raise web.HTTPGone(text=f"shard {shard}: the log begins later\n")
        if not entries:
            return web.Response(status=204)
        response = web.StreamResponse()
        response.content_type = "application/octet-stream"
        await response.prepare(request)
        with _until_peer_leaves(request):
            await self._stream_log(response, shard, entries, bytes_max)
        return response

    async def _stream_log(
        self, response: web.StreamResponse, shard: ShardKey, entries: list[LogEntry] | None, left_bytes: int
    ) -> None:
        while entries:
            part = pack_log(entries)
            await _write(response, part)
            await asyncio.sleep(0)  # a write to a fast peer never waits
            left_bytes -= len(part)
            entries = self._read(shard, entries[-1].seq) if left_bytes > 0 else None
        await _write(response, pack_log([]))
        await response.write_eof()

    def _read(self, shard: ShardKey, after_seq: int) -> list[LogEntry] | None:
        entries = self._driver.query(self._driver.core.log_for, shard, after_seq)
        if self._driver.stopped:
            raise ConnectionResetError("this node is stopping")
        return entries

    async def _operations(self, request: web.Request) -> web.Response:
        """A page of the operation log (shadowq/protocol/log_pages.py), for managers: after a seq, or since a time.

        With ``hold``, the id of a reader, the log after ``held_after`` first gets a hold for ``lease_ms``.
        """
        shard = self._shard(request)
        after_seq, since_ms = _number(request, "after", "0"), _number(request, "since_ms", "0")
        if "hold" in request.query:
            hold = [_number(request, name, "") for name in ("hold", "held_after", "lease_ms")]
            self._driver.guard(self._driver.core.holds.take, shard, *hold, self._driver.now().clock_ms)
        page = self._driver.query(self._driver.core.page_for, shard, after_seq, since_ms or None)
        if page is None:
            raise web.HTTPServiceUnavailable(text=f"shard {shard} cannot be read now, try again\n")
        return web.Response(body=encode_page(page), content_type="application/msgpack")

    async def _browse(self, request: web.Request) -> web.Response:
        """A page of the queue's messages (shadowq/protocol/browsing.py), for managers."""
        asked = decode_msgpack(await request.read(), Browse)
        replica = self._driver.core.replicas[self._shard(request)]
        page = None
        if not (replica.installing or replica.quarantined) and replica.committed.seq >= asked.seq:
            page = self._driver.query(lambda: replica.machine.page(asked, replica.shard_ms(self._driver.now())))
        if page is None:
            raise web.HTTPServiceUnavailable(text="this replica is not up to date\n")
        return web.Response(body=encode(page), content_type="application/msgpack")

    async def _history_starts(self, request: web.Request) -> web.Response:
        """For backups: three seqs for each of ``shards`` that can be read. See Mark in backup_messages.py."""
        found: dict[ShardKey, tuple[int, int, int] | None] = {}
        async for shard in one_by_one(request.query.get("shards", "").split(",")):
            if (replica := self._driver.core.replicas.get(shard)) and replica.has_machine and not replica.installing:
                with suppress(DamagedError):
                    found[shard] = self._driver.query(self._starts_of, replica)
        return web.Response(body=encode({shard: seqs for shard, seqs in found.items() if seqs}))

    def _starts_of(self, replica: Replica) -> tuple[int, int, int] | None:
        """Return the last seq before the history, that before the newer half of its period, and the erasure's."""
        if replica.machine.is_erasing:  # A backup waits, since the rows still have erased statuses.
            return None
        period_ms, now_ms = history.period_ms(replica, self._driver.core.config.history_ms), self._driver.now().clock_ms
        least_seq = history.erased_seq(replica) if period_ms else replica.committed.seq

        def before(age_ms: int) -> int:
            return max(least_seq, replica.retained.seq_before(now_ms - age_ms, replica.durable_seq))

        return before(period_ms), before(period_ms // 2), history.erased_seq(replica)

    async def _snapshot(self, request: web.Request) -> web.StreamResponse:
        shard = self._shard(request)
        if self.snapshots >= SNAPSHOTS_MAX:
            raise web.HTTPServiceUnavailable(text=f"{SNAPSHOTS_MAX} snapshots are being copied already\n")
        self.snapshots += 1
        thread = ThreadPoolExecutor(1, "snapshot")
        reader = _SnapshotReader(self._driver.core.checked, shard)
        try:
            return await self._stream(request, thread, reader)
        finally:
            # the thread closes the reader once it has finished its present chunk; nobody waits for that here
            thread.submit(reader.parts.close)
            thread.shutdown(wait=False)
            self.snapshots -= 1
            self._driver.core.room.checkpoint_soon(shard)  # this one may have been too large, or too old for a backup

    async def _stream(
        self, request: web.Request, thread: ThreadPoolExecutor, reader: _SnapshotReader
    ) -> web.StreamResponse:
        response = web.StreamResponse()
        response.content_type = "application/octet-stream"
        self._driver.snapshots_copying += 1
        try:
            part = await self._next_part(thread, reader)
        finally:
            self._driver.snapshots_copying -= 1
        await response.prepare(request)
        with _until_peer_leaves(request):
            while part is not None:
                await _write(response, part)
                part = await self._next_part(thread, reader)
            await response.write_eof()
        return response

    async def _next_part(self, thread: ThreadPoolExecutor, reader: _SnapshotReader) -> bytes | None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            part = await loop.run_in_executor(thread, lambda: next(reader.parts, None))
            self._driver.core.copies.keep_log(reader.shard, reader.checkpoint_seq)
            await asyncio.sleep((loop.time() - began) * REST_PER_READ)
            return part
        except KeyError:
            raise web.HTTPNotFound(text="the shard is not in the store (yet, or any more)\n") from None
        except ConnectionResetError, DamagedError:  # the other node asks again, after the failover or the repair
            raise
        except Exception as error:
            self._driver.fail(error)
            raise


def _number(request: web.Request, name: str, default: str) -> int:
    """A seq or a time from the request. It is checked here, because every error in the core ends the node."""
    text = request.query.get(name, default)
    if not (text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX):
        raise web.HTTPBadRequest(text=f"{name}: must be a whole number of at most {DIGITS_MAX} digits\n")
    return int(text)


@contextmanager
def _until_peer_leaves(request: web.Request) -> Generator[None]:
    try:
        yield
    except ConnectionError, DamagedError:  # the other node has all it needs, or asks again: no error of this one
        if request.transport is not None:
            request.transport.abort()


async def _write(response: web.StreamResponse, part: bytes) -> None:
    """Raises ConnectionResetError."""
    try:
        async with asyncio.timeout(CHUNK_TAKEN_SECONDS_MAX):
            await response.write(part)
    except TimeoutError as error:
        raise ConnectionResetError("the peer has stopped reading") from error


class _SnapshotReader:
    """Reads a snapshot. Only one thread may use it."""

    def __init__(self, store: Store, shard: ShardKey) -> None:
        self._store = store
        self.shard = shard
        self.checkpoint_seq = 0
        """Known once the first part is read."""
        self.parts = self._read_parts()
        """Closing it ends the store's snapshot, which then closes its database connection."""

    def _read_parts(self) -> Generator[bytes]:
        """Raises CorruptError, UnreadableError, OSError."""
        record, chunks = self._store.snapshot(self.shard, SNAPSHOT_CHUNK_BYTES)
        self.checkpoint_seq = record.checkpoint.seq
        first = next(chunks, [])
        bytes_min = self._store.snapshot_bytes_min(self.shard)
        yield pack(SnapshotHead(self.shard, record.checkpoint, rows_version(first), bytes_min))
        rows = 0
        for chunk in itertools.chain([first] if first else [], chunks):
            rows += len(chunk)
            yield pack(SnapshotRows(chunk))
        yield pack(SnapshotEnd(rows))
