"""A rebuilt store keeps no log whose outcomes are lost."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from shadow_nodes.core.replica_checkpoints import make_checkpoint
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.rebuilding import copy_readable
from shadowq.protocol.commands import Send
from tests.unit.shadow_nodes.core.test_logged_outcomes import SHARD, Shard, apply_examples


@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_log_goes_with_its_outcomes_and_the_messages_stay(tmp_path, is_damaged):
    with closing(LogStore(tmp_path / "old")) as store:
        shard = Shard(store)
        apply_examples(shard)
        make_checkpoint(shard.replica, trim_log=False)
        shard.write()
        checkpoint, rows = shard.replica.checkpoint, list(store.read_rows(SHARD))
        shard.do(Send([]))
        store._fold()
    with closing(sqlite3.connect(tmp_path / "old" / "store.db")) as database, database:
        assert database.execute("UPDATE outcomes SET crc = crc + ?", [is_damaged]).rowcount
    with closing(LogStore(tmp_path / "old", salvaging=True)) as store:
        assert copy_readable(store, tmp_path / "new")
    with closing(LogStore(tmp_path / "new")) as copy:
        (record,) = copy.read_records()
        assert (record.log_start.seq, record.last.seq) == (checkpoint.seq * is_damaged, shard.seq)
        assert list(copy.read_rows(SHARD)) == rows
