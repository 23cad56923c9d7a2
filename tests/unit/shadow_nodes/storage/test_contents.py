"""Contents of messages that are only in the log: how long they stay, crashes, readers, damage, and full disks."""

from __future__ import annotations

import errno
import os
import random
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import groupby
from pathlib import Path

import pytest

from shadow_nodes.core.integrity.checked_store import CheckedStore
from shadow_nodes.core.store_interface import (
    DAMAGED,
    UNREAD,
    Checkpoint,
    LogEntry,
    Row,
    RowChanges,
    RowsInLog,
    ShardWrite,
)
from shadow_nodes.storage import log_store
from shadow_nodes.storage.data_directory import CONDEMNED, DATABASE, SEGMENTS
from shadow_nodes.storage.database import sqlite_files, tables
from shadow_nodes.storage.database.sqlite import SqliteDatabase
from shadow_nodes.storage.database.tables import row_value
from shadow_nodes.storage.log import segments
from shadow_nodes.storage.log.log_part import LogPart, as_parts
from shadow_nodes.storage.log.segments import BLOCK_BYTES, SegmentLog
from shadow_nodes.storage.log_store import LogStore
from shadowq.protocol.errors import CorruptError, UnreadableError
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Position
from tests.counting import lines_run
from tests.unit.shadow_nodes.storage.stored import SHARDS, assert_references_are_right

A, B = SHARDS[:2]
CONTENT = 6
"""The kind of the rows. Their keys are numbers of messages."""
PER_ENTRY = 10
SEGMENT_BYTES = 25 * BLOCK_BYTES


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(log_store, "DEAD_BYTES_MAX", 0)


def content(key: int) -> bytes:
    """SQLite would give a row of this size a page of its own."""
    return b"%d:" % key + random.Random(key).randbytes(1_050)


def rows(keys: range | set[int]) -> list[Row]:
    return [(CONTENT, key, content(key)) for key in sorted(keys)]


def contents_in(seq: int, keys: list[int]) -> RowsInLog:
    return RowsInLog(seq, CONTENT, keys, list(map(content, keys)))


class Queue:
    """Writes a shard as its replica would. ``alive``: the messages in it."""

    def __init__(self, store: LogStore, shard: str = A) -> None:
        self.store, self.shard = store, shard
        self.alive: set[int] = set()
        self.deleted: set[int] = set()
        self.arrived: dict[int, int] = {}
        self.seq = 0
        self.at: dict[int, set[int]] = {0: set()}
        """The messages at each checkpoint."""

    def send(self) -> None:
        self.seq += 1
        keys = range(self.seq * PER_ENTRY, (self.seq + 1) * PER_ENTRY)
        data = b"entry" + b"between".join(content(key) for key in keys)
        self.alive.update(keys)
        self.arrived.update(dict.fromkeys(keys, self.seq))
        self.store.write([ShardWrite(self.shard, entries=[LogEntry(1, self.seq, data, 0)], commit_seq=self.seq)])

    def delete(self, keys: set[int]) -> None:
        self.alive -= keys
        self.deleted |= keys

    def checkpoint(self) -> None:
        """With a trim: the log itself needs none of the entries any more."""
        position = Position(1, self.seq, 0)
        new = [key for key in self.arrived if key in self.alive]
        in_log = [contents_in(seq, list(keys)) for seq, keys in groupby(new, self.arrived.__getitem__)]
        changes = RowChanges([], [(CONTENT, key) for key in self.deleted], [], in_log)
        self.arrived, self.deleted = {}, set()
        self.at[self.seq] = set(self.alive)
        self.store.write([ShardWrite(self.shard, checkpoint=Checkpoint(position, changes), trim=position)])

    def purge(self) -> None:
        """Deletes all messages with one row change."""
        self.alive, self.arrived, self.deleted = set(), {}, set()
        position = Position(1, self.seq, 0)
        changes = RowChanges(drop=[(CONTENT, (self.seq + 1) * PER_ENTRY)])
        self.at[self.seq] = set()
        self.store.write([ShardWrite(self.shard, checkpoint=Checkpoint(position, changes), trim=position)])

    def send_many(self, entries: int) -> None:
        for _ in range(entries):
            self.send()
            if self.seq % 5 == 0:
                self.checkpoint()
        self.checkpoint()


def segment_bytes(path_dir: Path) -> int:
    return sum(path.stat().st_size for path in path_dir.glob(SEGMENTS))


def reclaim_all(store: LogStore) -> None:
    while store.has_space_to_reclaim:
        assert store.reclaim_space()


def test_a_content_is_written_once_and_its_segment_stays_as_long_as_it(tmp_path: Path) -> None:
    queue = Queue(LogStore(tmp_path))
    queue.send_many(100)
    sent = set(queue.alive)
    for _ in range(2):
        assert list(queue.store.read_rows(A)) == rows(sent)
        assert queue.store.read_row(A, CONTENT, 500) == content(500)
        queue.store.close()
        queue.store = LogStore(tmp_path)
    assert (tmp_path / DATABASE).stat().st_size < len(sent) * len(content(1)) / 3
    full_bytes = segment_bytes(tmp_path)
    assert full_bytes > len(sent) * len(content(1))
    queue.delete(sent)
    queue.checkpoint()
    queue.store.reclaim_space()
    assert segment_bytes(tmp_path) < full_bytes / 5
    assert list(queue.store.read_rows(A)) == []
    queue.store.close()


def test_contents_that_stay_behind_move_to_the_database(tmp_path: Path) -> None:
    """One message of each entry stays. It may not keep what was written beside it."""
    queue = Queue(LogStore(tmp_path))
    for _ in range(30):
        queue.send_many(10)
        queue.delete({key for key in queue.alive if key % PER_ENTRY})
        queue.checkpoint()
    reclaim_all(queue.store)
    assert len(queue.alive) == 300
    assert segment_bytes(tmp_path) < 300 * len(content(1)) * 3
    for _ in range(2):
        assert list(queue.store.read_rows(A)) == rows(queue.alive)
        queue.store.close()
        queue.store = LogStore(tmp_path)
    queue.store.close()
    assert (tmp_path / DATABASE).stat().st_size < 300 * len(content(1)) * 1.7


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("UPDATE pieces SET piece = zeroblob(length(piece)) WHERE key = 10 AND number = 1", CorruptError),
        ("UPDATE pieces SET number = 2 WHERE key = 10 AND number = 0", CorruptError),
        ("UPDATE rows SET value = zeroblob(8) WHERE key = 10", CorruptError),
        ("DELETE FROM pieces WHERE key = 10 AND number = 1", CorruptError),
        ("DROP TABLE pieces", UnreadableError),
    ],
)
def test_a_damaged_or_missing_piece_is_noticed(tmp_path: Path, statement: str, error: type[Exception]) -> None:
    queue = Queue(LogStore(tmp_path))
    queue.send_many(20)
    queue.delete(queue.alive - {10})
    queue.checkpoint()
    reclaim_all(queue.store)
    queue.store.close()
    with closing(sqlite3.connect(tmp_path / DATABASE, isolation_level=None)) as connection:
        connection.execute(statement)
    with closing(LogStore(tmp_path)) as store, pytest.raises(error):
        CheckedStore(store).read_row(A, CONTENT, 10)


def stage_many(store: LogStore, keys: range) -> None:
    for first in keys[::20]:
        store.stage(B, 1, Position(1, 1, 0), rows(range(first, first + 20)))


def test_a_copy_takes_hardly_more_room_than_its_contents(tmp_path: Path) -> None:
    """Segments come and go while it is staged."""
    queue = Queue(LogStore(tmp_path))
    for first in range(0, 1_000, 500):
        stage_many(queue.store, range(first, first + 500))
        queue.send_many(10)
        queue.purge()
        reclaim_all(queue.store)
    queue.store.write([ShardWrite(B, install=1)])
    queue.store.close()
    with closing(LogStore(tmp_path)) as store:
        assert list(store.read_rows(B)) == rows(range(1_000))
        contents_bytes = sum(len(content(key)) for key in range(1_000))
        assert store.size_bytes() < 1.8 * contents_bytes
        assert store.snapshot_bytes_min(B) == contents_bytes


@pytest.mark.parametrize("end", ["given up", "killed"])
def test_a_copy_that_is_not_installed_gives_its_segments_back(tmp_path: Path, end: str) -> None:
    path_dir = tmp_path / "data"
    store = LogStore(path_dir)
    stage_many(store, range(500))
    reclaim_all(store)
    assert segment_bytes(path_dir) > 500 * len(content(1))
    if end == "given up":
        store.unstage(B, 1)
    else:
        path_dir = shutil.copytree(path_dir, tmp_path / "killed")
        store.close()
        store = LogStore(path_dir)
    reclaim_all(store)
    assert segment_bytes(path_dir) == SEGMENT_BYTES
    store.close()


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.slow
def test_random_queues_keep_their_contents(tmp_path: Path, seed: int) -> None:
    """Two queues share the segments. After each step, what is stored refers to exactly the segments it needs."""
    chance = random.Random(seed)
    store = LogStore(tmp_path)
    queues = [Queue(store, A), Queue(store, B)]
    for _ in range(120):
        queue = chance.choice(queues)
        alive = sorted(queue.alive)
        match chance.choice(["send", "send", "send", "checkpoint", "delete", "purge", "reclaim", "restart"]):
            case "send":
                for _ in range(chance.randrange(1, 12)):
                    queue.send()
            case "checkpoint":
                queue.checkpoint()
            case "delete":
                queue.delete(set(chance.sample(alive, len(alive) * chance.choice([1, 5, 9]) // 10)))
                queue.checkpoint()
            case "purge" if chance.random() < 0.3:
                queue.purge()
            case "reclaim":
                store.reclaim_space()
            case "restart":
                store.close()
                store = LogStore(tmp_path)
                for one in queues:
                    one.store = store
        assert_references_are_right(store)
        for one in queues:
            if chance.random() < 0.2:
                one.checkpoint()
                assert list(store.read_rows(one.shard)) == rows(one.alive)
    store.close()


@pytest.mark.parametrize("remove", ["drop", "erase", "install"])
def test_a_purged_or_replaced_queue_gives_its_segments_back(tmp_path: Path, remove: str) -> None:
    queue = Queue(LogStore(tmp_path))
    queue.send_many(60)
    position = Position(1, queue.seq, 0)
    if remove == "drop":
        changes = RowChanges(drop=[(CONTENT, max(queue.alive) + 1)])
        queue.store.write([ShardWrite(A, checkpoint=Checkpoint(position, changes))])
    elif remove == "erase":
        queue.store.write([ShardWrite(A, erase=True)])
    else:
        queue.store.stage(A, 1, Position(2, 100, 0), rows({1}))
        queue.store.write([ShardWrite(A, install=1)])
    reclaim_all(queue.store)
    assert segment_bytes(tmp_path) == SEGMENT_BYTES
    assert list(queue.store.read_rows(A)) == (rows({1}) if remove == "install" else [])
    queue.store.close()


def test_a_purge_that_spares_later_messages_reads_few_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All writes of the node wait for it."""
    queue = Queue(LogStore(tmp_path))
    queue.send_many(200)
    queue.store.reclaim_space()
    spared = {key for key in queue.alive if key > 2_002}
    read: list[int] = []

    def noting(space: int, kind: int, key: int, crc: int, stored: bytes) -> bytes | None:
        read.append(key)
        return row_value(space, kind, key, crc, stored)

    monkeypatch.setattr(tables, "row_value", noting)
    changes = RowChanges(drop=[(CONTENT, min(spared))])
    queue.store.write([ShardWrite(A, checkpoint=Checkpoint(Position(1, queue.seq, 0), changes))])
    queue.store.reclaim_space()
    assert 0 < len(read) < 200
    assert_references_are_right(queue.store)
    assert list(queue.store.read_rows(A)) == rows(spared)
    queue.store.close()


@pytest.mark.slow
def test_a_crash_at_any_step_loses_no_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The files are copied before and after each step that makes something durable, or removes it."""
    path_dir, crashes = tmp_path / "live", tmp_path / "crashes"
    queue = Queue(LogStore(path_dir))
    copied: list[str] = []

    def copy(name: str) -> None:
        shutil.copytree(path_dir, crashes / f"{len(copied)}")
        copied.append(name)

    def with_copies(name: str, step: Callable[..., object]) -> Callable[..., object]:
        def run(*arguments: object) -> object:
            copy(f"before {name}")
            result = step(*arguments)
            copy(f"after {name}")
            return result

        return run

    other = Queue(queue.store, B)
    queue.send_many(10)
    other.send_many(2)
    with monkeypatch.context() as patch:
        for kind, name in (
            (SegmentLog, "append"),
            (SqliteDatabase, "project"),
            (SqliteDatabase, "take_in"),
            (SegmentLog, "keep_only"),
        ):
            patch.setattr(kind, name, with_copies(name, getattr(kind, name)))
        for _ in range(3):
            queue.send_many(10)
            queue.send()  # ``at`` knows one checkpoint for each seq
            queue.delete({key for key in queue.alive if key % PER_ENTRY})
            queue.checkpoint()
            queue.store.reclaim_space()
    queue.store.close()
    assert copied.count("after take_in") > 2
    for number, name in enumerate(copied):
        with closing(LogStore(crashes / f"{number}")) as crashed:
            records = {record.shard: record for record in crashed.read_records()}
            for shard, sent in ((A, queue), (B, other)):
                record = records[shard]
                assert list(crashed.read_rows(shard)) == rows(sent.at[record.checkpoint.seq]), name
                after = [entry.seq for entry in crashed.read_log(shard, record.checkpoint.seq, 1 << 60, 1 << 60)]
                assert after == list(range(record.checkpoint.seq + 1, record.last.seq + 1)), name
            crashed.write([ShardWrite(A, commit_seq=records[A].last.seq)])
            assert list(crashed.read_rows(A)) == rows(queue.at[records[A].checkpoint.seq])


def test_a_snapshot_is_complete_although_its_messages_are_deleted_meanwhile(tmp_path: Path) -> None:
    queue = Queue(LogStore(tmp_path))
    queue.send_many(50)
    sent = set(queue.alive)
    _, chunks = queue.store.snapshot(A, 1)
    found = next(chunks)
    full_bytes = segment_bytes(tmp_path)
    for _ in range(5):
        queue.delete(set(queue.alive))
        queue.send_many(10)
        queue.store.reclaim_space()
    for chunk in chunks:
        found += chunk
    assert found == rows(sent)
    assert segment_bytes(tmp_path) > full_bytes
    reclaim_all(queue.store)
    assert segment_bytes(tmp_path) < full_bytes / 2
    queue.store.close()


def test_contents_can_be_read_while_another_thread_moves_them(tmp_path: Path, eager_threads: None) -> None:
    """The event loop reads single ones, and never waits for a fold."""
    queue = Queue(LogStore(tmp_path))
    queue.send_many(20)
    kept = {key for key in queue.alive if key % PER_ENTRY == 0}

    def change() -> None:
        for _ in range(25):
            queue.delete({key for key in queue.alive - kept if key % 7})
            queue.send_many(5)
            queue.store.reclaim_space()

    with ThreadPoolExecutor(1) as thread:
        changing = thread.submit(change)
        while not changing.done():
            for key in kept:
                assert queue.store.read_row(A, CONTENT, key) == content(key)
            found = {key for _, key, value in queue.store.read_rows(A) if value == content(key)}
            assert kept <= found
        changing.result()
    queue.store.close()


@pytest.mark.slow
def test_closing_the_store_ends_a_snapshot_and_condemns_nothing(tmp_path: Path) -> None:
    queue = Queue(LogStore(tmp_path))
    queue.send_many(50)
    _, chunks = queue.store.snapshot(A, 1)
    next(chunks)
    queue.store.close()
    with pytest.raises(OSError, match="closed"):
        next(chunks)
    assert not (tmp_path / CONDEMNED).exists()


@pytest.fixture
def closed(tmp_path: Path) -> Path:
    """A store with messages in many segments. Nothing but their rows needs the first ones."""
    queue = Queue(LogStore(tmp_path / "data"))
    queue.send_many(50)
    queue.store.close()
    return tmp_path / "data"


def test_a_damaged_content_is_noticed_when_it_is_read(closed: Path) -> None:
    oldest = min(closed.glob(SEGMENTS))
    data = bytearray(oldest.read_bytes())
    place = data.index(content(12))
    data[place + 300] ^= 1
    oldest.write_bytes(data)
    with closing(LogStore(closed)) as store:
        assert store.read_row(A, CONTENT, 11) == content(11)
        assert store.read_row(A, CONTENT, 12) == DAMAGED
        assert not store._empty(min(store._log._segments))
        assert oldest.exists()
        store.rewrite(A, [], [(CONTENT, 12, content(12))])
    with closing(LogStore(closed)) as store:
        assert all(value == content(key) for _, key, value in store.read_rows(A))


def test_contents_that_the_disk_does_not_deliver_are_not_forgotten(
    closed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    oldest = min(closed.glob(SEGMENTS))
    whole = oldest.read_bytes()
    oldest.unlink()
    for size_bytes in 0, BLOCK_BYTES, len(whole):
        with closing(LogStore(closed)) as store:
            store.start_writing()
            assert store.read_row(A, CONTENT, 12) == UNREAD
        oldest.write_bytes(whole[:size_bytes])

    def fail(*_: object) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    with closing(LogStore(closed)) as store:
        with monkeypatch.context() as patch:
            patch.setattr(segments.OpenFile, "read", fail)
            assert store.read_row(A, CONTENT, 12) == UNREAD
        assert [value == content(key) for _, key, value in store.read_rows(A)] == [True] * 500


def test_a_store_does_not_die_of_reading_a_zeroed_page(closed: Path) -> None:
    with closing(sqlite3.connect(closed / DATABASE)) as connection:
        (page,) = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'rows'").fetchone()
    with (closed / DATABASE).open("r+b") as file:
        file.seek((page - 1) * BLOCK_BYTES)
        file.write(bytes(BLOCK_BYTES))
    with closing(LogStore(closed)) as store:
        with pytest.raises(CorruptError):
            list(store.snapshot(A, 1)[1])
        with pytest.raises(CorruptError):
            store.rows_after(A, (0, 0), 1, 1)
        store.write([ShardWrite(B, commit_seq=0)])
    assert not (closed / CONDEMNED).exists()


def test_opening_reads_no_segment_that_has_only_contents(closed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """So a deep queue does not make a restart longer."""
    read: set[str] = set()
    commits = segments._Segment.commits

    def noting(self: segments._Segment, *options: float) -> Iterator[segments.Commit]:
        read.add(self.path.name)
        return commits(self, *options)

    monkeypatch.setattr(segments._Segment, "commits", noting)
    LogStore(closed).close()
    assert len(read) < 3 < len(list(closed.glob(SEGMENTS)))


def test_values_that_are_not_in_the_entry_are_stored_in_their_rows(tmp_path: Path) -> None:
    """A manager of another release may have encoded the entry in another way."""
    store = LogStore(tmp_path)
    store.write([ShardWrite(A, entries=[LogEntry(1, 1, content(1), 0)], commit_seq=1)])
    changes = RowChanges(in_log=[contents_in(1, [1, 2]), contents_in(7, [3])])
    store.write([ShardWrite(A, checkpoint=Checkpoint(Position(1, 1, 0), changes))])
    assert list(store.read_rows(A)) == rows({1, 2, 3})
    store.close()


def test_a_content_that_imitates_the_next_one_does_not_stall_the_store() -> None:
    """Each false find compares much of the content. With a million bytes, that took seconds on all replicas."""
    deleted, value = b"head" * 10_000, b"head" * 1_000 + b"!"
    found: list[bytes] = []
    assert lines_run(lambda: found.extend(as_parts([value], deleted + b"," + value, 0))) < 200
    assert LogPart(found[0]).unpacked()[:2] == (len(deleted) + 1, len(value))


def test_messages_deleted_at_random_make_room_on_a_nearly_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While little is free, each segment that is mostly dead is given up."""
    monkeypatch.setattr(log_store, "DEAD_BYTES_MAX", 100 * MIB)
    queue = Queue(LogStore(tmp_path))
    queue.send_many(100)
    queue.delete(set(random.Random(1).sample(sorted(queue.alive), 800)))
    queue.checkpoint()
    queue.store.reclaim_space()
    full_bytes = segment_bytes(tmp_path)
    monkeypatch.setattr(segments, "THRIFTY_BYTES", 1 << 60)
    queue.store.write([ShardWrite(A, commit_seq=queue.seq, trim=Position(1, queue.seq, 0))])
    reclaim_all(queue.store)
    assert segment_bytes(tmp_path) < full_bytes / 5
    assert list(queue.store.read_rows(A)) == rows(queue.alive)
    queue.store.close()


def test_a_backlog_of_many_segments_needs_few_open_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def open_segments() -> int:
        return sum(Path(os.path.realpath(link)).match(f"{tmp_path}/{SEGMENTS}") for link in Path("/dev/fd").iterdir())

    monkeypatch.setattr(segments, "OPEN_FILES_MAX", 2)
    queue = Queue(LogStore(tmp_path))
    queue.send_many(100)
    assert len(list(tmp_path.glob(SEGMENTS))) > 10
    for _ in range(2):
        assert 0 < open_segments() <= 3
        assert list(queue.store.read_rows(A)) == rows(queue.alive)
        assert queue.store.read_ahead(A, CONTENT, [1, 10, 500, 900], 1_200) == {10: content(10), 500: content(500)}
        assert open_segments() <= 3
        queue.store.close()
        queue.store = LogStore(tmp_path)
    queue.store.close()


def test_the_database_shrinks_when_a_backlog_in_it_is_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_files, "FREE_PAGES_KEPT", 10)
    store = LogStore(tmp_path)
    for shard, keys in ((A, range(1_500)), (B, range(20))):
        store.write([ShardWrite(shard, checkpoint=Checkpoint(Position(0, 0, 0), RowChanges(rows(keys))))])
    store.reclaim_space()
    assert (tmp_path / DATABASE).stat().st_size > 4 * MIB
    store.write([ShardWrite(A, erase=True)])
    reclaim_all(store)
    assert (tmp_path / DATABASE).stat().st_size < MIB / 4
    store.close()
    store = LogStore(tmp_path)
    assert list(store.read_rows(B)) == rows(range(20))
    store.close()
