"""Copies of a node's files, by the usual programs. test_process.py has real nodes."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from itertools import count, product
from pathlib import Path

import pytest

from shadow_nodes import running_mark
from shadow_nodes.running_mark import RunningMark, refuse_live_copy
from shadow_nodes.storage.data_directory import DATABASE, RUNNING, WAL
from shadow_nodes.storage.opening import COPYING, adopt_copy
from shadow_nodes.storage.witness import renew_witness
from shadowq.protocol.errors import ConfigError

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


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr(running_mark, "WITNESS_INTERVAL_S", None)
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


def test_a_node_crashes_while_it_opens_a_copy(node: Node, tmp_path: Path) -> None:
    node.stop()
    kept = copy(node.data, tmp_path / "kept")
    assert is_accepted(kept)
    (kept / DATABASE).write_text("recovered")
    assert is_accepted(kept)


def test_a_store_that_is_too_large_to_seal(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running_mark, "SEAL_SECONDS_MAX", -1)
    node.stop()
    assert [is_accepted(copy(node.data, tmp_path / "kept")), is_accepted(node.data)] == [False, True]


def test_originals_after_a_chown_and_a_rename(node: Node, tmp_path: Path) -> None:
    node.write()
    subprocess.run(["chown", "-R", str(os.getuid()), node.data], check=True)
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
    monkeypatch.setattr(running_mark, "_FS_IOC_GETVERSION", 0)
    assert is_accepted(node.data)


def test_a_mount_that_numbers_files_anew(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running_mark, "_inode", lambda _: running_mark._Inode(0, ""))
    assert is_accepted(node.data)
