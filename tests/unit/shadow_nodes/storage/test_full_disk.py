"""Stores on a disk that is really full: a small tmpfs. Only root can mount it."""

from __future__ import annotations

import random
import shutil
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from shadow_nodes.capacity.full_disks_refuse_sends import DISK_ROOM_FACTOR, disk_has_room
from shadow_nodes.core.store_interface import Checkpoint, LateRow, LogEntry, RowChanges, RowsInLog, ShardWrite, Store
from shadow_nodes.storage.data_directory import DATABASE, LOCK, MARK, WAL
from shadow_nodes.storage.database.sqlite import CHECKPOINT_FRAMES, SqliteDatabase
from shadow_nodes.storage.database.tables import PAGE_BYTES
from shadow_nodes.storage.database.wal_scan import FRAME_HEADER_BYTES, HEADER_BYTES
from shadow_nodes.storage.log import segments
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.opening import open_or_replace
from shadow_nodes.storage.write_buffer import Projection
from shadowq.protocol.errors import NoRoomError
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import LOG_START, Position, Token
from tests.old_store import OldStore
from tests.small_disks import fill, mounted
from tests.unit.shadow_nodes.storage.stored import contents

A, B = "00000000000000aa/0", "00000000000000bb/0"
DISK_BYTES = 32 * MIB
FRAME_BYTES = FRAME_HEADER_BYTES + PAGE_BYTES


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with mounted(tmp_path / "disk", size_bytes=DISK_BYTES) as path:
        yield path


def entries(first: int, last: int, size_bytes: int = 20_000) -> list[LogEntry]:
    return [LogEntry(1, seq, b"%d" % seq * (size_bytes // len(b"%d" % seq)), 0) for seq in range(first, last + 1)]


def seqs(store: Store, shard: str) -> list[int]:
    return [entry.seq for entry in store.read_log(shard, 0, 1 << 60, 1 << 30)]


@pytest.fixture
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 1 * MIB)


def test_a_write_on_a_full_disk_changes_nothing_and_can_be_retried(disk: Path, small_segments: None) -> None:
    store = LogStore(disk / "data")
    store.write([ShardWrite(A, entries=entries(1, 5), commit_seq=3)])
    before = store.read_records()
    ballast = fill(disk)
    with pytest.raises(NoRoomError):
        store.write([ShardWrite(A, entries=entries(6, 200), commit_seq=6)])
    with pytest.raises(NoRoomError):
        store.stage(B, 1, Position(1, 1, 0), [(1, key, bytes(20_000)) for key in range(50)])
    assert store.read_records() == before
    assert seqs(store, A) == [1, 2, 3, 4, 5]
    ballast.unlink()
    store.write([ShardWrite(A, entries=entries(6, 200), commit_seq=6)])
    assert seqs(store, A) == list(range(1, 201))
    incarnation = store.identity.incarnation
    store.close()
    again = LogStore(disk / "data")
    assert (again.identity.incarnation, seqs(again, A)) == (incarnation, list(range(1, 201)))
    again.close()


def test_a_log_store_on_a_full_disk_can_be_emptied(disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Consumers delete messages until checkpoints let segments go."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 1 * MIB)
    store = LogStore(disk / "data")
    store.make_reserve()
    last = 0
    with suppress(NoRoomError):
        while True:
            store.write([ShardWrite(A, entries=entries(last + 1, last + 10))])
            last += 10
    full_bytes = store.size_bytes()
    position = Position(1, last, 0)
    store.write([ShardWrite(A, commit_seq=last, checkpoint=Checkpoint(position, RowChanges()), trim=position)])
    for _ in range(100):
        store.write([ShardWrite(A, entries=entries(last + 1, last + 1))])
        last += 1
    assert seqs(store, A)[-1] == last
    assert store.size_bytes() < full_bytes / 2
    store.close()


@pytest.mark.parametrize("part", [1, 10])
@pytest.mark.parametrize("reserve_left", [True, False])
def test_deleting_messages_makes_room_on_a_disk_full_of_their_contents(
    disk: Path, reserve_left: bool, part: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At random places, one of ``part`` messages is deleted, and then nine of ten. The others stay whole.

    With ``reserve_left``, clients could not send any more when little was free, and another program has taken the rest.
    """
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 1 * MIB)
    store = LogStore(disk / "data")
    store.make_reserve()
    last, alive = 0, set[int]()
    with suppress(NoRoomError):
        while not reserve_left or shutil.disk_usage(disk).free > 4 * MIB:
            new = entries(last + 1, last + 10)
            store.write([ShardWrite(A, entries=new)])
            last += 10
            changes = RowChanges(in_log=[RowsInLog(entry.seq, 6, [entry.seq], [entry.data]) for entry in new])
            position = Position(1, last, 0)
            store.write([ShardWrite(A, commit_seq=last, checkpoint=Checkpoint(position, changes), trim=position)])
            alive.update(entry.seq for entry in new)
    assert store.reserve.held == reserve_left
    if reserve_left:
        fill(disk)
    full_bytes, chance = store.size_bytes(), random.Random(part)
    for count in (len(alive) // part, len(alive) * 9 // 10):
        deleted = set(chance.sample(sorted(alive), min(count, len(alive))))
        alive -= deleted
        last += 1
        position = Position(1, last, 0)
        changes = RowChanges(deletes=[(6, key) for key in deleted])
        store.write([ShardWrite(A, entries=entries(last, last, 100), commit_seq=last)])
        store.write([ShardWrite(A, checkpoint=Checkpoint(position, changes), trim=position)])
        while store.has_space_to_reclaim:
            store.reclaim_space()
    assert store.size_bytes() < full_bytes / 2
    for _ in range(2):
        assert list(store.read_rows(A)) == [(6, key, entries(key, key)[0].data) for key in sorted(alive)]
        store.close()
        store = LogStore(disk / "data")
    store.write([ShardWrite(A, entries=entries(last + 1, last + 100))])
    store.close()


def test_sends_are_refused_in_time_although_the_database_has_free_pages(
    disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log cannot use them. Once it is full, not even a deletion could be written."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 1 * MIB)
    store = LogStore(disk / "data")
    store.make_reserve()
    for deletes in (False, True):
        for first in range(0, 400, 50):
            keys = range(first, first + 50)
            changes = RowChanges([] if deletes else [(6, -1 - key, bytes(20_000)) for key in keys])
            changes.deletes.extend([(6, -1 - key) for key in keys] if deletes else [])
            store.write([ShardWrite(A, checkpoint=Checkpoint(Position(0, 0, 0), changes))])
            store.reclaim_space()
    last, has_room = 0, True
    while has_room:
        new = entries(last + 1, last + 10)
        store.write([ShardWrite(A, entries=new)])
        last += 10
        changes = RowChanges(in_log=[RowsInLog(entry.seq, 6, [entry.seq], [entry.data]) for entry in new])
        position = Position(1, last, 0)
        store.write([ShardWrite(A, commit_seq=last, checkpoint=Checkpoint(position, changes), trim=position)])
        usage = shutil.disk_usage(disk)
        has_room = disk_has_room(usage.free + store.reusable_bytes(), usage.total, has_room)
    assert store.reserve.held
    store.close()


@pytest.mark.parametrize("left_bytes", [100_000, 300_000, 1 * MIB, 3 * MIB])
def test_an_old_store_stays_as_it_is_on_a_full_disk(disk: Path, left_bytes: int) -> None:
    store = OldStore(disk / "data")
    store.stage(A, 1, Position(1, 9, 0), [(1, 1, bytes(1 * MIB))])
    store.write([ShardWrite(A, install=1, entries=entries(10, 200))])
    store.close()
    fill(disk, left_bytes)
    with pytest.raises(OSError, match="its import needs more than"):
        open_or_replace(disk / "data")
    again = OldStore(disk / "data")
    assert seqs(again, A) == list(range(10, 201))
    assert shutil.disk_usage(disk).free >= left_bytes // PAGE_BYTES * PAGE_BYTES - 10 * PAGE_BYTES
    again.close()


def test_an_old_store_stays_if_the_last_checkpoint_of_its_copy_finds_no_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without that checkpoint, the entries before it would be applied again."""
    project, position = SqliteDatabase.project, Position(1, 5, 0)

    def find_no_room(self: SqliteDatabase, changes: list[Projection], *arguments: object) -> None:
        if any(change.record and change.record.checkpoint == position for change in changes):
            raise NoRoomError("the disk is full")
        project(self, changes, *arguments)  # type: ignore[arg-type]

    with closing(OldStore(tmp_path)) as store:
        checkpoint = Checkpoint(position, RowChanges([(1, 1, b"row")]))
        store.write([ShardWrite(A, entries=entries(1, 5), commit_seq=5, checkpoint=checkpoint)])
        before = contents(store)
    monkeypatch.setattr(SqliteDatabase, "project", find_no_room)
    with pytest.raises(OSError, match="its import needs"):
        open_or_replace(tmp_path)
    with closing(OldStore(tmp_path)) as again:
        assert contents(again) == before


@pytest.mark.parametrize("change", ["install", "erase"])
def test_a_shard_that_the_database_has_no_room_to_change_can_be_changed_later(
    disk: Path, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log has taken the change by then, and has to give it back."""
    store = LogStore(disk / "data")
    store.write([ShardWrite(A, entries=entries(1, 5)), ShardWrite(B, entries=entries(1, 5))])
    store.write([ShardWrite(A, commit_seq=3), ShardWrite(B, entries=entries(6, 6))])
    store.stage(A, 1, Position(1, 9, 0), [(1, 1, b"row")])
    first = ShardWrite(A, erase=True) if change == "erase" else ShardWrite(A, install=1, entries=entries(10, 11))
    writes = [first, ShardWrite(B, cut_after=5, entries=entries(6, 8), promised=Token(3, 3))]
    before = contents(store)
    project, calls = SqliteDatabase.project, []

    def find_no_room(self: SqliteDatabase, *arguments: object) -> None:
        calls.append(1)
        if len(calls) == 2:
            raise NoRoomError("the disk is full")
        project(self, *arguments)  # type: ignore[arg-type]

    with monkeypatch.context() as patch:
        patch.setattr(SqliteDatabase, "project", find_no_room)
        with pytest.raises(NoRoomError):
            store.write(writes)
    assert contents(store) == before
    shutil.copytree(disk / "data", disk / "crashed")
    with closing(LogStore(disk / "crashed")) as crashed:
        assert contents(crashed) == before
    store.write(writes)
    after = contents(store)
    assert after != before
    store.close()
    with closing(LogStore(disk / "data")) as again:
        assert contents(again) == after


def test_a_log_store_opens_again_without_room_for_another_segment(disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_FRACTION", 1 / 4)
    store = LogStore(disk / "data")
    for first in (1, 6):
        store.write([ShardWrite(A, entries=entries(first, first + 4))])
    store.close()
    fill(disk, left_bytes=1 * MIB)
    for last in (10, 11, 12):
        store = LogStore(disk / "data")
        store.start_writing()
        assert seqs(store, A) == list(range(1, last + 1))
        store.write([ShardWrite(A, entries=entries(last + 1, last + 1))])
        store.close()


def test_a_copy_leaves_the_reserve_and_gives_its_space_back(disk: Path, small_segments: None) -> None:
    store = LogStore(disk / "data")
    store.make_reserve()
    with suppress(NoRoomError):
        for first in range(0, 10_000, 10):
            store.stage(B, 1, Position(1, 1, 0), [(6, key, bytes(20_000)) for key in range(first, first + 10)])
    assert shutil.disk_usage(disk).free < MIB
    assert store.reserve.held
    store.unstage(B, 1)
    while store.has_space_to_reclaim:
        store.reclaim_space()
    for first in range(1, 400, 10):
        store.write([ShardWrite(A, entries=entries(first, first + 9))])
    store.close()


def test_a_store_opens_on_a_full_disk_although_its_database_has_to_grow(
    disk: Path, tmp_path: Path, small_segments: None
) -> None:
    """The write-ahead log has rows that the database has no room for, and after them a frame of no transaction."""
    rows = [(1, key, bytes(20_000)) for key in range(100)]
    with closing(LogStore(tmp_path / "killed")) as store:
        store.stage(A, 1, Position(1, 9, 0), rows)
        store.write([ShardWrite(A, install=1, entries=entries(10, 12))])
        path_dir = shutil.copytree(tmp_path / "killed", disk / "data")
    log = (path_dir / WAL).read_bytes()
    (path_dir / WAL).write_bytes(log + bytes(FRAME_BYTES) + log[-FRAME_BYTES:])
    for is_last in (False, True):
        ballast = fill(disk)
        store = LogStore(path_dir)
        store.start_writing()
        assert (list(store.read_rows(A)), seqs(store, A)) == (rows, [10, 11, 12])
        if not is_last:
            assert (path_dir / WAL).read_bytes() == log
            with pytest.raises(OSError, match="full"):
                store.close()
    ballast.unlink()
    store.stage(B, 1, Position(1, 9, 0), rows)
    store.write([ShardWrite(A, entries=entries(13, 13)), ShardWrite(B, install=1)])
    with closing(LogStore(shutil.copytree(path_dir, tmp_path / "later"))) as later:
        assert contents(later) == contents(store)
    store.close()


def test_a_store_opens_on_a_disk_that_was_filled_while_it_was_closed(disk: Path, small_segments: None) -> None:
    """It had no reserve."""
    with closing(LogStore(disk / "data")) as store:
        store.write([ShardWrite(A, entries=entries(1, 5))])
    (disk / "data" / LOCK).unlink()
    fill(disk)
    with closing(LogStore(disk / "data")) as store:
        store.start_writing()
        assert seqs(store, A) == [1, 2, 3, 4, 5]


def test_the_reserve_is_used_for_a_write_and_allocated_again(disk: Path) -> None:
    store = OldStore(disk / "data")
    assert not store.reserve.held
    store.make_reserve()
    assert store.reserve.held
    assert store.reusable_bytes() == 0
    ballast = fill(disk)
    store.write([ShardWrite(A, entries=entries(1, 10))])
    assert not store.reserve.held
    assert store.reusable_bytes() == -store.reserve.size_bytes
    store.make_reserve()
    assert not store.reserve.held, "the disk has no room for the reserve"
    ballast.unlink()
    store.make_reserve()
    assert store.reserve.held
    store.close()
    with closing(OldStore(disk / "data")) as again:
        assert again.reserve.held


def test_committed_data_stays_in_the_log_while_the_database_cannot_grow(disk: Path) -> None:
    """The write-ahead log reuses its space, but folding it into the database needs more."""
    store = OldStore(disk / "data")
    per_write = 4
    for number in range(CHECKPOINT_FRAMES // per_write // 2):
        store.write([ShardWrite(A, entries=entries(1 + number, 1 + number, PAGE_BYTES * per_write))])
    last = seqs(store, A)[-1]
    fill(disk, left_bytes=4 * MIB)
    written = 0
    try:
        while written < 1_000:
            store.write([ShardWrite(A, entries=entries(last + 1, last + 1, PAGE_BYTES * per_write))])
            last += 1
            written += 1
    except NoRoomError:
        pass
    assert written > 100, "the log had some space to reuse"
    assert seqs(store, A)[-1] == last
    shutil.copytree(disk / "data", disk.parent / "after power loss")
    again = OldStore(disk.parent / "after power loss")
    assert seqs(again, A)[-1] == last
    again.close()
    with suppress(OSError):  # the disk is still full
        store.close()


def test_frames_of_a_failed_write_do_not_look_like_a_lost_transaction(disk: Path, tmp_path: Path) -> None:
    """A small write overwrites the first of these frames, and the power fails before it is complete."""
    store = OldStore(disk / "data")
    store.write([ShardWrite(A, entries=entries(1, 5))])
    ballast = fill(disk, left_bytes=1 * MIB)
    with pytest.raises(NoRoomError):
        store.write([ShardWrite(A, entries=entries(6, 400))])
    ballast.unlink()
    crashed = tmp_path / "crashed"
    crashed.mkdir()
    shutil.copy(disk / "data" / MARK, crashed / MARK)
    frames = store._frames
    store.write([ShardWrite(B, entries=entries(1, 1, 100))])
    assert store._frames > frames
    shutil.copy(disk / "data" / DATABASE, crashed / DATABASE)
    with (disk / "data" / WAL).open("rb") as file:
        log = bytearray(file.read())
    assert len(log) > HEADER_BYTES + (store._frames + 20) * FRAME_BYTES, "there are frames after the log's end"
    log[HEADER_BYTES + frames * FRAME_BYTES + FRAME_HEADER_BYTES + 7] ^= 1
    (crashed / WAL).write_bytes(log)
    again = OldStore(crashed)
    assert (seqs(again, A), seqs(again, B)) == ([1, 2, 3, 4, 5], [])
    again.close()
    store.close()


def test_leftovers_are_still_erased_after_a_write_on_a_full_disk(disk: Path) -> None:
    store = OldStore(disk / "data")
    for first in range(1, 2_000, 100):
        store.write([ShardWrite(A, entries=entries(first, first + 99, 10))])
    checkpoint = Checkpoint(Position(1, 1_500, 0), RowChanges(puts=[(1, key, bytes(100)) for key in range(200)]))
    store.write([ShardWrite(A, commit_seq=2_000, checkpoint=checkpoint, trim=Position(1, 1_000, 0))])
    store.write([ShardWrite(A, checkpoint=Checkpoint(checkpoint.position, RowChanges(drop=[(1, 200)])))])
    left = store.contents.leftovers
    before = (list(left.spaces), list(left.dropping))
    assert before[1], "there are leftovers"
    ballast = fill(disk)
    with pytest.raises(NoRoomError):
        store.write([ShardWrite(A, entries=entries(2_001, 2_300), trim=Position(1, 1_400, 0))])
    left = store.contents.leftovers
    assert (list(left.spaces), list(left.dropping)) == before
    ballast.unlink()
    for _ in range(100):
        store.write([ShardWrite(B, commit_seq=0)])
    assert seqs(store, A) == list(range(1_001, 2_001))
    assert not store.contents.leftovers
    store.close()


def test_a_disk_has_room_again_only_with_a_clear_margin() -> None:
    low = 256 * MIB
    total = 1 << 40
    assert disk_has_room(low, total, True)
    assert not disk_has_room(low - 1, total, True)
    assert not disk_has_room(low, total, False)
    assert disk_has_room(int(low * DISK_ROOM_FACTOR), total, False)
    assert disk_has_room(7 * MIB, 32 * MIB, True), "on a small disk, a fraction is enough"


def test_late_rows_that_find_no_room_change_nothing_and_can_be_retried(tmp_path: Path, small_segments: None) -> None:
    """They are more than SQLite's cache, so a part of them is on the disk when it is full."""
    with mounted(tmp_path / "disk", size_bytes=3 * DISK_BYTES) as disk:
        store = LogStore(disk / "data")
        store.write([ShardWrite(A, entries=entries(1, 5), commit_seq=5)])
        before, ballast = store.read_records(), fill(disk, left_bytes=2 * MIB)
        late = [LateRow(2, key, lambda: bytes(MIB)) for key in range(28)]
        checkpoint = Checkpoint(Position(1, 5, 0), RowChanges(late=late))
        write = ShardWrite(A, entries=entries(6, 6), checkpoint=checkpoint, trim=Position(1, 3, 0))
        with pytest.raises(NoRoomError):
            store.write([write])
        assert (store.read_records(), seqs(store, A), store.read_row(A, 2, 0)) == (before, [1, 2, 3, 4, 5], None)
        ballast.unlink()
        store.write([ShardWrite(B, checkpoint=Checkpoint(LOG_START, RowChanges(late=late[:1])))])
        with closing(LogStore(shutil.copytree(disk / "data", tmp_path / "killed"))) as killed:
            assert (seqs(killed, A), killed.read_row(B, 2, 0)) == ([1, 2, 3, 4, 5], bytes(MIB))
        store.write([write])
        assert (seqs(store, A), len(list(store.read_rows(A)))) == ([4, 5, 6], len(late))
        store.close()
