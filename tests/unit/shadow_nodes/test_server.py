"""The node's server and driver: when answers are sent, what is written together, and what happens if the store
fails."""

from __future__ import annotations

import asyncio
import threading

import aiohttp
import pytest

from shadow_nodes import group_commit_driver
from shadow_nodes.capacity.disk_and_cpu_meter import DiskSpace
from shadow_nodes.capacity.full_disks_refuse_sends import low_bytes
from shadow_nodes.group_commit_driver import INLINE_AGAIN_SECONDS, INLINE_WRITE_SECONDS_MAX, WriteScheduler
from shadowq.protocol.commands import shard_key
from shadowq.protocol.errors import NoRoomError
from shadowq.protocol.limits import MIB, SILENCE_BOUND_MS
from shadowq.protocol.node_messages import (
    Appended,
    Applied,
    Erase,
    Fence,
    Fenced,
    Hello,
    LinkState,
    Load,
    NoRoom,
    Pace,
    Ping,
    Pong,
    Pulse,
    Sighting,
    Sightings,
    Stale,
    TakeIncarnation,
    Token,
    encode_frame,
)
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.unit.shadow_nodes.node_harness import (
    LIFE,
    SECRET,
    SHARD,
    TOKEN,
    DecidedStore,
    Manager,
    append,
    sends_entry,
    until,
)


async def entered(store: DecidedStore) -> None:
    """Waits until a write has begun."""
    assert await asyncio.to_thread(store.entered.wait, 20)
    store.entered.clear()


async def test_welcome_fence_append_and_results(start_node, connect) -> None:
    server = await start_node(DecidedStore("inc"))
    manager = await connect(server)
    welcome = await manager.welcome()
    assert (welcome.node, welcome.region, welcome.incarnation) == ("n1", "r1", "inc")
    assert (await manager.take(Sightings)).sightings == [Sighting("m1", LIFE, LinkState.UP)]
    fenced = await manager.fence()
    assert (fenced.token, fenced.last.seq) == (TOKEN, 0)
    assert await manager.append(1, sends_entry(1), sends_entry(2)) == 2
    await manager.send(append(3, commit=2, results=True))
    applied = await manager.take(Applied)
    assert (applied.seq, applied.summary.ready) == (2, 2)
    await manager.send(append(3, sends_entry(3), token=Token(1, 12)))
    assert (await manager.take(Stale)).promised == TOKEN


async def test_the_event_loop_does_not_erase_shards(start_node, connect) -> None:
    """A LogStore folds before and after."""
    store = DecidedStore()
    manager = await connect(await start_node(store))
    await manager.fence()
    store.threads.clear()
    await manager.send(Erase(SHARD))
    await until(lambda: store.threads)
    assert store.threads == {"writer_0"}


async def test_nothing_is_acknowledged_before_it_is_written(start_node, connect) -> None:
    store = DecidedStore()
    server = await start_node(store)
    server.driver.write_scheduler.inline = False
    server.driver.write_scheduler.smoothed_seconds = 1.0
    manager = await connect(server)
    store.gate.clear()
    await manager.send(Fence(SHARD, TOKEN))
    await entered(store)
    await manager.send(Ping(1))
    await manager.take(Pong)
    assert not manager.has(Fenced)
    store.gate.set()
    await manager.take(Fenced)


async def test_input_during_a_write_is_written_in_one_batch(start_node, connect) -> None:
    store = DecidedStore()
    server = await start_node(store)
    server.driver.write_scheduler.inline = False
    server.driver.write_scheduler.smoothed_seconds = 1.0
    manager, other = await connect(server), await connect(server, name="m2", process_id=6)
    await manager.fence()
    await other.fence(shard_key(8, 0))
    store.entered.clear()
    store.gate.clear()
    await manager.send(append(1, sends_entry(1)))
    await entered(store)
    before = len(store.batches)
    for seq in (2, 3):
        await manager.send(append(seq, sends_entry(seq)), Ping(seq))
        await manager.take(Pong)
    await other.send(append(1, sends_entry(1), shard=shard_key(8, 0)), Ping(1))
    await other.take(Pong)
    store.gate.set()
    await manager.take(Appended, lambda answer: answer.seq == 3)
    await other.take(Appended)
    batch = store.batches[before]
    assert len(store.batches) == before + 1
    assert [len(write.entries) for write in batch] == [2, 1]
    assert store.threads == {"writer_0"}


async def test_entries_of_a_busy_distant_manager_join_the_next_write_for_this_region(start_node, connect) -> None:
    store = DecidedStore()
    server = await start_node(store)
    near, far = await connect(server), await connect(server, name="m2", process_id=6, region="r2")
    await near.fence()
    await far.fence(shard_key(8, 0))
    server.driver._tick_timer.cancel()  # A tick would write, too.
    before = len(store.batches)
    await far.send(Pace(60_000), append(1, sends_entry(1), shard=shard_key(8, 0)), Ping(1))
    await far.take(Pong)
    assert (len(store.batches), far.has(Appended)) == (before, False)
    await near.send(Pace(60_000), append(1, sends_entry(1)))
    await far.take(Appended)
    assert [len(batch) for batch in store.batches[before:]] == [2]


async def test_entries_of_a_busy_distant_manager_wait_no_longer_than_its_pace(start_node, connect) -> None:
    server = await start_node(DecidedStore())
    far = await connect(server, region="r2")
    await far.fence()
    server.driver._tick_timer.cancel()
    for seq in (1, 2):
        await far.send(Pace(5), append(seq, sends_entry(seq)))
        assert (await far.take(Appended)).seq == seq
    await far.send(Pace(60_000), Pulse(60_000), append(3, sends_entry(3)))
    assert (await far.take(Appended)).seq == 3, "a pulse ends the pace"


async def test_one_frame_carries_the_answers_of_many_shards(start_node, connect) -> None:
    server = await start_node(DecidedStore())
    manager = await connect(server)
    shards = [shard_key(number, 0) for number in range(20)]
    await manager.send(*(Fence(shard, TOKEN) for shard in shards))
    await manager.take(Fenced)
    frame = [message for message in manager.frames[-1] if isinstance(message, Fenced)]
    assert [message.shard for message in frame] == shards


def test_writes_move_to_the_thread_on_a_slow_disk_and_back_on_a_fast_one() -> None:
    rate_limit = WriteScheduler()
    for _ in range(100):
        rate_limit.observe(INLINE_WRITE_SECONDS_MAX * 0.9)
    assert rate_limit.inline
    rate_limit.observe(INLINE_WRITE_SECONDS_MAX * 20)
    assert not rate_limit.inline
    while not rate_limit.inline:
        rate_limit.observe(INLINE_AGAIN_SECONDS * 0.5)
    assert rate_limit.smoothed_seconds < INLINE_AGAIN_SECONDS


async def test_fast_writes_run_on_the_event_loop(start_node, connect) -> None:
    store = DecidedStore()
    server = await start_node(store)
    manager = await connect(server)
    await manager.fence()
    assert store.threads == {"MainThread"}
    server.driver.write_scheduler.observe(1.0)
    store.threads.clear()
    await manager.append(1, sends_entry(1))
    assert store.threads == {"writer_0"}


async def test_a_large_batch_runs_in_the_thread_and_is_not_measured(start_node, connect) -> None:
    store = DecidedStore()
    server = await start_node(store)
    manager = await connect(server)
    await manager.fence()
    smoothed = server.driver.write_scheduler.smoothed_seconds
    store.threads.clear()
    await manager.append(1, sends_entry(1, body="x" * 300_000))
    assert store.threads == {"writer_0"}
    assert server.driver.write_scheduler.smoothed_seconds == smoothed


async def test_a_small_disk_is_nearly_full_before_fast_writes_fill_it(start_node, connect, monkeypatch) -> None:
    total, body = 128 * MIB, "x" * (MIB // 4)
    free = low_bytes(total) + 1
    monkeypatch.setattr("shadow_nodes.server.LOAD_INTERVAL_SECONDS", 3600.0)
    monkeypatch.setattr("shadow_nodes.server.space_of_directory", lambda _: DiskSpace(free, total))
    server = await start_node(DecidedStore())
    manager = await connect(server)
    await manager.fence()
    assert server.core.room.load.disk_has_room
    index = 0
    while free > low_bytes(total) // 2:
        index += 1
        free -= len(body)
        await manager.append(index, sends_entry(index, body=body))
    assert not server.core.room.load.disk_has_room


@pytest.mark.parametrize("inline", [True, False])
async def test_a_failed_write_ends_the_node_without_an_answer(start_node, connect, fatal, inline: bool) -> None:
    store = DecidedStore()
    server = await start_node(store)
    if not inline:
        server.driver.write_scheduler.observe(100.0)
    manager = await connect(server)
    await manager.fence()
    store.error = OSError("the disk is gone")
    await manager.send(append(1, sends_entry(1)))
    await manager.send(Ping(1))
    await until(lambda: bool(fatal))
    store.error = None
    await manager.send(append(1, sends_entry(1)))
    assert fatal == [fatal[0]]
    assert str(fatal.pop()) == "the disk is gone"
    await server.stop()
    message = await manager.socket.receive(timeout=20)
    while message.type is aiohttp.WSMsgType.BINARY:
        assert b"hello" not in message.data
        manager.frames.append(message.data)
        message = await manager.socket.receive(timeout=20)
    assert not any(isinstance(item, Appended) for item in manager.seen)
    assert len(store.batches) == 2


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (encode_frame([Hello(1, "c", "m1", 1, "r", 5)]), "upgrade through 0.6.0"),
        (encode_frame([Hello(OLDEST_DATA, "other", "m1", 1, "r", NEWEST)]), "cluster"),
        (encode_frame([Ping(1)]), "Hello"),
        (encode_frame([]), "Hello"),
        (b"\xc1 nonsense", "not a frame"),
    ],
)
async def test_a_refused_link_gets_the_reason(start_node, session, frame: bytes, reason: str) -> None:
    server = await start_node(DecidedStore())
    async with session.ws_connect(f"ws://127.0.0.1:{server.port}/link") as socket:
        await socket.send_bytes(frame)
        message = await socket.receive(timeout=20)
        assert message.type is aiohttp.WSMsgType.CLOSE
        assert reason in message.extra


async def test_an_invalid_frame_closes_the_link_and_others_are_informed(start_node, connect) -> None:
    server = await start_node(DecidedStore())
    watcher = await connect(server, name="watcher", process_id=1)
    manager = await connect(server)
    await manager.welcome()
    await manager.socket.send_bytes(b"\xc1")
    gone = Sighting("m1", LIFE, LinkState.CLOSED)
    await watcher.take(Sightings, lambda message: gone in message.sightings)


async def test_a_silent_manager_is_reported(start_node, connect, monkeypatch) -> None:
    server = await start_node(DecidedStore())
    watcher = await connect(server, name="watcher", process_id=1)
    started = asyncio.get_running_loop().time()
    await (await connect(server)).welcome()
    silent = Sighting("m1", LIFE, LinkState.SILENT)
    pinging = asyncio.create_task(ping_forever(watcher))
    await watcher.take(Sightings, lambda message: silent in message.sightings)
    pinging.cancel()
    assert asyncio.get_running_loop().time() - started > SILENCE_BOUND_MS / 1000


async def ping_forever(manager: Manager) -> None:
    while True:
        await manager.send(Ping(0))
        await asyncio.sleep(0.1)


async def test_the_link_of_a_manager_that_stops_reading_is_dropped(start_node, connect) -> None:
    server = await start_node(DecidedStore())
    manager = await connect(server)
    await manager.welcome()
    (writer,) = server.driver._links.values()
    writer._waiting_bytes_max = 1 << 20
    manager.socket._writer.transport.pause_reading()
    message = Stale(SHARD, TOKEN, TOKEN)
    for _ in range(64):
        writer.send([message] * 10_000)
        if writer.broken:
            break
    assert "wait for the peer" in writer.broken
    await until(lambda: not server.driver.links)
    manager.socket._writer.transport.abort()


async def test_a_node_with_a_secret_requires_it_on_all_but_the_open_paths(start_node, session, tmp_path) -> None:
    (tmp_path / "secret").write_text(SECRET + "\n")
    server = await start_node(DecidedStore(), secret_file=tmp_path / "secret")
    base = f"http://127.0.0.1:{server.port}"
    closed = ["/link", "/inspect", f"/replica/{SHARD}/log?after=0", f"/replica/{SHARD}/snapshot", "/nowhere"]
    for path in closed:
        for given in ({}, {"Authorization": f"Bearer {SECRET}x"}, {"Authorization": "Bearer \xe9"}):
            async with session.get(base + path, headers=given) as response:
                assert response.status == 401, path
    for path in ("/healthz", "/readyz", "/metrics"):
        async with session.get(base + path) as response:
            assert response.status == 200
    async with session.get(f"{base}/inspect", headers={"Authorization": f"Bearer {SECRET}"}) as response:
        assert response.status == 200


async def test_a_changed_secret_counts_for_new_requests_and_breaks_no_link(
    start_node, connect, session, tmp_path
) -> None:
    (tmp_path / "secret").write_text(SECRET)
    session.headers["Authorization"] = f"Bearer {SECRET}"
    server = await start_node(DecidedStore(), secret_file=tmp_path / "secret")
    manager = await connect(server)
    new = SECRET[::-1]

    async def statuses() -> list[int]:
        answers = []
        for secret in (SECRET, new):
            headers = {"Authorization": f"Bearer {secret}"}
            async with session.get(f"http://127.0.0.1:{server.port}/inspect", headers=headers) as response:
                answers.append(response.status)
        return answers

    assert await statuses() == [200, 401]
    (tmp_path / "secret").write_text(f"{new}\n{SECRET}\n")
    server.files.reload()
    assert await statuses() == [200, 200]
    (tmp_path / "secret").write_text("\n")
    server.files.reload()
    assert await statuses() == [200, 200]
    (tmp_path / "secret").write_text(new)
    server.files.reload()
    assert await statuses() == [401, 200]
    await manager.send(Ping(1))
    await manager.take(Pong)


async def test_health_inspection_and_metrics_pages(start_node, connect, session) -> None:
    server = await start_node(DecidedStore("inc"), replaced="page 7 is damaged")
    manager = await connect(server)
    await manager.fence()
    await manager.append(1, sends_entry(1))
    await manager.append(2, sends_entry(2), commit=1)
    base = f"http://127.0.0.1:{server.port}"
    async with session.get(f"{base}/healthz") as response:
        health = await response.json()
    assert (health["store_replaced"], health["incarnation"], health["shards"]) == ("page 7 is damaged", "inc", 1)
    async with session.get(f"{base}/inspect?digest=1") as response:
        (shard,) = (await response.json())["shards"]
    assert (shard["shard"], shard["last"], shard["applied_seq"]) == (SHARD, {"epoch": 1, "seq": 2, "attempt": 0}, 1)
    assert shard["digest"]
    async with session.get(f"{base}/metrics") as response:
        text = await response.text()
    for line in (
        "shadowq_node_entries_written_total 2.0",
        "shadowq_node_fences_total 1.0",
        'shadowq_node_messages_sent_total{kind="Appended"} 2.0',
        "shadowq_node_store_replaced 1.0",
        "shadowq_node_links 1.0",
    ):
        assert line in text


async def test_a_full_disk_delays_answers_and_refuses_further_writes(start_node, connect) -> None:
    store = DecidedStore()
    server = await start_node(store)
    manager = await connect(server)
    await manager.fence()
    assert await manager.append(1, sends_entry(1)) == 1
    store.error = NoRoomError("the disk is full")
    await manager.send(append(2, sends_entry(2), commit=1))
    await until(lambda: server.core.out_of_room)
    await manager.send(append(3, sends_entry(3), commit=1), Fence(SHARD, Token(2, 12)), Ping(1))
    assert [(await manager.take(NoRoom)).token for _ in range(2)] == [TOKEN, Token(2, 12)]
    await manager.take(Pong)
    assert not manager.has(Appended)
    assert server.core.replicas[SHARD].promised == TOKEN
    store.error = None
    assert (await manager.take(Appended)).seq == 2
    assert not server.core.out_of_room
    assert [entry.seq for entry in store.read_log(SHARD, 0, 9, 1 << 20)] == [1, 2]
    assert await manager.append(3, sends_entry(3), commit=2) == 3


class UntidyStore(DecidedStore):
    """``left``: how many steps of reclaiming remain. ``refusals``: how many of them find no room on the disk."""

    def __init__(self) -> None:
        super().__init__()
        self.left = self.refusals = 0

    @property
    def has_space_to_reclaim(self) -> bool:
        return self.left > 0

    def reclaim_space(self) -> bool:
        self.threads.add(threading.current_thread().name)
        if self.refusals:
            self.refusals -= 1
            raise NoRoomError("the disk is full")
        self.left -= 1
        return self.left % 2 == 0


@pytest.mark.slow
async def test_a_nearly_full_disk_is_reclaimed_while_nothing_is_written(start_node, connect) -> None:
    store = UntidyStore()
    server = await start_node(store)
    manager = await connect(server)
    await manager.fence()
    store.threads.clear()
    store.left, store.refusals = 5, 2
    server.core.room.measured(Load(has_room=True))
    for sent_at in range(3):
        await manager.send(Ping(sent_at))
        await manager.take(Pong)
    assert store.left == 5, "the disk has room, so nothing is written to free more"
    server._meter.measure = lambda shards, reusable_bytes: Load(has_room=False)
    await until(lambda: not store.left)
    assert "writer_0" in store.threads
    assert not server.core.out_of_room
    assert await manager.append(1, sends_entry(1)) == 1


@pytest.mark.parametrize("by_itself", [False, True])
async def test_a_backlog_is_reclaimed_while_the_node_is_in_use(
    start_node, connect, by_itself: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only one step is due by the clock, and the node never counts as idle."""

    class Store(UntidyStore):
        reclaims_by_itself = by_itself

        def reclaim_space(self) -> bool:
            self.left -= 1
            return True

    monkeypatch.setattr(group_commit_driver, "IDLE_SECONDS", 1e6)
    monkeypatch.setattr(group_commit_driver, "RECLAIM_INTERVAL_SECONDS", 1e6)
    monkeypatch.setattr(group_commit_driver, "RECLAIM_SHARE", 1)
    store = Store()
    server = await start_node(store)
    manager = await connect(server)
    await manager.fence()
    store.left = 1_000_000
    server.driver.wake()
    await until(lambda: store.left < 1_000_000)
    for seq in range(1, 21):
        assert await manager.append(seq, sends_entry(seq)) == seq
    steps = 1_000_000 - store.left
    assert steps == 1 if by_itself else steps >= 20


async def test_a_full_disk_during_a_write_in_the_thread(start_node, connect) -> None:
    store = DecidedStore()
    server = await start_node(store)
    server.driver.write_scheduler.inline = False
    server.driver.write_scheduler.smoothed_seconds = 1.0
    manager = await connect(server)
    await manager.fence()
    store.error = NoRoomError("the disk is full")
    await manager.send(append(1, sends_entry(1)))
    await until(lambda: server.core.out_of_room)
    store.error = None
    assert (await manager.take(Appended)).seq == 1
    assert store.threads == {"writer_0"}


async def test_a_node_whose_disk_was_set_back_says_so_once(start_node, connect, caplog) -> None:
    server = await start_node(DecidedStore("inc"))
    for name in ("m1", "m2"):
        manager = await connect(server, name=name)
        await manager.welcome()
        await manager.send(TakeIncarnation("inc", f"inc+{name}", 1_700_000_000_000, 8), Fence(SHARD, TOKEN))
        assert (await manager.take(Fenced)).incarnation == "inc+m1"
    (line,) = [record.getMessage() for record in caplog.records if "rolled back" in record.getMessage()]
    assert "to about 2023-11-14T22:13:20Z" in line
    assert "No action is needed" in line
