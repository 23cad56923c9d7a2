"""What is kept of a store whose files are broken."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.store_interface import UNREAD, Checkpoint, LogEntry, RowChanges, ShardWrite
from shadow_nodes.storage.data_directory import DATABASE, condemn
from shadow_nodes.storage.log import segments
from shadow_nodes.storage.log.segments import BLOCK_BYTES
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.opening import open_or_replace
from shadowq.protocol.errors import DamagedError, IncompleteError
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Position, Token
from tests.old_store import OldStore
from tests.simulation.cluster.bit_rot import flip

KEYS = list(range(400))


@pytest.fixture(autouse=True)
def one_commit_per_segment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 2 * BLOCK_BYTES)


def fill(store: LogStore | OldStore, kind: Kind = Kind.CONTENT) -> None:
    for shard in "ab":
        rows = [(kind, key, f"row {shard} {key:03}".encode().ljust(60)) for key in KEYS]
        checkpoint = Checkpoint(Position(1, 1, 0), RowChanges(rows))
        entries = [LogEntry(1, 1, b"first", 0)]
        store.write([ShardWrite(shard, promised=Token(7, 7), entries=entries, commit_seq=1, checkpoint=checkpoint)])


def copy_of(path_dir: Path, target: Path) -> Path:
    return shutil.copytree(path_dir, target, ignore=shutil.ignore_patterns("reserve"))


def test_a_broken_page_costs_one_index_also_after_a_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data, rename, crashes = tmp_path / "data", Path.rename, []
    with closing(LogStore(data)) as store:
        fill(store)
        before = store.identity, store.read_records()
    content = bytearray((data / DATABASE).read_bytes())
    page = content.rindex(b"row a 180") // BLOCK_BYTES * BLOCK_BYTES
    content[page : page + BLOCK_BYTES] = bytes(BLOCK_BYTES)
    (data / DATABASE).write_bytes(content)
    condemn(data, "a write has met the page")

    def watched(path: Path, target: Path) -> Path:
        if path.parent == data:
            crashes.append(copy_of(data, tmp_path / str(len(crashes))))
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", watched)
    open_or_replace(data)[0].close()
    for path_dir in data, *crashes:
        with closing(open_or_replace(path_dir)[0]) as store:
            assert (store.identity, store.read_records()) == before
            assert len(list(store.read_rows("b"))) == len(KEYS)
            assert len(store.read_ahead("a", Kind.CONTENT, KEYS, MIB)) > 330
            with pytest.raises(DamagedError):
                list(store.read_rows("a"))
    assert (data / "corrupt-1" / DATABASE).read_bytes() == content


def test_a_store_without_its_last_writes_keeps_the_rest_and_loses_its_vote(tmp_path: Path) -> None:
    with closing(LogStore(tmp_path / "live")) as store:
        fill(store)
        store.write([ShardWrite("a", promised=Token(8, 8))])
        data, incarnation = copy_of(tmp_path / "live", tmp_path / "data"), store.identity.incarnation
    max(data.glob("segment-*")).unlink()
    with pytest.raises(IncompleteError):
        open_or_replace(data)
    condemn(data, "a manager allows it")
    with closing(open_or_replace(data)[0]) as store:
        assert store.identity.incarnation != incarnation == store.identity.former[0].incarnation
        assert len(list(store.read_rows("a"))) == len(KEYS)


@pytest.mark.parametrize("left_blocks", [0, 1, 2])
def test_a_lost_segment_brings_no_cut_entry_back(tmp_path: Path, left_blocks: int) -> None:
    with closing(LogStore(tmp_path)) as store:
        store.write([ShardWrite("s", entries=[LogEntry(1, 1, b"one", 0), LogEntry(1, 2, b"cut", 0)])])
        store.write([ShardWrite("s", cut_after=1, entries=[LogEntry(2, 2, b"acknowledged", 0)])])
        store.write([ShardWrite("s", entries=[LogEntry(2, 3, b"three", 0)], commit_seq=3)])
    (path,) = (path for path in tmp_path.glob("segment-*") if b"acknowledged" in path.read_bytes())
    path.write_bytes(path.read_bytes()[:BLOCK_BYTES].ljust(left_blocks * BLOCK_BYTES, b"\0"))
    if not left_blocks:
        path.unlink()
    with closing(LogStore(tmp_path)) as store:
        found = [(one.epoch, one.data) for one in store.read_log("s", 0, 3, MIB)]
    assert found == [(1, b"one"), (2, UNREAD), (2, b"three")]


def test_an_old_store_with_a_damaged_index_is_imported_and_kept(tmp_path: Path) -> None:
    with closing(OldStore(tmp_path)) as store:
        fill(store, Kind.MESSAGE)
    flip(tmp_path / DATABASE, (tmp_path / DATABASE).read_bytes().rindex(b"row a 180"))
    damaged = (tmp_path / DATABASE).read_bytes()
    with closing(open_or_replace(tmp_path)[0]) as store:
        assert [record.promised for record in store.read_records()] == [Token(7, 7)] * 2
        assert len(list(store.read_rows("b"))) == len(KEYS)
        with pytest.raises(DamagedError):
            list(store.read_rows("a"))
    assert (tmp_path / "corrupt-1" / DATABASE).read_bytes() == damaged
