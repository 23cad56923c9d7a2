"""Only proven damage puts a store aside. Anything else that is wrong with a database stops the node, and keeps all."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from shadow_nodes.core.integrity.checked_store import CheckedStore
from shadow_nodes.core.store_interface import Checkpoint, LogEntry, RowChanges, ShardWrite, Store
from shadowq.protocol.errors import ConfigError, CorruptError, DamagedError, NoRoomError, UnreadableError
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Position
from tests.small_disks import DISK_BYTES, small_disks
from tests.unit.shadow_nodes.storage.postgres.site import Site
from tests.unit.shadow_nodes.storage.stored import SHARDS, contents, write_some
from tests.unit.shadow_nodes.storage.test_encrypted_store import MARK, NEW, Keyed

pytestmark = pytest.mark.usefixtures("no_housekeeping")

A, B = SHARDS[:2]
ROWS = [(1, key, b"row %d" % key) for key in range(10)]


def fill(site: Site) -> str:
    """Returns the incarnation."""
    store = site.open()
    checkpoint = Checkpoint(Position(1, 2, 0), RowChanges(ROWS), [(2, b"outcomes")])
    store.write([ShardWrite(A, entries=[LogEntry(1, seq, b"entry", 0) for seq in (1, 2, 3)], checkpoint=checkpoint)])
    store.close()
    return store.identity.incarnation


def read_all(store: Store) -> None:
    store = CheckedStore(store)
    store.read_log(A, 0, 9, MIB)
    store.read_outcomes(A, 0, 9)
    list(store.snapshot(A, MIB)[1])


def assert_put_aside(site: Site, incarnation: str) -> None:
    store = site.open()
    if site.replaced is None:
        with pytest.raises(CorruptError):
            read_all(store)
        with pytest.raises(CorruptError):
            store.write([ShardWrite(A, commit_seq=1)])
        store.close()
        store = site.open()
    assert "shadowq_corrupt_1" in str(site.replaced)
    assert store.read_records() == []
    assert not store.identity.incarnation.startswith(incarnation)
    assert site.sql("SELECT 1 FROM shadowq_corrupt_1.log")


def flip(table: str, column: str, where: str = "true") -> str:
    return f"UPDATE shadowq.{table} SET {column} = set_bit({column}, 35, 1 - get_bit({column}, 35)) WHERE {where}"


@pytest.mark.parametrize(
    "damage",
    [
        flip("log", "value", "kind = -1 AND key = 2"),
        flip("log", "value", "kind = -2"),
        flip("rows", "value", "key = 4"),
        "UPDATE shadowq.rows SET key = 44 WHERE key = 4",
    ],
)
def test_a_damaged_value_leaves_the_store_in_use(site: Site, damage: str) -> None:
    fill(site)
    site.sql(damage)
    store = site.open()
    with pytest.raises(DamagedError):
        read_all(store)
    store.rewrite(A, [LogEntry(1, 2, b"entry", 0)], ROWS)
    assert [entry.data for entry in store.read_log(A, 0, 9, MIB)] == [b"entry"] * 3
    assert set(ROWS) <= set(store.read_rows(A))


@pytest.mark.parametrize("damage", [flip("store", "identity"), flip("shards", "record")])
def test_a_damaged_store_is_put_aside_and_kept(site: Site, damage: str) -> None:
    incarnation = fill(site)
    site.sql(damage)
    assert_put_aside(site, incarnation)


@pytest.mark.parametrize(
    ("lost", "read"),
    [
        ("rows WHERE key = 4", read_all),
        ("rows WHERE key = 4", contents),
        ("log WHERE key = 1", read_all),
        ("log WHERE key = 3", read_all),
    ],
)
def test_a_missing_row_stops_the_store_and_is_no_proof(site: Site, lost: str, read: Callable[[Store], object]) -> None:
    incarnation = fill(site)
    site.sql(f"DELETE FROM shadowq.{lost}")
    with pytest.raises(UnreadableError, match=r"missing|lacks"):
        read(site.open())
    site.close()
    assert site.open().identity.incarnation == incarnation


@pytest.mark.long
def test_a_flipped_bit_in_the_servers_file_is_noticed(site: Site) -> None:
    fill(site)
    path = site.server.data / site.sql("SELECT pg_relation_filepath('shadowq.rows')")[0][0]
    site.sql("CHECKPOINT")
    site.server.crash()
    path.write_bytes(path.read_bytes().replace(b"row 4", b"row 5"))
    site.server.start()
    with pytest.raises(CorruptError):
        read_all(site.open())


@pytest.mark.parametrize(
    ("change", "undo", "said"),
    [
        ("UPDATE shadowq.store SET format = 2", "UPDATE shadowq.store SET format = 1", "its format is 2, not 1"),
        ("ALTER TABLE shadowq.rows RENAME TO x", "ALTER TABLE shadowq.x RENAME TO rows", "does not exist"),
        (  # as while pg_restore or logical replication fills the tables
            "CREATE TABLE shadowq.x AS TABLE shadowq.shards; DELETE FROM shadowq.shards",
            "INSERT INTO shadowq.shards TABLE shadowq.x",
            "the record of a shard is missing",
        ),
        ("ALTER TABLE shadowq.log SET UNLOGGED", "ALTER TABLE shadowq.log SET LOGGED", "a crash empties it"),
        ("ALTER SCHEMA shadowq RENAME TO x", "ALTER SCHEMA x RENAME TO shadowq", "but this node had one"),
        ("REVOKE ALL ON shadowq.shards FROM shadowq", "GRANT ALL ON shadowq.shards TO shadowq", "must own the schema"),
        (
            "UPDATE shadowq.store SET node = 'n2', damage = 'x'",
            "UPDATE shadowq.store SET node = 'n1', damage = ''",
            "belongs to node n2",
        ),
    ],
)
def test_a_doubt_is_refused_and_changes_nothing(site: Site, change: str, undo: str, said: str) -> None:
    fill(site)
    before = site.sql("TABLE shadowq.store")
    site.sql(change)
    with pytest.raises((ConfigError, UnreadableError), match=said):
        site.open()
    site.sql(undo)
    read_all(site.open())
    assert site.sql("TABLE shadowq.store") == before


@pytest.mark.long
def test_a_write_that_found_the_disk_full_can_be_repeated(site: Site) -> None:
    store, disk = site.open(), site.server.folder / "small"
    with small_disks(disk):
        shutil.chown(disk, "nobody")
        site.sql(f"CREATE TABLESPACE small LOCATION '{disk}'")
        site.sql("ALTER TABLE shadowq.log SET TABLESPACE small")
        write_some(store, 0)
        before = contents(store)
        (disk / "ballast").write_bytes(bytes(DISK_BYTES - MIB))
        entries = [LogEntry(1, 4, bytes(2 * MIB), 0)]
        writes = [ShardWrite(B, erase=True), ShardWrite(A, entries=entries)]
        with pytest.raises(NoRoomError):
            store.write(writes)
        assert contents(store) == before
        (disk / "ballast").unlink()
        store.write(writes)
        store.close()
        assert site.open().read_log(A, 3, 4, 1) == entries
        site.sql("DROP SCHEMA shadowq CASCADE")
        site.sql("DROP TABLESPACE small")


def test_encryption_rewrites_every_value(site: Site, tmp_path: Path) -> None:
    Keyed(site.open(), tmp_path / "key").fill()
    site.close()
    node = Keyed(site.open(), tmp_path / "key", NEW)
    list(node.scrub())
    assert not node.encrypted.needs_rekeying
    assert node.has_all()
    values = site.sql("SELECT value FROM shadowq.rows UNION ALL SELECT value FROM shadowq.log")
    assert not any(MARK.encode() in value for (value,) in values)
    assert site.sql("SELECT body FROM shadowq.jobs") == []
