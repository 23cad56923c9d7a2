"""No call takes longer because a queue is deep."""

from __future__ import annotations

import pytest

from shadow_nodes.core.store_interface import Checkpoint, RowChanges, ShardWrite
from shadow_nodes.storage.postgres import tables
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import LOG_START
from tests.unit.shadow_nodes.storage.postgres.site import Site
from tests.unit.shadow_nodes.storage.stored import SHARDS
from tests.waiting import wait_for

pytestmark = pytest.mark.usefixtures("no_housekeeping")

A, B = SHARDS[:2]
ROWS = [(1, key, b"row %d" % key) for key in range(10)]


def test_drops_erases_and_opening_touch_no_rows_and_garbage_goes_by_pages(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tables, "PAGE_ROWS_MAX", 4)
    store = site.open()
    store.write([ShardWrite(shard, checkpoint=Checkpoint(LOG_START, RowChanges(ROWS))) for shard in (A, B)])
    store.stage(A, 1, LOG_START, ROWS)
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(drop=[(1, 9)]))), ShardWrite(B, erase=True)])
    store.close()
    store = site.open()
    assert list(store.snapshot(A, MIB)[1]) == [ROWS[9:]]
    left = len(site.sql("TABLE shadowq.rows"))
    assert left == 30
    while store.has_space_to_reclaim:
        store.reclaim_space()
        assert left - len(site.sql("TABLE shadowq.rows")) <= 4
        left = len(site.sql("TABLE shadowq.rows"))
    assert site.sql("SELECT key FROM shadowq.rows") == [(9,)]
    assert site.sql("SELECT row_count FROM shadowq.kinds") == [(1,)]
    assert site.sql("SELECT size_bytes FROM shadowq.store") == [(len(b"row 9") + tables.ROW_OVERHEAD_BYTES,)]


def test_the_server_reads_only_the_rows_that_are_asked_for(site: Site) -> None:
    """Its statistics say that the table is empty."""
    store = site.open()
    site.sql("VACUUM ANALYZE shadowq.rows")
    many = [(1, key, b"old") for key in range(1_000)]
    for changes in (RowChanges(many), RowChanges([(1, 900, b"new")], [(1, 901)])):
        store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, changes))])
    assert store.read_ahead(A, 1, [1, 900, 901], MIB) == {1: b"old", 900: b"new"}
    store.close()
    assert list(site.open().read_rows(A, without={1})) == []
    site.close()
    wait_for(lambda: not site.sql("SELECT 1 FROM pg_stat_activity WHERE usename = 'shadowq'"), 30)
    ((read,),) = site.sql("SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'rows'")
    assert 0 < read < 20


def test_rows_are_deleted_without_physical_addresses_too(site: Site) -> None:
    store = site.open()
    store._catalog.has_ctid = False
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(ROWS, [(1, 0), (1, 9)])))])
    assert list(store.read_rows(A)) == ROWS[1:9]
