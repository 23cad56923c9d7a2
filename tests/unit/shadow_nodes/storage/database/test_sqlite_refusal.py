"""Stores that this release cannot read, without proof of damage: they are refused, and stay intact."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.core.store_interface import Checkpoint, LogEntry, RowChanges, ShardWrite
from shadow_nodes.storage.copying import read_store
from shadow_nodes.storage.data_directory import CONDEMNED, DATABASE, MARK, WAL
from shadow_nodes.storage.database import sqlite_files
from shadow_nodes.storage.database.tables import seal
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.opening import open_or_replace
from shadowq.protocol.commands import Entry, encode
from shadowq.protocol.errors import CorruptError, DamagedError, UnreadableError
from shadowq.protocol.node_messages import Position, Token
from tests.old_store import OldStore
from tests.unit.shadow_nodes.node_harness import files_in

SHARD = "00000000000000aa/0"
ENTRIES = [LogEntry(1, seq, encode(Entry(1, seq, 1_000, [], [])), 0) for seq in range(1, 101)]


def make_store(path_dir: Path, write: ShardWrite | None = None) -> str:
    """Makes a store with a hundred entries, as a killed process leaves it. Returns its incarnation."""
    store = OldStore(path_dir / "live")
    store.write([write or ShardWrite(SHARD, promised=Token(1, 1), entries=ENTRIES, commit_seq=100)])
    for name in (DATABASE, WAL, MARK):
        shutil.copy(path_dir / "live" / name, path_dir / name)
    store.close()
    shutil.rmtree(path_dir / "live")
    return store.identity.incarnation


def assert_all_there(path_dir: Path, incarnation: str) -> None:
    store, replaced = open_or_replace(path_dir)
    assert (replaced, store.identity.incarnation) == (None, incarnation)
    assert store.read_log(SHARD, 0, 1 << 60, 1 << 60) == ENTRIES
    store.close()


def assert_refused(path_dir: Path, match: str) -> None:
    before = files_in(path_dir)
    for _ in range(2):
        with pytest.raises(UnreadableError, match=match):
            open_or_replace(path_dir)
        assert files_in(path_dir) == before


def change(path_dir: Path, folded: bool, *statements: str) -> None:
    """Changes the database as another program. Unless ``folded``, the change is only in the write-ahead log."""
    with closing(sqlite3.connect(path_dir / DATABASE, isolation_level=None)) as connection:
        for statement in statements:
            connection.execute(statement)
        if not folded:
            files = files_in(path_dir)
    if not folded:
        for name, content in files.items():
            (path_dir / name).write_bytes(content)
    else:
        (path_dir / MARK).write_bytes(sqlite_files.encode_mark(sqlite_files.MarkValue(sqlite_files.LogState.EMPTY)))


FORMAT = "PRAGMA user_version = "
NEW_TABLE = "CREATE TABLE next_version(id INTEGER PRIMARY KEY)"


@pytest.mark.parametrize("folded", [True, False])
@pytest.mark.parametrize(
    ("change_to", "change_back", "reason"),
    [
        (FORMAT + "99", FORMAT + "2", "has format 99, and this release reads format"),
        (FORMAT + "0", FORMAT + "2", "has format 0, and this release reads format"),
        ("PRAGMA application_id = 7", f"PRAGMA application_id = {sqlite_files.APPLICATION_ID}", "not the database of"),
        (NEW_TABLE, "DROP TABLE next_version", "tables in store.db differ"),
    ],
)
def test_a_store_of_another_release_is_refused(
    tmp_path: Path, folded: bool, change_to: str, change_back: str, reason: str
) -> None:
    incarnation = make_store(tmp_path)
    change(tmp_path, folded, change_to)
    assert_refused(tmp_path, reason)
    change(tmp_path, folded, change_back)
    assert_all_there(tmp_path, incarnation)


def test_the_format_is_checked_before_everything_else(tmp_path: Path) -> None:
    """Another release may use other marks, other log frames, and another proof of damage."""
    make_store(tmp_path)
    change(tmp_path, False, FORMAT + "99")
    log = bytearray((tmp_path / WAL).read_bytes())
    log += log[32 : 32 + 2 * 4120]
    (tmp_path / WAL).write_bytes(log)
    (tmp_path / MARK).write_bytes(b"a mark of another kind, for example a longer one")
    (tmp_path / CONDEMNED).write_bytes(b"")
    assert_refused(tmp_path, "has format 99")
    (tmp_path / MARK).unlink()
    assert_refused(tmp_path, "has format 99")


def test_a_table_that_this_sqlite_cannot_parse_is_refused(tmp_path: Path) -> None:
    """SQLite itself reports the whole database as malformed."""
    make_store(tmp_path)
    future = "UPDATE sqlite_schema SET sql = 'CREATE TABLE more(id) FUTURISTIC' WHERE name = 'more'"
    change(tmp_path, True, "CREATE TABLE more(id)", "PRAGMA writable_schema = ON", future)
    with closing(sqlite3.connect(tmp_path / DATABASE)) as connection, pytest.raises(sqlite3.DatabaseError) as caught:
        connection.execute("SELECT * FROM meta")
    assert caught.value.sqlite_errorcode == sqlite3.SQLITE_CORRUPT
    assert_refused(tmp_path, "tables in store.db differ")


def test_an_intact_row_that_cannot_be_decoded_is_refused(tmp_path: Path) -> None:
    make_store(tmp_path)
    body = seal("meta", 1, b"\xa3new")
    change(tmp_path, True, f"UPDATE meta SET body = x'{body.hex()}'")
    assert_refused(tmp_path, "cannot be decoded")


@pytest.mark.parametrize("name", [DATABASE, WAL, MARK])
def test_a_store_without_one_of_its_files_is_refused(tmp_path: Path, name: str) -> None:
    incarnation = make_store(tmp_path)
    content = (tmp_path / name).read_bytes()
    (tmp_path / name).unlink()
    assert_refused(tmp_path, f"{name} is missing")
    (tmp_path / name).write_bytes(content)
    assert_all_there(tmp_path, incarnation)


def test_a_database_without_its_other_files_is_refused(tmp_path: Path) -> None:
    make_store(tmp_path)
    (tmp_path / WAL).unlink()
    (tmp_path / MARK).unlink()
    assert_refused(tmp_path, "mark is missing")


# --- errors that the state machine finds in rows and entries


def bad_entry() -> ShardWrite:
    return ShardWrite(SHARD, entries=[*ENTRIES[:5], LogEntry(1, 6, b"\x93a command of tomorrow", 0)], commit_seq=3)


def bad_row() -> ShardWrite:
    checkpoint = Checkpoint(Position(1, 50, 0), RowChanges([(99, 1, b"a row of tomorrow")]))
    return ShardWrite(SHARD, entries=ENTRIES, commit_seq=100, checkpoint=checkpoint)


@pytest.mark.parametrize(
    ("write", "reason"), [(bad_entry, "log entry 6 cannot be decoded"), (bad_row, "row .* unknown kind")]
)
def test_rows_and_entries_that_the_state_machine_cannot_read_are_refused(
    tmp_path: Path, write: Callable[[], ShardWrite], reason: str
) -> None:
    """It is only noticed when the replicas are loaded. Nothing may have been changed before."""
    with closing(LogStore(tmp_path)) as store:
        store.write([write()])
    incarnation = store.identity.incarnation
    before = files_in(tmp_path)
    store, _ = open_or_replace(tmp_path)
    with pytest.raises(UnreadableError, match=reason):
        NodeCore(NodeConfig("n", "r", "c", 1 << 20), store)
    store.close()
    assert files_in(tmp_path) == before
    store, replaced = open_or_replace(tmp_path)
    assert (replaced, store.identity.incarnation) == (None, incarnation)
    store.close()


def test_a_wrong_checksum_proves_damage(tmp_path: Path) -> None:
    make_store(tmp_path)
    change(tmp_path, True, "UPDATE log SET data = x'00' WHERE id = 7")
    with closing(OldStore(tmp_path)) as store, pytest.raises(DamagedError, match="log entry 7 is damaged"):
        read_store(store)
    for statement in ("UPDATE log SET data = 7 WHERE id = 7", "UPDATE log SET data = 'text' WHERE id = 7"):
        change(tmp_path, True, statement)
        with closing(OldStore(tmp_path)) as store, pytest.raises(CorruptError, match="log entry 7 is damaged"):
            read_store(store)


# --- errors of the system


def sqlite_error(name: str) -> sqlite3.Error:
    error = sqlite3.OperationalError(name)
    error.sqlite_errorcode = getattr(sqlite3, name)
    return error


class Failing:
    """A connection that fails to fold the log."""

    def __init__(self, connection: sqlite3.Connection, error: Exception) -> None:
        self._connection = connection
        self._error = error

    def __getattr__(self, name: str) -> object:
        return getattr(self._connection, name)

    def execute(self, statement: str, *parameters: object) -> sqlite3.Cursor:
        if "wal_checkpoint" in statement:
            raise self._error
        return self._connection.execute(statement, *parameters)


@pytest.mark.parametrize(
    "error", [sqlite_error("SQLITE_IOERR_FSYNC"), sqlite_error("SQLITE_INTERNAL"), OSError(5, "EIO"), MemoryError()]
)
def test_an_error_while_the_log_is_folded_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    """The log is still needed. The next opening continues with it, and notices if somebody has deleted it."""
    incarnation = make_store(tmp_path)
    before = files_in(tmp_path)

    connect = sqlite_files.connect
    with monkeypatch.context() as patch:
        patch.setattr(sqlite_files, "connect", lambda path, writing: Failing(connect(path, writing), error))
        store = OldStore(tmp_path)
        with pytest.raises((OSError, MemoryError, UnreadableError)):
            store.start_writing()
        store.close()
    assert files_in(tmp_path) == before
    log = (tmp_path / WAL).read_bytes()
    (tmp_path / WAL).unlink()
    assert_refused(tmp_path, f"{WAL} is missing")
    (tmp_path / WAL).write_bytes(log)
    assert_all_there(tmp_path, incarnation)


def test_a_disk_that_is_full_when_the_node_stops_loses_nothing(tmp_path: Path) -> None:
    """If somebody deletes the log to free space, acknowledged entries are missing, and the store is refused."""
    store = OldStore(tmp_path)
    store.write([ShardWrite(SHARD, entries=ENTRIES)])
    store._writer = Failing(store._writer, sqlite_error("SQLITE_FULL"))
    with pytest.raises(OSError, match="SQLITE_FULL"):
        store.close()
    log = (tmp_path / WAL).read_bytes()
    (tmp_path / WAL).unlink()
    assert_refused(tmp_path, f"{WAL} is missing")
    (tmp_path / WAL).write_bytes(log)
    assert_all_there(tmp_path, store.identity.incarnation)


def test_a_store_does_not_open_while_another_program_reads_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    incarnation = make_store(tmp_path)
    connect = sqlite_files.connect

    def connect_without_waiting(path: Path, writing: bool, *, shrinks: bool = False) -> sqlite3.Connection:
        connection = connect(path, writing, shrinks=shrinks)
        connection.execute("PRAGMA busy_timeout = 0")
        return connection

    monkeypatch.setattr(sqlite_files, "connect", connect_without_waiting)
    with closing(sqlite3.connect(tmp_path / DATABASE, isolation_level=None)) as other:
        other.execute("BEGIN")
        other.execute("SELECT count(*) FROM log").fetchone()
        store = OldStore(tmp_path)
        with pytest.raises(OSError, match="another program"):
            store.start_writing()
        store.close()
        other.execute("ROLLBACK")
    assert not (tmp_path / WAL).exists(), "the other program closed the database last, so SQLite has folded the log"
    assert_all_there(tmp_path, incarnation)


WITHOUT_MEMORY = """
import resource, sys, urllib.request  # Path.as_uri would import the last one later
from pathlib import Path
from shadow_nodes.storage.old_formats.log_in_database import LogInDatabaseStore

def limit(more):
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + more, resource.RLIM_INFINITY))

if sys.argv[2] == "reading":
    store = LogInDatabaseStore(sys.argv[1])
    limit(4_000_000)
    try:
        store.read_log("a/0", 0, 5, 1 << 60)
    except MemoryError:
        print("no memory")
else:
    limit(0)  # not even for the wal-index
    try:
        LogInDatabaseStore(sys.argv[1])
    except (MemoryError, OSError):
        print("no memory")
"""


@pytest.mark.parametrize("when", ["opening", "reading"])
def test_a_failed_allocation_does_not_condemn_the_store(tmp_path: Path, when: str) -> None:
    entries = [LogEntry(1, seq, os.urandom(3_000_000), 0) for seq in range(1, 6)]
    store = OldStore(tmp_path)
    store.write([ShardWrite("a/0", entries=entries, commit_seq=5)])
    store.close()
    command = [sys.executable, "-c", WITHOUT_MEMORY, str(tmp_path), when]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert output == "no memory\n"
    again, replaced = open_or_replace(tmp_path)
    assert (replaced, again.identity.incarnation) == (None, store.identity.incarnation)
    assert again.read_log("a/0", 0, 5, 1 << 60) == entries
    again.close()


def test_a_database_that_has_just_outgrown_1_gib_lacks_no_page(tmp_path: Path) -> None:
    """The new pages are in the log, except the one that SQLite never writes."""
    from shadow_nodes.storage.database.sqlite_files import _refuse_part_of_database
    from shadow_nodes.storage.database.wal_scan import NO_WAL

    OldStore(tmp_path).close()
    with (tmp_path / DATABASE).open("r+b") as file:
        file.truncate(1 << 30)
    _refuse_part_of_database(tmp_path / DATABASE, NO_WAL._replace(pages=262_146, page_numbers={262_146}))
