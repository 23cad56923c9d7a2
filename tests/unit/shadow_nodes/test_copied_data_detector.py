"""Copies of a node's files, by the usual programs. test_process.py and drills/test_live_copies.py have real nodes."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import count, product
from pathlib import Path

import pytest

from shadow_nodes import copied_data_detector
from shadow_nodes.copied_data_detector import RunningMark, refuse_live_copy
from shadow_nodes.core.store_interface import Checkpoint, LogEntry, RowChanges, ShardWrite
from shadow_nodes.storage import last_write_marker
from shadow_nodes.storage.data_directory import CONDEMNED, DATABASE, MARK, RUNNING, WAL
from shadow_nodes.storage.last_write_marker import overwriting_database, renew_witness
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.old_formats import unmarked_copies
from shadow_nodes.storage.opening import COPYING, adopt_copy
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.node_messages import Position
from tests.old_store import OldStore
from tests.small_disks import mounted
from tests.unit.shadow_nodes.node_harness import SHARD
from tests.unit.shadow_nodes.storage.stored import contents

SEGMENT = "segment-1"
COPIERS = {
    "cp -r": "cp -r $0/. $1",
    "cp -a": "cp -a $0/. $1",
    "tar": "tar -cC $0 . | tar -xC $1",
    "rsync": "rsync -a $0/ $1",
    "rsync in place": "rsync -a --inplace --delete $0/ $1",
}
each_copier = pytest.mark.parametrize("copier", COPIERS.values(), ids=COPIERS)


class Node:
    """Its files fit together if all their bytes are equal."""

    def __init__(self, data: Path) -> None:
        self.data = data
        self._states = count(1)
        data.mkdir()
        self.start()

    def start(self) -> None:
        refuse_live_copy(self.data)
        self.write()
        self._mark = RunningMark(self.data)

    def write(self) -> None:
        state = next(self._states)
        for name in (DATABASE, SEGMENT):
            (self.data / name).write_bytes(bytes([state, state]))
            os.utime(self.data / name, (state, state))

    def work(self) -> None:
        self.write()
        renew_witness(self.data)

    def stop(self) -> None:
        self.write()
        self._mark.seal()

    def crash(self) -> None:
        self._mark._stopped.set()


@pytest.fixture(autouse=True)
def without_the_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copied_data_detector, "WITNESS_INTERVAL_S", None)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path / "data")
    yield node
    node.crash()


def copy(source: Path, target: Path, copier: str = COPIERS["cp -a"]) -> Path:
    if shutil.which(program := copier.split(maxsplit=1)[0]) is None:
        pytest.skip(f"not installed: {program}")
    target.mkdir(exist_ok=True)
    subprocess.run(["sh", "-c", copier, source, target], check=True)
    return target


def is_accepted(data: Path) -> bool:
    try:
        refuse_live_copy(data)
    except ConfigError:
        return False
    return True


def test_a_copy_across_a_start_and_a_stop_is_accepted_only_if_it_is_whole(node: Node, tmp_path: Path) -> None:
    """The mark, each half of the database, and the segment are read at any of four moments."""
    moments, accepted = [], []
    for number, step in enumerate([node.stop, node.start, node.work, node.stop]):
        step()
        moments.append(copy(node.data, tmp_path / str(number)))
    for numbers in product(range(len(moments)), repeat=4):
        mark, front, back, segment = (moments[number] for number in numbers)
        mixed = shutil.copytree(mark, tmp_path / str(numbers))
        (mixed / DATABASE).write_bytes((front / DATABASE).read_bytes()[:1] + (back / DATABASE).read_bytes()[1:])
        shutil.copy2(segment / SEGMENT, mixed)
        accepted += [numbers] * is_accepted(mixed)
    assert accepted == [(0, 0, 0, 0), (3, 3, 3, 3)]


@each_copier
@pytest.mark.parametrize("end", ["crash", "stop"])
@pytest.mark.parametrize("mark_is_read", ["before the end", "after the end"])
def test_files_that_are_copied_back(node: Node, tmp_path: Path, copier: str, end: str, mark_is_read: str) -> None:
    kept = early = copy(node.data, tmp_path / "early", copier)
    node.work()
    getattr(node, end)()
    if mark_is_read == "after the end":
        kept = copy(node.data, tmp_path / "late", copier)
        shutil.copy2(early / DATABASE, kept)
    assert not is_accepted(copy(kept, node.data, copier))
    (node.data / RUNNING).unlink()
    assert [is_accepted(node.data), is_accepted(node.data)] == [True, True]


@each_copier
def test_a_stopped_nodes_files_may_go_anywhere(node: Node, tmp_path: Path, copier: str) -> None:
    kept = copy(node.data, tmp_path / "kept", copier)
    node.stop()
    assert is_accepted(copy(node.data, kept, copier))
    node.start()
    (node.data / WAL).write_text("of a later run")
    node.crash()
    assert is_accepted(copy(kept, node.data, copier)) == ("--delete" in copier)


def test_a_copy_that_has_the_time_of_the_database_but_not_its_last_page(node: Node, tmp_path: Path) -> None:
    """Both were written within one tick of the kernel's clock."""
    with overwriting_database(node.data):
        torn = copy(node.data, tmp_path / "torn")
        (node.data / DATABASE).write_text("complete")
        shutil.copystat(torn / DATABASE, node.data / DATABASE)
    assert is_accepted(node.data)
    shutil.copy2(torn / DATABASE, node.data)
    assert not is_accepted(node.data)


def test_a_node_crashes_while_it_opens_a_copy(node: Node, tmp_path: Path) -> None:
    node.stop()
    kept = copy(node.data, tmp_path / "kept")
    assert is_accepted(kept)
    (kept / DATABASE).write_text("recovered")
    assert is_accepted(kept)


def test_a_store_that_is_too_large_to_seal(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copied_data_detector, "SEAL_SECONDS_MAX", -1)
    node.stop()
    assert [is_accepted(copy(node.data, tmp_path / "kept")), is_accepted(node.data)] == [False, True]


def chown(data: Path) -> Path:
    subprocess.run(["chown", "-R", str(os.getuid()), data], check=True)
    return data


def test_originals_after_a_chown_and_a_rename(node: Node, tmp_path: Path) -> None:
    node.write()
    chown(node.data)
    assert is_accepted(node.data.rename(tmp_path / "renamed"))


def test_originals_that_the_former_release_has_written(node: Node) -> None:
    node.stop()
    node.write()
    assert is_accepted(node.data)


def test_originals_that_have_just_got_the_new_format(node: Node) -> None:
    (node.data / COPYING).mkdir()
    shutil.copy2(node.data / DATABASE, node.data / COPYING)
    node.work()
    adopt_copy(node.data)
    assert is_accepted(node.data)


def test_originals_whose_clock_was_set_back(node: Node) -> None:
    os.utime(node.data / DATABASE, (2**33, 2**33))
    renew_witness(node.data)
    (node.data / DATABASE).write_text("later")
    assert is_accepted(node.data)


def test_a_mount_that_hides_generations(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copied_data_detector, "_FS_IOC_GETVERSION", 0)
    assert is_accepted(node.data)


def test_a_mount_that_numbers_files_anew(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copied_data_detector, "_inode", lambda _: copied_data_detector._Inode(0, ""))
    assert is_accepted(node.data)


class Writer:
    """A real store in the format of release 0.1. Each write changes a row in place, on another page."""

    def __init__(self, data: Path) -> None:
        self.data, self._seqs = data, count(1)
        self.store = OldStore(data)
        self.write(*range(100))
        self.store.close()
        self.store = OldStore(data)
        self.write()

    def write(self, *keys: int, folds: bool = False) -> None:
        seq = next(self._seqs)
        rows = RowChanges([(1, key, bytes([seq]) * 500) for key in keys or [seq * 10]])
        checkpoint = Checkpoint(Position(1, seq, 0), rows)
        if folds:
            self.store._checkpoint_at_frames = 0
        self.store.write([ShardWrite(SHARD, entries=[LogEntry(1, seq, b"", 0)], commit_seq=seq, checkpoint=checkpoint)])

    def mark(self) -> None:
        """Its thread never gets to renew the witness."""
        RunningMark(self.data)._stopped.set()

    def crash(self) -> None:
        self.store.fail(OSError("killed"))
        self.store.close()


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[Writer]:
    writer = Writer(tmp_path / "data")
    yield writer
    writer.crash()


def contents_of(data: Path) -> object:
    with closing(OldStore(data)) as store:
        return contents(store)


@pytest.mark.parametrize("older", [[DATABASE], [WAL, MARK]], ids=["database", "log"])
@pytest.mark.parametrize("folds", [False, True])
def test_files_from_two_moments_of_the_last_second(
    writer: Writer, tmp_path: Path, older: list[str], folds: bool
) -> None:
    """With a fold between them, all checksums are right and nothing is missing. But the store never had that state."""
    writer.mark()
    early, states = copy(writer.data, tmp_path / "early"), [contents(writer.store)]
    for is_first in (True, False):
        writer.write(folds=folds and is_first)
        states.append(contents(writer.store))
    writer.crash()
    assert is_accepted(writer.data)
    subprocess.run(["cp", "-a", *(early / name for name in older), writer.data], check=True)
    assert is_accepted(writer.data) == (contents_of(writer.data) in states) == (not folds)


@each_copier
def test_a_copy_of_the_former_release_while_it_runs(writer: Writer, tmp_path: Path, copier: str) -> None:
    if not unmarked_copies._born_ns(writer.data):
        pytest.skip("this file system does not tell when files were created")
    kept = copy(writer.data, tmp_path / "kept", copier)
    assert not is_accepted(kept)
    for name in (MARK, WAL):  # as the error advises, some time later
        os.utime(kept / name, ns=(0, unmarked_copies._born_ns(kept / name) + unmarked_copies.MARK_COPIED_NS_MAX))
    assert is_accepted(kept)
    writer.store.close()
    assert is_accepted(copy(writer.data, tmp_path / "stopped", copier))


def test_originals_of_the_former_release_after_a_crash_and_a_chown(writer: Writer) -> None:
    while (writer.data / WAL).stat().st_mtime_ns <= unmarked_copies._born_ns(writer.data / WAL):
        writer.write(0)  # a node takes longer than a tick of the kernel's clock to start
    writer.crash()
    assert is_accepted(chown(writer.data))
    assert not (writer.data / CONDEMNED).exists()


def test_originals_of_the_former_release_whose_clock_was_ahead_at_first(
    writer: Writer, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer.crash()
    monkeypatch.setattr(unmarked_copies, "_born_ns", lambda _: time.time_ns() + 3_600 * 10**9)
    assert is_accepted(writer.data)


@pytest.mark.parametrize("folds", [False, True])
def test_originals_after_a_power_loss_and_a_chown(writer: Writer, monkeypatch: pytest.MonkeyPatch, folds: bool) -> None:
    """On btrfs, and on XFS with lazytime, the witness may keep its last name while files lose their last times."""
    writer.mark()
    files = [writer.data / name for name in (DATABASE, WAL, MARK)]
    durable_ns = {path.stat().st_ino: path.stat().st_mtime_ns for path in files}
    monkeypatch.setattr(
        os, "fsync", lambda file: durable_ns.update({os.fstat(file).st_ino: os.fstat(file).st_mtime_ns})
    )
    writer.write(folds=True)
    writer.write(folds=folds)
    renew_witness(writer.data)
    writer.crash()
    for path in files:
        os.utime(path, ns=(0, durable_ns[path.stat().st_ino]))
    assert is_accepted(chown(writer.data))


def test_the_witness_leaves_sqlite_its_lock(writer: Writer) -> None:
    """Without the lock, a program that has looked into the database would remove the write-ahead log."""
    writer.mark()
    writer.write(folds=True)
    writer.write()
    look = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('PRAGMA user_version'); c.close()"
    subprocess.run([sys.executable, "-c", look, writer.data / DATABASE], check=True)
    assert (writer.data / WAL).exists()


@pytest.fixture
def coarse_disk(tmp_path: Path) -> Iterator[Path]:
    """On a ramfs, writes within one tick share their time, as on all disks before Linux 6.13."""
    with mounted(tmp_path / "disk", "ramfs") as path:
        yield path


@pytest.mark.parametrize("new_format", [False, True])
def test_originals_that_were_written_in_the_tick_of_a_fold(coarse_disk: Path, new_format: bool) -> None:
    for attempt in range(10):
        writer = Writer(coarse_disk / str(attempt))
        writer.mark()
        writer.write(folds=True)
        writer.write()
        if new_format:
            (writer.data / COPYING).mkdir()
            LogStore(writer.data / COPYING).close()
            writer.store.close()
            adopt_copy(writer.data)
        writer.crash()
        assert is_accepted(chown(writer.data))


def test_a_fold_outdates_copies_of_its_own_tick(coarse_disk: Path) -> None:
    node = Node(coarse_disk / "data")
    node.crash()
    for _ in range(10):
        with overwriting_database(node.data):
            (node.data / DATABASE).write_text("torn")
            noted_ns = (node.data / DATABASE).stat().st_mtime_ns
        assert last_write_marker.witnesses(node.data)[0].written_ns[DATABASE] > noted_ns


@pytest.mark.parametrize("has_mark", [False, True], ids=["never upgraded", "rolled back"])
def test_a_database_of_the_former_release_that_is_older_than_its_log(
    writer: Writer, monkeypatch: pytest.MonkeyPatch, has_mark: bool
) -> None:
    """The store would open, and vote, long before it finds that out."""
    monkeypatch.setattr(unmarked_copies, "_born_ns", lambda _: 0)
    if has_mark:
        writer.mark()
    monkeypatch.setattr(last_write_marker, "_outdate_copies", lambda *_: None)
    writer.write(*range(100, 200), folds=True)
    early = (writer.data / DATABASE).read_bytes()
    writer.store.write([ShardWrite(SHARD, checkpoint=Checkpoint(Position(1, 3, 0), RowChanges(drop=[(1, 60)])))])
    writer.write(199, folds=True)
    writer.write(199)
    writer.crash()
    (writer.data / DATABASE).write_bytes(early)
    OldStore(writer.data).close()
    refuse_live_copy(writer.data)
    assert "are inconsistent" in (writer.data / CONDEMNED).read_text()
