"""A LogStore against the contract test's model, through crashes at every durable step, full disks and compaction.

Model: a seed decides a history: what is written, when the disk is full, and after which durable step a crash comes.
What the crash leaves is opened. It has the write that was under way as a whole, or not at all. The history goes on with
it, or with the store that did not crash.
One seed always gives one history. To replay one: ``pytest tests/unit/shadow_nodes/storage -k "test_seeds[17]"``.
``make test-long`` runs more of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.store_interface import Row, ShardWrite
from shadow_nodes.storage import log_store, write_buffer
from shadow_nodes.storage.database import sqlite
from shadow_nodes.storage.log import segments
from shadow_nodes.storage.log_store import LogStore
from shadowq.protocol.errors import NoRoomError
from shadowq.protocol.node_messages import Position
from tests.unit.shadow_nodes.storage.disturbed_disk import DisturbedDisk
from tests.unit.shadow_nodes.storage.stored import assert_references_are_right
from tests.unit.shadow_nodes.storage.test_contract import SHARDS, Model, assert_same, make_write

SEEDS = range(1, 101)
SHORT_SEEDS = range(4, 8)
"""``make test`` runs these. Seed 6 notices it if segments go while rows refer to them."""
STEPS = 120
RECLAIMS_MAX = 1_000
"""So often, at most, a store reclaims space until it has none left to reclaim."""
SNAPSHOTS_MAX = 2
"""Snapshots that are read while the history goes on."""
WRITES = ["append"] * 5 + ["checkpoint"] * 3 + ["trim"] * 2 + ["cut", "drop", "promise"]
RARE_WRITES = ["erase", "install"]
"""They empty a shard. Some histories have none, so that their shards grow."""
OTHER_STEPS = ["reclaim_space", "reclaim_space", "write_two", "restart", "begin_snapshot", "read", *["stage"] * 3]

Models = dict[str, Model]


def copied(models: Models) -> Models:
    return {shard: model.copy() for shard, model in models.items()}


def go_back(models: Models, store: LogStore) -> None:
    """A crash may have undone the last checkpoints."""
    assert {record.shard for record in store.read_records()} == set(models)
    for model in models.values():
        model.go_back(store)


class Copy(NamedTuple):
    """A snapshot that is staged while the history goes on."""

    shard: str
    number: int
    rows: list[Row]


class History:
    """``models`` say what the store has to return."""

    def __init__(self, disk: DisturbedDisk, chance: Random) -> None:
        self.disk, self.chance = disk, chance
        self.store = LogStore(disk.path_dir)
        self.models: Models = {}
        self.snapshots: list[tuple[list[Row], Iterator[list[Row]]]] = []
        """The rows that each one has, and the rest of it."""
        self.copy: Copy | None = None
        self.steps = WRITES + OTHER_STEPS + RARE_WRITES * chance.randrange(2)
        self.number = 0

    def run(self) -> None:
        for self.number in range(1, STEPS + 1):
            name = self.chance.choice(self.steps)
            if name in OTHER_STEPS:
                getattr(self, name)()
            else:
                self.write([(name, self.chance.randrange(len(SHARDS)))])
            if self.chance.random() < 0.05:  # not always: reading rows folds them
                assert_same(self.store, self.models)
        while self.snapshots:
            self.finish_snapshot()
        self.reclaim_everything()
        assert_same(self.store, self.models)

    # --- steps that change the store -------------------------------------------------------------------------------

    def write_two(self) -> None:
        self.write([(self.chance.choice(WRITES), which) for which in self.chance.sample(range(len(SHARDS)), 2)])

    def write(self, steps: list[tuple[str, int]]) -> None:
        """One write, of the named kind for each numbered shard."""
        before = copied(self.models)
        self.change(before, partial(self.store.write, [self.make_write(name, which) for name, which in steps]))

    def make_write(self, name: str, which: int) -> ShardWrite:
        step = (name, which, self.chance.randrange(31), self.chance.randrange(31))
        if name in RARE_WRITES and self.copy is not None and self.copy.shard == SHARDS[which]:
            self.give_up_copy()
        write = make_write(self.store, self.models, self.number, step)
        if name == "checkpoint" and self.chance.random() < 0.5:  # as nodes do
            model = self.models[write.shard]
            write.trim = model.record.checkpoint
            model.trim(write.trim)
        return write

    def stage(self) -> None:
        """Stages a chunk of the copy. Now and then, the copy is installed or given up instead."""
        copy = self.copy = self.copy or Copy(self.chance.choice(SHARDS), self.number, [])
        position, before = Position(1_000 * copy.number, 10_000 * copy.number, 0), copied(self.models)
        if copy.rows and self.chance.random() < 0.25:
            if self.chance.random() < 0.7:
                self.models[copy.shard] = before.get(copy.shard, Model(copy.shard)).installed(position, copy.rows)
                self.change(before, partial(self.store.write, [ShardWrite(copy.shard, install=copy.number)]))
            self.give_up_copy()
            return
        keys = range(len(copy.rows), len(copy.rows) + self.chance.randrange(1, 20))
        rows: list[Row] = [(Kind.CONTENT, key, self.chance.randbytes(self.chance.randrange(40))) for key in keys]

        def stage_rows() -> None:
            self.store.stage(copy.shard, copy.number, position, rows)
            copy.rows.extend(rows)

        self.change(before, stage_rows)

    def give_up_copy(self) -> None:
        if self.copy is not None:
            self.store.unstage(self.copy.shard, self.copy.number)
            self.copy = None

    def reclaim_space(self) -> None:
        self.change(copied(self.models), self.store.reclaim_space)

    def change(self, before: Models, call: Callable[[], object]) -> None:
        """A call that finds no room changes nothing."""
        after = self.models
        for model in after.values():
            model.remember()
        with self.disk.disturbing():
            try:
                self.store.start_writing()
                call()
            except NoRoomError:
                self.models = before
        if self.disk.crashed_dir is not None:
            self.examine_crash(self.disk.crashed_dir, [before, after])

    def examine_crash(self, crashed_dir: Path, possible: list[Models]) -> None:
        crashed = LogStore(crashed_dir)
        models = self.found_after_crash(crashed, possible)
        if self.chance.random() < 0.5:
            self.snapshots.clear()
            self.store.close()
            self.disk.go_on_after_crash()
            self.store, self.models, self.copy = crashed, models, None
        else:
            crashed.close()
            self.disk.forget_crash()

    def found_after_crash(self, crashed: LogStore, possible: list[Models]) -> Models:
        """The one of the possible states that the store is in."""
        differences = []
        for models in map(copied, possible):
            try:
                go_back(models, crashed)
                assert_same(crashed, models)
            except AssertionError as difference:
                differences.append(difference)
            else:
                return models
        raise ExceptionGroup(f"a crash {self.disk.crashed_at} left a state that never was", differences)

    def restart(self) -> None:
        """The store is closed, or killed: before that, or meanwhile."""
        self.snapshots.clear()
        self.copy = None
        if self.chance.random() < 0.5:
            self.disk.crash("before closing")
        else:
            with self.disk.disturbing():
                self.store.close()
        self.store.close()
        may_go_back = self.disk.crashed_dir is not None or self.disk.full_fraction > 0
        if self.disk.crashed_dir is not None:
            self.disk.go_on_after_crash()
        self.store = LogStore(self.disk.path_dir)
        if may_go_back:
            go_back(self.models, self.store)
        assert_same(self.store, self.models)

    def reclaim_everything(self) -> None:
        self.store.start_writing()
        for _ in range(RECLAIMS_MAX):
            if not self.store.has_space_to_reclaim:
                return
            self.store.reclaim_space()
        pytest.fail("the store reclaims space for ever")

    # --- steps that only read --------------------------------------------------------------------------------------

    def read(self) -> None:
        for shard, model in self.models.items():
            for kind, key in self.chance.sample(sorted(model.rows), min(5, len(model.rows))):
                assert self.store.read_row(shard, kind, key) == model.rows[kind, key]
        assert_references_are_right(self.store)

    def begin_snapshot(self) -> None:
        if not self.models:
            return
        shard = self.chance.choice(sorted(self.models))
        self.store.start_writing()
        record, chunks = self.store.snapshot(shard, 1)
        assert record.checkpoint == self.models[shard].record.checkpoint
        self.snapshots.append((self.models[shard].sorted_rows(), chunks))
        if len(self.snapshots) > SNAPSHOTS_MAX:
            self.finish_snapshot()

    def finish_snapshot(self) -> None:
        rows, chunks = self.snapshots.pop(0)
        assert [row for chunk in chunks for row in chunk] == rows


@pytest.fixture
def counted_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """How much space a call reclaims depends on the time that it takes. Here it is always two steps."""
    monkeypatch.setattr(sqlite, "time", SimpleNamespace(monotonic=count().__next__))
    monkeypatch.setattr(sqlite, "RECLAIM_SECONDS", 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [seed if seed in SHORT_SEEDS else pytest.param(seed, marks=pytest.mark.long) for seed in SEEDS]
)
def test_seeds(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, small_bounds: None, counted_time: None
) -> None:
    chance = Random(seed)
    monkeypatch.setattr(log_store, "DEAD_BYTES_MAX", chance.choice([0, 0, 2 * segments.SEGMENT_BYTES]))
    monkeypatch.setattr(log_store, "UNFOLDED_BYTES_MAX", chance.choice([20, 200, 2_000]) * write_buffer.CHANGE_BYTES)
    monkeypatch.setattr(segments, "THRIFTY_BYTES", chance.choice([0, 1 << 60]))
    disk = DisturbedDisk(tmp_path, chance, full_fraction=chance.choice([0, 0, 0.1, 0.4]))
    disk.watch(monkeypatch)
    history = History(disk, chance)
    try:
        history.run()
    finally:
        history.store.close()
