"""Copying from another node over HTTP: log entries and snapshots, but nothing from a broken stream."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiohttp import web

from shadow_nodes.capacity.copy_limits import REST_SECONDS_MIN, CopyRoom, RateLimit
from shadow_nodes.capacity.disk_and_cpu_meter import DiskSpace
from shadow_nodes.core import replica_catch_up
from shadow_nodes.core.memory_budget import MemoryBudget
from shadow_nodes.core.replica_answers import inspect
from shadow_nodes.core.store_interface import LogEntry, ReplicaRecord, Row, ShardWrite, Store, StoreIdentity
from shadow_nodes.server import NodeServer
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.memory import MemoryStore
from shadow_nodes.transfer import catch_up_download
from shadowq.net.copy_stream import (
    BrokenStreamError,
    SnapshotEnd,
    SnapshotHead,
    SnapshotRows,
    pack,
    pack_log,
    read_part,
    unpack_log,
    unpack_snapshot,
)
from shadowq.protocol.commands import ShardKey, shard_key
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Appended, Learn, Ping, Pong, Position, Token
from tests.unit.shadow_nodes.node_harness import SECRET, SHARD, TOKEN, DecidedStore, Manager, append, sends_entry, until

ENTRIES = [LogEntry(1, 5, b"five", 0), LogEntry(1, 6, b"six", 0), LogEntry(2, 7, b"seven", 0)]


async def part_of(data: bytes) -> tuple[int, bytes]:
    stream = asyncio.StreamReader()
    stream.feed_data(data)
    stream.feed_eof()
    return await read_part(stream)


async def test_a_log_is_decoded_as_it_was_sent() -> None:
    assert unpack_log(await part_of(pack_log(ENTRIES)), 4) == ENTRIES


async def test_every_damaged_or_missing_byte_is_noticed() -> None:
    good = pack_log(ENTRIES)
    for place in range(len(good)):
        damaged = bytearray(good)
        damaged[place] ^= 0x40
        for data in (bytes(damaged), good[:place]):
            with pytest.raises(BrokenStreamError):
                unpack_log(await part_of(data), 4)


@pytest.mark.parametrize("entries", [ENTRIES[1:], [ENTRIES[0], ENTRIES[2]], ENTRIES[::-1]])
async def test_a_log_with_a_gap_is_noticed(entries: list[LogEntry]) -> None:
    with pytest.raises(BrokenStreamError, match="instead of"):
        unpack_log(await part_of(pack_log(entries)), 4)


async def test_a_snapshot_is_not_a_log() -> None:
    with pytest.raises(BrokenStreamError):
        unpack_snapshot(await part_of(pack_log(ENTRIES)))


# --- between two nodes ---------------------------------------------------------------------------------------------


@pytest.fixture(params=["memory", "log"])
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> list[Store]:
    if request.param == "memory":
        return [MemoryStore("a"), MemoryStore("b")]
    return [LogStore(tmp_path / "a"), LogStore(tmp_path / "b")]


async def learn(manager: Manager, source: NodeServer, seq: int) -> None:
    await manager.send(Learn(SHARD, TOKEN, f"127.0.0.1:{source.port}"))
    await manager.take(Appended, lambda answer: answer.seq >= seq)


def digest(server: NodeServer, shard: ShardKey = SHARD) -> tuple[int, str]:
    inspection = inspect(server.core.replicas[shard], True)
    return inspection.applied_seq, inspection.digest


async def test_catching_up_copies_committed_entries_only(start_node, connect, stores) -> None:
    source, target = [await start_node(store, node=name) for store, name in zip(stores, "ab", strict=True)]
    to_source, to_target = await connect(source), await connect(target)
    await to_source.fence()
    await to_source.append(1, *(sends_entry(seq) for seq in range(1, 10)))
    await to_source.send(append(10, commit=8), Ping(1))
    await to_source.take(Pong)
    await to_target.fence()
    await learn(to_target, source, 8)
    assert digest(target) == digest(source)
    assert target.core.replicas[SHARD].log.last.seq == 8
    await until(lambda: target.metrics.pulls == {"entries": 1, "complete": 1})
    assert await to_target.append(9, sends_entry(9), commit=9) == 9


async def test_a_long_log_is_copied_in_small_parts(start_node, connect, monkeypatch) -> None:
    monkeypatch.setattr(catch_up_download, "LOG_REQUEST_BYTES", 4 * MIB)
    source, target = await start_node(MemoryStore("a")), await start_node(MemoryStore("b"), node="b")
    to_source, to_target = await connect(source), await connect(target)
    await to_source.fence()
    for first in range(1, 101, 10):
        await to_source.append(first, *(sends_entry(seq, body="x" * 60_000) for seq in range(first, first + 10)))
    await to_source.send(append(101, commit=100), Ping(1))
    await to_source.take(Pong)
    await to_target.fence()
    await learn(to_target, source, 100)
    assert digest(target) == digest(source)
    await until(lambda: target.metrics.pulls == {"entries": 2, "complete": 1})  # two requests of up to 4 MiB


@pytest.mark.parametrize("limit", [None, MIB])
async def test_only_an_operators_limit_slows_a_replica_that_continues_its_log(start_node, connect, monkeypatch, limit):
    taken = []
    monkeypatch.setattr(RateLimit, "wait_s", lambda _, size_bytes, __: taken.append(size_bytes) or 0)
    source = await start_node(MemoryStore("a"))
    target = await start_node(MemoryStore("b"), node="b", copy_bytes_per_second=limit)
    to_source, to_target = await connect(source), await connect(target)
    await to_source.fence()
    await to_target.fence()
    await to_source.append(1, sends_entry(1), sends_entry(2), commit=2)
    await learn(to_target, source, 2)
    await until(lambda: not target.core.copies.requests)
    assert taken, "a new replica is always limited"
    taken.clear()
    await to_source.append(3, sends_entry(3), commit=3)
    await learn(to_target, source, 3)
    assert bool(taken) == bool(limit)


async def test_catching_up_by_a_snapshot_and_then_the_log(start_node, connect, stores, caplog, monkeypatch) -> None:
    monkeypatch.setattr("shadow_nodes.transfer.catch_up_download.PROGRESS_SECONDS", 0)
    caplog.set_level("INFO")
    settings = {"log_retained_bytes": MIB}
    source, target = [await start_node(store, node=name, **settings) for store, name in zip(stores, "ab", strict=True)]
    to_source = await connect(source)
    await to_source.fence()
    for seq in range(1, 5):
        await to_source.append(seq, sends_entry(seq, operations=110, messages=10, body="x" * 500), commit=seq - 1)
    await to_source.append(5, sends_entry(5), commit=4)
    await to_source.send(append(6, commit=5), Ping(1))
    await to_source.take(Pong)
    assert source.core.replicas[SHARD].log.start.seq > 0, "this test needs a trimmed log"
    to_target = await connect(target)
    await to_target.fence()
    await learn(to_target, source, 5)
    assert digest(target) == digest(source)
    assert target.metrics.pulls["snapshot"] == 1
    assert target.metrics.installs == 1
    assert caplog.text.count("copying a snapshot from") == caplog.text.count("copied the snapshot from") == 1
    assert "still copying: " in caplog.text
    assert target.core.replicas[SHARD].promised == TOKEN
    assert await to_target.append(6, sends_entry(6), commit=6) == 6


async def test_the_event_loop_does_not_write_while_a_thread_opens_a_snapshot(start_node, connect, session) -> None:
    """A LogStore folds then, and writes wait for that."""

    class SlowStore(MemoryStore):
        opening, go_on = threading.Event(), threading.Event()

        def snapshot(self, shard: ShardKey, chunk_bytes: int) -> tuple[ReplicaRecord, Iterator[list[Row]]]:
            self.opening.set()
            assert self.go_on.wait(60)
            return super().snapshot(shard, chunk_bytes)

        def write(self, writes: list[ShardWrite], identity: StoreIdentity | None = None) -> None:
            if self.opening.is_set():
                writers.add(threading.current_thread())
            super().write(writes, identity)

    writers: set[threading.Thread] = set()
    store = SlowStore("a")
    server = await start_node(store)
    manager = await connect(server)
    await manager.fence()
    async with asyncio.TaskGroup() as group:
        copied = group.create_task(session.get(f"http://127.0.0.1:{server.port}/replica/{SHARD}/snapshot"))
        await until(store.opening.is_set)
        assert await manager.append(1, sends_entry(1)) == 1
        store.go_on.set()
    assert threading.main_thread() not in writers
    assert copied.result().status == 200
    await copied.result().read()
    assert server.driver.snapshots_copying == 0


async def test_a_new_owner_can_fence_during_a_copy(start_node, connect) -> None:
    source, target = await start_node(MemoryStore("a")), await start_node(MemoryStore("b"), node="b")
    to_source, to_target = await connect(source), await connect(target)
    await to_source.fence()
    await to_source.append(1, sends_entry(1), sends_entry(2))
    await to_source.send(append(3, commit=2), Ping(1))
    await to_source.take(Pong)
    await to_target.fence()
    newer = Token(2, 5)
    await to_target.send(Learn(SHARD, TOKEN, f"127.0.0.1:{source.port}"))
    await to_target.fence(token=newer)
    await until(lambda: target.metrics.pulls["complete"] == 1)
    assert target.core.replicas[SHARD].promised == newer
    assert digest(target) == digest(source)


async def test_an_entry_that_is_being_replaced_is_not_copied(start_node, connect, session) -> None:
    """The entry is committed, but this node is still writing it over a former owner's entry, which its store still
    has.
    """
    store = DecidedStore()
    server = await start_node(store)
    server.driver.write_scheduler.observe(100.0)
    manager = await connect(server)
    await manager.fence()
    await manager.append(1, sends_entry(1), sends_entry(2, body="a dead owner's"))
    newer = Token(2, 5)
    await manager.fence(token=newer)
    store.entered.clear()
    store.gate.clear()
    await manager.send(append(2, sends_entry(2, body="the right one", epoch=2), token=newer))
    assert await asyncio.to_thread(store.entered.wait, 20)
    await manager.send(append(3, commit=2, token=newer, epoch=2), Ping(1))
    await manager.take(Pong)
    assert server.core.replicas[SHARD].committed == Position(2, 2, 0)
    url = f"http://127.0.0.1:{server.port}/replica/{SHARD}/log"
    async with session.get(url, params={"after": 1}) as response:
        assert response.status == 204
    store.gate.set()
    await manager.take(Appended, lambda answer: answer.token == newer)
    async with session.get(url, params={"after": 1}) as response:
        assert b"the right one" in await response.read()


async def test_nodes_send_each_other_the_secret(start_node, connect, tmp_path, session) -> None:
    (tmp_path / "secret").write_text(SECRET)
    session.headers["Authorization"] = f"Bearer {SECRET}"
    options = {"secret_file": tmp_path / "secret"}
    source, target = await start_node(MemoryStore("a"), **options), await start_node(MemoryStore("b"), "b", **options)
    to_source, to_target = await connect(source), await connect(target)
    await to_source.fence()
    await to_source.append(1, sends_entry(1))
    await to_source.send(append(2, commit=1), Ping(1))
    await to_source.take(Pong)
    # the nodes use the secret that the file has now
    (tmp_path / "secret").write_text(SECRET[::-1])
    source.files.reload()
    target.files.reload()
    await to_target.fence()
    await learn(to_target, source, 1)
    assert digest(target) == digest(source)


# --- from a broken node ---------------------------------------------------------------------------------------------


@pytest.fixture
async def broken_source(request: pytest.FixtureRequest) -> AsyncIterator[str]:
    """The address of a node with a trimmed log. Its snapshot consists of the parameter's bytes."""
    data: bytes = request.param

    async def log(_: web.Request) -> web.Response:
        return web.Response(status=410)

    async def snapshot(_: web.Request) -> web.Response:
        return web.Response(body=data)

    app = web.Application()
    app.router.add_get(f"/replica/{SHARD}/log", log)
    app.router.add_get(f"/replica/{SHARD}/snapshot", snapshot)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield f"127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


HEAD = pack(SnapshotHead(SHARD, Position(1, 9, 0)))
ROWS = pack(SnapshotRows([(5, 1, b"row")]))


@pytest.mark.parametrize(
    "broken_source",
    [
        b"",
        HEAD,
        HEAD + ROWS,
        HEAD + ROWS + pack(SnapshotEnd(2)),
        HEAD + ROWS[:-1] + b"?" + pack(SnapshotEnd(1)),
        HEAD + HEAD + pack(SnapshotEnd(0)),
        ROWS + pack(SnapshotEnd(1)),
        pack(SnapshotHead("0000000000000009/0", Position(1, 9, 0))) + pack(SnapshotEnd(0)),
        pack(SnapshotHead(SHARD, Position(1, 9, 0), rows_version=99)) + ROWS + pack(SnapshotEnd(1)),
    ],
    indirect=True,
)
async def test_a_broken_snapshot_is_never_installed(start_node, connect, broken_source: str) -> None:
    store = DecidedStore()
    server = await start_node(store)
    manager = await connect(server)
    await manager.fence()
    await manager.send(Learn(SHARD, TOKEN, broken_source))
    await until(lambda: server.metrics.pulls["failed"] == 1)
    assert not any(write.install for writes in store.batches for write in writes)
    assert not store._staged, "its staged rows are deleted"
    assert server.driver.snapshots_copying == 0
    assert await manager.append(1, sends_entry(1)) == 1
    await manager.send(Learn(SHARD, TOKEN, broken_source))
    await until(lambda: server.metrics.pulls["failed"] == 2)


@pytest.mark.parametrize("broken_source", [HEAD + ROWS + pack(SnapshotEnd(1))], indirect=True)
async def test_a_snapshot_is_not_installed_if_it_does_not_fit_into_memory(
    start_node, connect, broken_source: str, caplog: pytest.LogCaptureFixture
) -> None:
    store = DecidedStore()
    server = await start_node(store)
    server.memory.measure = lambda contents_bytes: MemoryBudget(spare_bytes=100)
    server.core.room.memory = MemoryBudget(spare_bytes=100)
    manager = await connect(server)
    await manager.fence()
    await manager.send(Learn(SHARD, TOKEN, broken_source))
    await until(lambda: server.metrics.pulls["failed"] == 1)
    assert "too little memory for the copy" in caplog.text
    assert not any(write.install for writes in store.batches for write in writes)
    assert not store._staged


LARGE_ROWS = b"".join(pack(SnapshotRows([(6, key, bytes(MIB // 2))])) for key in range(4))


@pytest.mark.parametrize(
    ("broken_source", "reason"),
    [
        (HEAD + LARGE_ROWS + pack(SnapshotEnd(4)), "the disk had space for only"),
        (pack(SnapshotHead(SHARD, Position(1, 9, 0), bytes_min=2 * MIB)), "the queue needs 2 MiB or more"),
    ],
    indirect=["broken_source"],
    ids=["of unknown size", "announced"],
)
async def test_a_snapshot_that_does_not_fit_on_the_disk_is_given_up_and_rests(  # noqa: PLR0917
    start_node, connect, broken_source: str, reason: str, caplog: pytest.LogCaptureFixture, monkeypatch
) -> None:
    store = DecidedStore()
    server = await start_node(store)
    server._disk_space = lambda: DiskSpace(MIB // 2, 100 * MIB)
    manager = await connect(server)
    await manager.fence()
    attempts: list[int] = []
    claim = CopyRoom.claim
    monkeypatch.setattr(CopyRoom, "claim", lambda *arguments: attempts.append(1) or claim(*arguments))
    monkeypatch.setattr(catch_up_download, "time", SimpleNamespace(monotonic=lambda: now_s))
    for pulls, now_s in enumerate([0, REST_SECONDS_MIN - 1, REST_SECONDS_MIN], 1):  # noqa: B007
        await manager.send(Learn(SHARD, TOKEN, broken_source))
        await until(lambda pulls=pulls: server.metrics.pulls.total() == pulls)
        assert not store._staged
    assert (server.metrics.pulls, len(attempts), caplog.text.count(reason)) == ({"no_room": 3}, 2, 1)
    assert await manager.append(1, sends_entry(1)) == 1


async def test_a_source_says_how_large_its_snapshot_is_and_makes_a_newer_one(
    start_node, connect, session, tmp_path: Path
) -> None:
    """Messages may have been deleted since the checkpoint. Then the next snapshot may fit where this one did not."""

    async def head() -> SnapshotHead:
        async with session.get(f"http://127.0.0.1:{server.port}/replica/{SHARD}/snapshot") as response:
            found = unpack_snapshot(await part_of(await response.read()))
        assert isinstance(found, SnapshotHead)
        return found

    server = await start_node(LogStore(tmp_path))
    manager = await connect(server)
    await manager.fence()
    await manager.append(1, sends_entry(1, messages=10, body="x" * 1_000), commit=1)
    assert (await head()).bytes_min == 0
    await until(lambda: server.core.store.read_records()[0].checkpoint.seq == 1)
    assert 10_000 < (await head()).bytes_min < 11_000


async def test_a_source_that_goes_dark_within_a_snapshot_is_replaced_at_once(start_node, connect, monkeypatch) -> None:
    monkeypatch.setattr(replica_catch_up, "SOURCE_SILENT_MS", 0)
    monkeypatch.setattr(catch_up_download, "STALL_SECONDS_MAX", 3600)

    async def go_dark(reader, writer):
        for answer in (b"410 Gone\r\nContent-Length: 0\r\n\r\n", b"200 OK\r\n\r\n" + HEAD + ROWS):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 " + answer)
        await reader.read()
        writer.close()

    store = MemoryStore("b")
    source, target = await start_node(MemoryStore("a")), await start_node(store, node="b")
    to_source, to_target = await connect(source), await connect(target)
    await to_source.fence()
    await to_source.append(1, sends_entry(1), commit=1)
    await to_target.fence()
    async with await asyncio.start_server(go_dark, "127.0.0.1") as server:
        dark = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        await to_target.send(Learn(SHARD, TOKEN, dark))
        await until(lambda: store._staged)
        await to_target.send(Learn(SHARD, TOKEN, f"127.0.0.1:{source.port}", unreachable=(dark,)))
        await to_target.take(Appended, lambda answer: answer.seq == 1)
    assert digest(target) == digest(source)
    assert not store._staged
    assert target.driver.snapshots_copying == 0


async def test_other_shards_copies_from_a_dark_source_give_up_their_slots(start_node, connect, monkeypatch) -> None:
    monkeypatch.setattr(replica_catch_up, "SOURCE_SILENT_MS", 0)
    monkeypatch.setattr(catch_up_download, "STALL_SECONDS_MAX", 3600)
    source, target = await start_node(MemoryStore("a")), await start_node(MemoryStore("b"), node="b")
    to_source, to_target = await connect(source), await connect(target)
    await to_source.fence()
    await to_source.append(1, sends_entry(1), commit=1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        dark = f"127.0.0.1:{silent.getsockname()[1]}"
        for number in range(2 * catch_up_download.PULLS_MAX):
            await to_target.fence(other := shard_key(100 + number, 0))
            await to_target.send(Learn(other, TOKEN, dark))
        await to_target.fence()
        await to_target.send(Learn(SHARD, TOKEN, f"127.0.0.1:{source.port}", unreachable=(dark,)))
        await to_target.take(Appended, lambda answer: answer.shard == SHARD)
    assert digest(target) == digest(source)


async def test_an_unreachable_source_fails_the_pull(start_node, connect) -> None:
    server = await start_node(MemoryStore("a"))
    manager = await connect(server)
    await manager.fence()
    await manager.send(Learn(SHARD, TOKEN, "127.0.0.1:1"))
    await until(lambda: server.metrics.pulls["failed"] == 1)


async def test_status_codes_for_copies(start_node, connect, session) -> None:
    server = await start_node(MemoryStore("a"))
    await (await connect(server)).fence()
    base = f"http://127.0.0.1:{server.port}/replica"
    for path, status in (
        (f"{SHARD}/log?after=0", 204),
        (f"{SHARD}/log", 400),
        (f"{SHARD}/log?after=-1", 400),
        (f"{SHARD}/log?after={10**18}", 400),
        (f"{SHARD}/log?after={'9' * 5_000}", 400),
        (f"{SHARD}/operations?after={'9' * 5_000}", 400),
        (f"{SHARD}/operations?since_ms={'9' * 5_000}", 400),
        (f"{SHARD}/operations?after={10**18}", 400),
        (f"{SHARD}/operations?after={10**18 - 1}", 200),
        (f"{SHARD}/operations", 200),
        ("0000000000000001/0/log?after=0", 404),
        ("0000000000000001/0/snapshot", 404),
    ):
        async with session.get(f"{base}/{path}") as response:
            assert response.status == status, path
