"""Promises of the database: reads during writes, bounded work per write, and space that is reclaimed."""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path

import pytest

from shadow_nodes.core.store_interface import Checkpoint, LogEntry, RowChanges, ShardWrite
from shadow_nodes.storage.database import sqlite
from shadow_nodes.storage.database.transaction import ROWS_ERASED_MAX
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.node_messages import LOG_START, Position
from tests.old_store import OldStore

A, B = "00000000000000aa/0", "00000000000000bb/0"
IDLE = ShardWrite(B, commit_seq=0)


def entries(first: int, last: int, epoch: int = 1) -> list[LogEntry]:
    return [LogEntry(epoch, seq, b"%d" % seq * 50, 0) for seq in range(first, last + 1)]


def count(store: OldStore, table: str) -> int:
    found: int = store._reader.execute(f"SELECT count(*) FROM {table}").fetchone()[0]
    return found


@pytest.mark.slow
def test_reads_and_snapshots_are_right_while_another_thread_writes(tmp_path: Path) -> None:
    """One thread writes everything that can be written.

    The other must never see a gap, or mistake a race for damage.
    """
    store = OldStore(tmp_path)
    failures: list[BaseException] = []

    def write() -> None:
        try:
            for round_ in range(60):
                write_round(store, round_)
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=write)
    thread.start()
    reads = 0
    while thread.is_alive() or not reads:
        rows = []
        with suppress(KeyError):
            rows += store.scan_rows(A)[1]
        assert len({value for _, _, value in rows}) <= 1, "all rows are of one checkpoint"
        assert store.read_row(A, 1, 5) != b""
        reads += 1
    thread.join()
    store.close()
    assert failures == []


def write_round(store: OldStore, round_: int) -> None:
    rows = [(1, key, b"%d" % round_) for key in range(40)]
    store.write([ShardWrite(A, entries=entries(1, 150))])
    store.write(
        [ShardWrite(A, checkpoint=Checkpoint(Position(1, 110, 0), RowChanges(puts=rows)), trim=Position(1, 110, 0))]
    )
    store.stage(A, round_, Position(2, 300, 0), [(1, key, b"staged") for key in range(30)])
    store.write([ShardWrite(A, install=round_, entries=entries(301, 420, 2))])
    store.write([ShardWrite(A, erase=True), IDLE])


@pytest.mark.parametrize("restart", [False, True])
def test_a_large_shard_is_erased_in_steps(tmp_path: Path, restart: bool) -> None:
    store = OldStore(tmp_path)
    rows = [(kind, key, b"v" * 100) for kind in (1, 2) for key in range(1000)]
    checkpoint = Checkpoint(LOG_START, RowChanges(puts=rows))
    store.write([ShardWrite(A, entries=entries(1, 2000), checkpoint=checkpoint)])
    store.write([ShardWrite(A, erase=True)])
    assert store.read_records() == []
    assert count(store, "rows") > 1500
    for _ in range(2000 // ROWS_ERASED_MAX + 5):
        if restart:
            store.close()
            store = OldStore(tmp_path)
        store.write([IDLE])
    assert [count(store, table) for table in ("rows", "garbage")] == [0, 0]
    store.close()


@pytest.mark.parametrize("restart", [False, True])
def test_dropped_rows_are_erased_in_steps(tmp_path: Path, restart: bool) -> None:
    store = OldStore(tmp_path)
    rows = [(kind, key, b"v" * 100) for kind in (1, 2) for key in range(1000)]
    checkpoint = Checkpoint(Position(1, 2000, 0), RowChanges(puts=rows))
    store.write([ShardWrite(A, entries=entries(1, 2000), checkpoint=checkpoint)])
    changes = RowChanges(drop=[(1, 990), (2, 2000)])
    store.write([ShardWrite(A, checkpoint=Checkpoint(Position(1, 2000, 0), changes), trim=Position(1, 1995, 0))])
    assert count(store, "rows") > 1500
    assert list(store.read_rows(A)) == rows[990:1000]
    if restart:
        store.close()
        store = OldStore(tmp_path)
    for _ in range(2000 // ROWS_ERASED_MAX + 5):
        store.write([IDLE])
    assert list(store.read_rows(A)) == rows[990:1000]
    assert [entry.seq for entry in store.read_log(A, 0, 3000, 1 << 30)] == [1996, 1997, 1998, 1999, 2000]
    assert count(store, "rows") == 10
    store.close()


@pytest.mark.parametrize("restart", [False, True])
def test_space_can_be_reclaimed_without_further_writes(tmp_path: Path, restart: bool) -> None:
    store = OldStore(tmp_path)
    for shard in (A, B):
        rows = [(kind, key, b"v" * 5_000) for kind in (1, 2) for key in range(1000)]
        store.write([ShardWrite(shard, entries=entries(1, 2000), checkpoint=Checkpoint(LOG_START, RowChanges(rows)))])
    purge = Checkpoint(Position(1, 2000, 0), RowChanges(drop=[(1, 1000), (2, 990)]))
    store.write([ShardWrite(A, checkpoint=purge, trim=Position(1, 2000, 0)), ShardWrite(B, erase=True)])
    if restart:
        store.close()
        store = OldStore(tmp_path)
    before = store.reusable_bytes()
    while store.has_space_to_reclaim:
        assert store.reclaim_space()
    assert [count(store, table) for table in ("rows", "garbage")] == [10, 0]
    assert store.reusable_bytes() - before > 3_900 * 5_000
    frames = store._frames
    assert store.reclaim_space()
    assert store._frames == frames, "there was nothing to reclaim, so nothing was written"
    assert [record.shard for record in store.read_records()] == [A]
    assert list(store.read_rows(A)) == [(2, key, b"v" * 5_000) for key in range(990, 1000)]
    store.close()


def test_reclaiming_space_waits_while_a_snapshot_keeps_the_log_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite, "RECLAIM_FRAMES_MAX", 50)
    monkeypatch.setattr(sqlite, "RECLAIM_SECONDS", 0.0)
    store = OldStore(tmp_path)
    rows = [(1, key, b"v" * 1_000) for key in range(3_000)]
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=rows)))])
    _, chunks = store.snapshot(A, 500)
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(drop=[(1, 3_000)])))])
    while store.reclaim_space():
        assert store.has_space_to_reclaim, "it should have waited"
    assert store._frames < 100
    assert sum(len(chunk) for chunk in chunks) == 3_000
    while store.has_space_to_reclaim:
        assert store.reclaim_space()
    store.close()


def test_kinds_can_be_left_out_and_missing_rows_are_still_noticed(tmp_path: Path) -> None:
    store = OldStore(tmp_path)
    rows = [(kind, key, b"v" * 100) for kind in (1, 2, 3, 4) for key in range(100)]
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=rows)))])
    assert list(store.read_rows(A, {3})) == rows[:200] + rows[300:]
    assert list(store.read_rows(A)) == rows
    store._writer.execute("DELETE FROM rows WHERE kind = 2 AND key = 7")
    with pytest.raises(UnreadableError, match="399 of 400 rows"):
        list(store.read_rows(A, {3}))
    store.close()
    OldStore(tmp_path).close()  # not condemned: a wrong count may be a bug that all nodes have


def test_kinds_can_be_left_out_while_dropped_rows_are_in_the_table(tmp_path: Path) -> None:
    store = OldStore(tmp_path)
    rows = [(kind, key, b"v" * 100) for kind in (2, 3) for key in range(1000)]
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=rows)))])
    dropped = RowChanges(drop=[(2, 500), (3, 500)])
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, dropped))])
    assert count(store, "rows") > 1000
    assert list(store.read_rows(A, {3})) == rows[500:1000]
    store.close()


def test_the_log_file_is_folded_while_a_snapshot_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file may grow while the snapshot is open. Soon afterwards it starts again, even if little is written."""
    monkeypatch.setattr(sqlite, "CHECKPOINT_FRAMES", 50)
    store = OldStore(tmp_path)
    rows = [(1, key, b"v" * 100) for key in range(100)]
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=rows)))])
    _, chunks = store.snapshot(A, 500)
    copied = list(next(chunks))
    for seq in range(1, 400):
        store.write([ShardWrite(A, entries=entries(seq, seq))])
    assert store._frames > 400
    for chunk in chunks:
        copied += chunk
    assert copied == rows
    for seq in (400, 401):
        store.write([ShardWrite(A, entries=entries(seq, seq))])
    assert store._frames < 50
    store.close()


def test_an_abandoned_snapshot_closes_its_connection(tmp_path: Path) -> None:
    store = OldStore(tmp_path)
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=[(1, 1, b"v")] * 9)))])
    _, chunks = store.snapshot(A, 1)
    assert len(store._row_scans) == 1
    del chunks
    assert len(store._row_scans) == 0
    _, kept = store.snapshot(A, 1)
    store.close()
    with pytest.raises(OSError, match="closed"):
        next(kept)
