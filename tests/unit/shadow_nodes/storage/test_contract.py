"""All stores against a simple model: random writes with restarts in between, and everything read back after each.

The bounds of SQLite's spans and of reclaiming are made small, so that short histories reach them.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.store_interface import (
    Checkpoint,
    LateRow,
    LogEntry,
    ReplicaRecord,
    Row,
    RowChanges,
    RowsInLog,
    ShardWrite,
    Store,
)
from shadow_nodes.storage.database.tables import StoredShard, seal, unseal_shard
from shadow_nodes.storage.log_store import LogStore
from shadowq.protocol.history import Earlier
from shadowq.protocol.node_messages import LOG_START, Position, Token
from shadowq.protocol.recovery import Recovery, Standing
from tests.simulation.cluster.faulty_store import FaultyStore
from tests.unit.shadow_nodes.storage.postgres.site import Site
from tests.unit.shadow_nodes.storage.stored import assert_references_are_right

SHARDS = ["00000000000000aa/0", "00000000000000bb/0", "00000000000000bb/1"]
KINDS = ["memory", "log", "postgres"]
ROW_KINDS = [0, 1, 2, 3, Kind.CONTENT]


class Restartable:
    """A store that can be ended and reopened."""

    def __init__(self, kind: str, path_dir: Path, request: pytest.FixtureRequest) -> None:
        self.kind = kind
        self.site = Site(request.getfixturevalue("postgres"), path_dir) if kind == "postgres" else None
        self.lives = 0
        self.path_dir = path_dir
        self.store: Store = FaultyStore("one") if kind == "memory" else self._open()

    def _open(self) -> Store:
        if self.site is not None:
            return self.site.open()
        path_dir = self.path_dir / str(self.lives)
        return LogStore(path_dir)

    def restart(self, cleanly: bool) -> None:
        incarnation = self.store.identity.incarnation
        if isinstance(self.store, FaultyStore):
            self.store = self.store.crash()
        elif self.site is not None:
            self.store.close()  # it writes nothing to the database
            self.store = self._open()
        else:
            old, self.lives = self.path_dir / str(self.lives), self.lives + 1
            new = self.path_dir / str(self.lives)
            if cleanly:
                self.store.close()
            shutil.copytree(old, new)  # copies an open store, as a killed process leaves it
            self.store.close()
            shutil.rmtree(old)
            self.store = self._open()
        assert self.store.identity.incarnation == incarnation

    def close(self) -> None:
        self.store.close()


class Model:
    """The simple model of one shard. It also makes writes that fit the shard."""

    def __init__(self, shard: str) -> None:
        self.record = ReplicaRecord(shard)
        self.log: dict[int, LogEntry] = {}
        self.rows: dict[tuple[int, int], bytes] = {}
        self.all_entries: dict[int, LogEntry] = {}
        """With those that were trimmed."""
        self.checkpoints: list[tuple[Position, Position, dict[tuple[int, int], bytes]]] = [(LOG_START, LOG_START, {})]
        """All (checkpoint, log_start, rows) until now."""

    def copy(self) -> Model:
        """It changes apart from this one. Both have the same entries and values."""
        other = Model(self.record.shard)
        other.record, other.checkpoints = self.record, list(self.checkpoints)
        other.log, other.all_entries, other.rows = dict(self.log), dict(self.all_entries), dict(self.rows)
        return other

    def installed(self, position: Position, rows: list[Row]) -> Model:
        """The shard after a snapshot was installed."""
        other, commit_seq = Model(self.record.shard), max(self.record.commit_seq, position.seq)
        other.record = ReplicaRecord(self.record.shard, self.record.promised, commit_seq, position, position, position)
        other.rows = {(kind, key): value for kind, key, value in rows}
        return other

    def remember(self) -> None:
        self.checkpoints.append((self.record.checkpoint, self.record.log_start, dict(self.rows)))

    def go_back(self, store: Store) -> None:
        """A crash may have undone the last checkpoints, with their trims."""
        record = next(record for record in store.read_records() if record.shard == self.record.shard)
        rows = {(kind, key): value for kind, key, value in store.read_rows(record.shard)}
        assert (record.checkpoint, record.log_start, rows) in self.checkpoints
        self.update(checkpoint=record.checkpoint, log_start=record.log_start)
        self.rows = rows
        self.log = {seq: entry for seq, entry in self.all_entries.items() if seq > record.log_start.seq}

    def update(self, **fields: object) -> None:
        self.record = msgspec.structs.replace(self.record, **fields)

    def position_at(self, seq: int) -> Position:
        if seq == self.record.log_start.seq:
            return self.record.log_start
        return Position(self.log[seq].epoch, seq, 0)

    def append(self, count: int, epoch_step: int, size: int) -> list[LogEntry]:
        epoch, seq = self.record.last.epoch + epoch_step, self.record.last.seq
        entries = [LogEntry(max(epoch, 1), seq + n, b"%d:" % (seq + n) + b"x" * size, 0) for n in range(1, count + 1)]
        self.log.update({entry.seq: entry for entry in entries})
        self.all_entries.update({entry.seq: entry for entry in entries})
        if entries:
            self.update(last=Position(entries[-1].epoch, entries[-1].seq, 0))
        return entries

    def cut(self, seq: int) -> None:
        if seq < self.record.last.seq:
            self.update(last=self.position_at(seq))
        self.log = {at: entry for at, entry in self.log.items() if at <= seq}
        self.all_entries = {at: entry for at, entry in self.all_entries.items() if at <= seq}

    def change(self, changes: RowChanges) -> None:
        for kind, below in changes.drop:
            self.rows = {key: value for key, value in self.rows.items() if key[0] != kind or key[1] >= below}
        self.rows.update({(kind, key): value for kind, key, value in changes.all_puts})
        for key in changes.deletes:
            self.rows.pop(key, None)

    def trim(self, position: Position) -> None:
        if position.seq > self.record.log_start.seq:
            self.update(log_start=position)
        self.log = {at: entry for at, entry in self.log.items() if at > position.seq}

    def sorted_rows(self) -> list[Row]:
        return [(kind, key, self.rows[kind, key]) for kind, key in sorted(self.rows)]

    def epochs(self) -> list[Position]:
        firsts: dict[int, Position] = {}
        for seq in sorted(self.log):
            firsts.setdefault(self.log[seq].epoch, Position(self.log[seq].epoch, seq, 0))
        return list(firsts.values())


def assert_same(store: Store, models: dict[str, Model]) -> None:
    records = {record.shard: record for record in store.read_records()}
    assert records == {shard: model.record for shard, model in models.items()}
    for shard, model in models.items():
        assert store.read_log(shard, 0, 1 << 60, 1 << 60) == [model.log[seq] for seq in sorted(model.log)]
        assert store.log_epochs(shard) == model.epochs()
        assert list(store.read_rows(shard)) == model.sorted_rows()
        for kind, key in [*list(model.rows)[:5], (1, 3), (9, 9)]:
            assert store.read_row(shard, kind, key) == model.rows.get((kind, key))
        for kind in {kind for kind, _ in model.rows}:
            assert list(store.read_rows(shard, {kind, 9})) == [row for row in model.sorted_rows() if row[0] != kind]
            keys = list(range(0, 200, 2))
            values = {key: model.rows[kind, key] for key in keys if (kind, key) in model.rows}
            assert store.read_ahead(shard, kind, keys, 1 << 30) == values
            assert store.read_ahead(shard, kind, keys, 0) == dict(list(values.items())[:1])
    if isinstance(store, LogStore):
        assert_references_are_right(store)


STEP = st.tuples(
    st.sampled_from(
        [
            "append",
            "append",
            "cut",
            "checkpoint",
            "drop",
            "trim",
            "erase",
            "install",
            "promise",
            "reclaim_space",
            "restart",
        ]
    ),
    st.integers(0, len(SHARDS) - 1),
    st.integers(0, 30),
    st.integers(0, 30),
)


def make_write(  # noqa: PLR0911 - one for each kind of step
    store: Store, models: dict[str, Model], number: int, step: tuple[str, int, int, int]
) -> ShardWrite:
    """Makes a write from a step's small numbers, and applies it to the model."""
    name, which, a, b = step
    shard = SHARDS[which]
    if name == "erase":
        models.pop(shard, None)
        return ShardWrite(shard, erase=True)
    model = models.setdefault(shard, Model(shard))
    record = model.record
    if name == "install":
        position = Position(record.last.epoch + 1, record.last.seq + a, 0)
        rows = [(kind, key, b"copy %d" % key * (key % 5)) for kind in (0, Kind.CONTENT) for key in range(b)]
        store.stage(shard, number, position, rows[: a + 1])
        store.stage(shard, number, position, rows[a + 1 :])
        models[shard] = model.installed(position, rows)
        return ShardWrite(shard, install=number)
    if name == "promise":
        model.update(promised=Token(a, (1 << 63) + b))
        return ShardWrite(shard, promised=Token(a, (1 << 63) + b))
    if name == "cut":
        seq = max(record.last.seq - a, record.log_start.seq, record.commit_seq, record.checkpoint.seq)
        model.cut(seq)
        return ShardWrite(shard, cut_after=seq, entries=model.append(b % 4, 1, b))
    if name in {"checkpoint", "drop"}:
        position = model.position_at(min(record.last.seq, max(record.commit_seq, record.checkpoint.seq)))
        puts = [(kind % 3, key * (1 + a % 2), b"%d" % number * b) for kind, key in enumerate(range(a))]
        known = [entry for seq, entry in model.log.items() if seq <= position.seq and len(entry.data) > 4]
        in_log = [RowsInLog(entry.seq, 3, [entry.seq], [entry.data[entry.seq % 2 :]]) for entry in known[: a // 2]]
        deletes = [(ROW_KINDS[b % 5], key) for key in range(a, a + b)]
        changes = RowChanges(puts, deletes, [(ROW_KINDS[a % 5], b)] if name == "drop" else [], in_log)
        model.change(changes)
        model.update(checkpoint=position)
        return ShardWrite(shard, checkpoint=Checkpoint(position, changes))
    if name == "trim":
        position = model.position_at(max(record.checkpoint.seq - a, record.log_start.seq))
        model.trim(position)
        return ShardWrite(shard, trim=position)
    write = ShardWrite(shard, entries=model.append(a, b % 2, b), commit_seq=max(record.commit_seq, record.last.seq - b))
    model.update(commit_seq=write.commit_seq)
    return write


@pytest.mark.parametrize("kind", [*KINDS[:-1], pytest.param("postgres", marks=pytest.mark.long)])
@settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
@given(steps=st.lists(STEP, max_size=40))
@pytest.mark.slow
def test_random_histories_are_read_back_unchanged(
    kind: str,
    steps: list[tuple[str, int, int, int]],
    tmp_path_factory: pytest.TempPathFactory,
    small_bounds: None,
    request: pytest.FixtureRequest,
) -> None:
    path_dir = tmp_path_factory.mktemp("store")
    restartable = Restartable(kind, path_dir, request)
    models: dict[str, Model] = {}
    try:
        for number, step in enumerate(steps):
            if step[0] == "restart":
                restartable.restart(cleanly=step[2] % 2 == 0)
                for model in models.values() if kind == "memory" or (kind == "log" and step[2] % 2) else ():
                    model.go_back(restartable.store)
            elif step[0] == "reclaim_space":
                restartable.store.reclaim_space()
            else:
                restartable.store.write([make_write(restartable.store, models, number, step)])
                for model in models.values():
                    model.remember()
            if kind != "log" or step[0] == "restart":  # reading rows of a LogStore folds them
                assert_same(restartable.store, models)
        assert_same(restartable.store, models)
    finally:
        restartable.close()
        shutil.rmtree(path_dir)


@pytest.fixture(params=KINDS)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    restartable = Restartable(request.param, tmp_path, request)
    yield restartable.store
    restartable.close()


A, B, _ = SHARDS


def entries(first: int, last: int, epoch: int = 1, size: int = 10) -> list[LogEntry]:
    return [LogEntry(epoch, seq, b"%d" % epoch * size, 0) for seq in range(first, last + 1)]


def test_one_write_can_change_many_shards(store: Store) -> None:
    store.write([ShardWrite(shard, entries=entries(1, 300)) for shard in SHARDS])
    assert [len(store.read_log(shard, 0, 300, 1 << 30)) for shard in SHARDS] == [300, 300, 300]


def test_read_log_stops_at_its_limits(store: Store) -> None:
    store.write([ShardWrite(A, entries=entries(1, 100))])
    assert [entry.seq for entry in store.read_log(A, 3, 7, 1 << 30)] == [4, 5, 6, 7]
    assert [entry.seq for entry in store.read_log(A, 3, 100, 25)] == [4, 5, 6]
    assert [entry.seq for entry in store.read_log(A, 3, 100, 0)] == [4]
    assert store.read_log(A, 100, 200, 1000) == []
    assert store.read_log(B, 0, 200, 1000) == []
    assert store.read_entries(A, {3, 5, 8}, 1 << 30) == [*map(store.read_log(A, 0, 8, 1 << 30).__getitem__, (2, 4, 7))]
    assert [entry.seq for entry in store.read_entries(A, {3, 5, 8}, 0)] == [3]


def test_an_unknown_shard_reads_as_empty(store: Store) -> None:
    assert store.read_records() == []
    assert list(store.read_rows(A)) == []
    assert store.read_row(A, 1, 1) is None
    assert store.log_epochs(A) == []
    store.write([ShardWrite(A, erase=True)])
    assert store.read_records() == []
    with pytest.raises(KeyError):
        store.snapshot(A, 100)


def test_a_shard_can_be_erased_and_created_in_one_write(store: Store) -> None:
    store.write([ShardWrite(A, entries=entries(1, 3), promised=Token(3, 3))])
    store.write([ShardWrite(A, erase=True), ShardWrite(A, promised=Token(9, 9))])
    assert store.read_records() == [ReplicaRecord(A, Token(9, 9))]


@pytest.mark.parametrize("kind", KINDS)
def test_the_retired_flag_is_kept_until_the_shard_is_erased(
    kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    subject = Restartable(kind, tmp_path, request)
    subject.store.write([ShardWrite(A, erase=True), ShardWrite(A, promised=Token(9, 9), retired=True)])
    subject.store.write([ShardWrite(A, promised=Token(10, 1))])
    subject.restart(cleanly=True)
    assert subject.store.read_records() == [ReplicaRecord(A, Token(10, 1), retired=True)]
    subject.store.write([ShardWrite(A, erase=True), ShardWrite(A, promised=Token(11, 1))])
    assert subject.store.read_records() == [ReplicaRecord(A, Token(11, 1))]
    subject.close()


def test_a_shard_record_without_the_retired_flag_can_be_read() -> None:
    stored = StoredShard(A, Token(1, 2), 3, Position(1, 3, 0), Position(1, 3, 0), Position(1, 3, 0), 0, 0, [])
    body = msgspec.msgpack.encode(msgspec.to_builtins(stored)[:-1])
    assert unseal_shard(1, seal("shards", 1, body)) == stored


def test_a_snapshot_does_not_change_while_writes_continue(store: Store) -> None:
    rows = [(kind, key, b"v" * 10) for kind in (1, 2) for key in range(50)]
    first = Checkpoint(Position(1, 1, 0), RowChanges(puts=rows))
    store.write([ShardWrite(A, entries=entries(1, 2), checkpoint=first)])
    record, chunks = store.snapshot(A, 100)
    copied = list(next(chunks))
    store.write([ShardWrite(A, checkpoint=Checkpoint(Position(1, 2, 0), RowChanges(drop=[(1, 99), (2, 99)])))])
    assert list(store.read_rows(A)) == []
    for chunk in chunks:
        assert sum(len(value) for _, _, value in chunk) <= 100
        copied += chunk
    assert copied == rows
    assert record.checkpoint == Position(1, 1, 0)


def test_a_new_copy_replaces_an_interrupted_one(store: Store) -> None:
    store.write([ShardWrite(A, promised=Token(5, 5), entries=entries(1, 5))])
    store.stage(A, 1, Position(2, 8, 0), [(1, 1, b"old")])
    store.stage(A, 2, Position(2, 9, 0), [(1, 2, b"new")])
    store.stage(A, 2, Position(2, 9, 0), [(1, 3, b"new")])
    store.write([ShardWrite(A, install=2, entries=entries(10, 11, 2))])
    assert store.read_records() == [
        ReplicaRecord(A, Token(5, 5), 9, Position(2, 9, 0), Position(2, 9, 0), Position(2, 11, 0))
    ]
    assert list(store.read_rows(A)) == [(1, 2, b"new"), (1, 3, b"new")]
    assert store.log_epochs(A) == [Position(2, 10, 0)]


def test_a_deleted_copy_cannot_be_installed(store: Store) -> None:
    store.write([ShardWrite(A, promised=Token(5, 5))])
    store.stage(A, 1, Position(2, 8, 0), [(1, 1, b"old")])
    store.stage(A, 2, Position(2, 9, 0), [(1, 2, b"new")])
    store.unstage(A, 1)
    store.unstage(B, 2)
    store.write([ShardWrite(A, install=2)])
    assert list(store.read_rows(A)) == [(1, 2, b"new")]
    store.stage(A, 3, Position(2, 9, 0), [(1, 3, b"newer")])
    store.unstage(A, 3)
    with pytest.raises(ValueError, match="no snapshot number 3"):
        store.write([ShardWrite(A, install=3)])


@pytest.mark.parametrize(
    "write",
    [
        ShardWrite(A, entries=entries(5, 5)),
        ShardWrite(A, entries=entries(4, 4, 0)),
        ShardWrite(A, install=3),
        ShardWrite(A, erase=True, commit_seq=2),
        ShardWrite(A, trim=Position(1, 3, 0)),
    ],
)
def test_a_write_that_does_not_fit_is_refused(store: Store, write: ShardWrite) -> None:
    store.write([ShardWrite(A, entries=entries(1, 3))])
    with pytest.raises(ValueError, match="000aa/0"):
        store.write([write])
    with pytest.raises(OSError, match=r"used|usable"):
        store.write([ShardWrite(A, commit_seq=1)])


def test_a_new_row_in_a_dropped_range_stays(store: Store) -> None:
    rows = [(1, key, b"old") for key in range(500)]
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=rows)))])
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=[(1, 7, b"new")], drop=[(1, 600)])))])
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=[(1, 3, b"new")])))])
    for _ in range(20):
        store.write([ShardWrite(B, commit_seq=0)])
    assert list(store.read_rows(A)) == [(1, 3, b"new"), (1, 7, b"new")]


def test_a_closed_store_refuses_calls(store: Store) -> None:
    store.close()
    store.close()
    with pytest.raises(OSError, match="closed"):
        store.write([ShardWrite(A, commit_seq=1)])
    with pytest.raises(OSError, match="closed"):
        store.read_records()


def test_late_rows_are_made_of_the_rows_before_their_write(store: Store) -> None:
    rows = [(6, key, b"%d" % key * 400_000) for key in range(6)]
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=[(2, 5, b"replaced"), *rows])))])

    def moved(key: int) -> bytes:
        return b"moved " + (store.read_row(A, 6, key) or b"")

    late = [LateRow(2, key, partial(moved, key)) for key in range(6)]
    changes = RowChanges(deletes=[(6, 3), (6, 4), (6, 5)], drop=[(6, 3)], late=late)
    store.write([ShardWrite(A, entries=entries(1, 2), checkpoint=Checkpoint(LOG_START, changes))])
    assert list(store.read_rows(A)) == [(2, key, b"moved " + value) for _, key, value in rows]


@pytest.mark.parametrize("cleanly", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_a_store_stays_given_up(kind: str, cleanly: bool, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    subject = Restartable(kind, tmp_path, request)
    identity = msgspec.structs.replace(subject.store.identity, standing=Standing(Recovery(9, 5, ("a",)), True))
    subject.store.write([], identity)
    subject.restart(cleanly)
    assert subject.store.identity == identity
    subject.close()


@pytest.mark.parametrize("kind", KINDS)
def test_a_log_can_be_extended_backwards(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    held, shard = Restartable(kind, tmp_path, request), SHARDS[0]
    entries = [LogEntry(1 + seq // 4, seq, b"%02d" % seq * 50, 0) for seq in range(1, 13)]

    def at(seq: int) -> Position:
        return Position(entries[seq - 1].epoch, seq, 0) if seq else LOG_START

    held.store.stage(shard, 1, at(10), [(1, 1, b"row")])
    held.store.write([ShardWrite(shard, install=1)])
    held.store.write([ShardWrite(shard, entries=entries[10:])])
    assert not held.store.prepend(shard, at(9), Earlier(at(5), entries[5:9], []))
    assert not held.store.prepend(SHARDS[1], at(10), Earlier(at(5), entries[5:10], []))
    assert held.store.prepend(shard, at(10), Earlier(at(5), entries[5:10], [(10, b"late")]))
    assert held.store.prepend(shard, at(5), Earlier(at(0), entries[:5], [(4, b"early")]))
    for _ in range(2):
        assert held.store.read_log(shard, 0, 99, 1 << 30) == entries
        assert held.store.log_epochs(shard) == [at(1), at(4), at(8), at(12)]
        assert held.store.read_outcomes(shard, 0, 99) == [b"early", b"late"]
        assert sum(size for _, size in held.store.log_sizes(shard, 0, 10)) == 1_000
        assert [record.log_start for record in held.store.read_records()] == [LOG_START]
        held.restart(cleanly=True)
    held.close()
