"""Connections break, servers crash and standbys take over. A write happens once, and none is lost unnoticed."""

from __future__ import annotations

import dataclasses
import random
import signal
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from shadow_nodes.core.store_interface import Checkpoint, LateRow, LogEntry, RowChanges, ShardWrite, Store
from shadow_nodes.storage.memory import MemoryStore
from shadow_nodes.storage.postgres import connection, database
from shadow_nodes.storage.postgres.connection import Connection, DatabaseUnavailableError, Statement
from shadow_nodes.storage.postgres.mark import MARK_FILE
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.node_messages import LOG_START
from tests.postgres_server import PASSWORD, USER, PostgresServer
from tests.unit.shadow_nodes.storage.postgres.site import DATABASE, Site
from tests.unit.shadow_nodes.storage.stored import SHARDS, contents, write_some
from tests.waiting import wait_for

A = SHARDS[0]
END_SESSIONS = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{USER}'"


def append(store: Store, seq: int) -> None:
    store.write([ShardWrite(A, entries=[LogEntry(1, seq, b"x", 0)])])


def seqs(store: Store) -> list[int]:
    return [entry.seq for entry in store.read_log(A, 0, 99, 99)]


@pytest.mark.usefixtures("no_housekeeping")
@pytest.mark.parametrize("first_attempt", ["lost", "committed", "commits later"])
def test_a_write_with_an_unknown_outcome_happens_once(
    site: Site, monkeypatch: pytest.MonkeyPatch, first_attempt: str
) -> None:
    """A read would not see a transaction that commits later. It is in a session that the store cannot end."""
    store, run = site.open(), Connection.run
    append(store, 1)
    late = site.enter_context(closing(Connection(site.location, "a proxy")))

    def break_once(self: Connection, statements: Sequence[Statement]) -> None:
        monkeypatch.setattr(Connection, "run", run)
        if first_attempt == "committed":
            self.run(statements)
        elif first_attempt == "commits later":
            late.run([("BEGIN", ()), *statements])
        raise DatabaseUnavailableError("no answer")

    monkeypatch.setattr(Connection, "run", break_once)
    with ThreadPoolExecutor() as threads:
        written = threads.submit(append, store, 2)
        if first_attempt == "commits later":
            wait_for(lambda: site.sql("SELECT 1 FROM pg_locks WHERE NOT granted"), 30)
            late.query("COMMIT")
        written.result()
    append(store, 3)
    store.close()
    assert seqs(site.open()) == [1, 2, 3]


@pytest.mark.usefixtures("no_housekeeping")
def test_a_row_that_moves_to_a_new_kind_is_found_before_its_write_returns(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer to the commit is lost, so the late row is made again. Another thread may read at that time, too."""
    store, run = site.open(), Connection.run
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, RowChanges(puts=[(6, 1, b"content")])))])
    found: list[bytes | None] = []

    def make() -> bytes:
        found.append(store.read_row(A, 6, 1) or store.read_row(A, 2, 1))
        return b"content"

    def break_once(self: Connection, statements: Sequence[Statement]) -> None:
        monkeypatch.setattr(Connection, "run", run)
        self.run(statements)
        raise DatabaseUnavailableError("no answer")

    monkeypatch.setattr(Connection, "run", break_once)
    changes = RowChanges(deletes=[(6, 1)], late=[LateRow(2, 1, make)])
    store.write([ShardWrite(A, checkpoint=Checkpoint(LOG_START, changes))])
    assert found == [b"content", b"content"]


@pytest.mark.usefixtures("no_housekeeping")
def test_only_one_process_writes(site: Site, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    first = site.open()
    append(first, 1)
    site.path_dir = tmp_path / "another machine"
    with monkeypatch.context() as patch:
        patch.setattr(database, "LOCK_SECONDS_MAX", 0)
        with pytest.raises(ConfigError, match="in use by another node process"):
            site.open()
    site.sql(END_SESSIONS)
    second = site.open()
    second.start_writing()
    with pytest.raises(OSError, match="another process has written"):
        append(first, 2)
    assert site.sql("SELECT key FROM shadowq.log") == [(1,)]
    append(second, 2)


def test_the_password_is_read_again_for_each_connection(site: Site, tmp_path: Path) -> None:
    path = tmp_path / "password"
    path.write_text(PASSWORD)
    site.location = dataclasses.replace(site.location, password_file=path)
    store = site.open()
    site.callback(site.sql, f"ALTER USER {USER} PASSWORD $${PASSWORD}$$")
    site.sql(f"ALTER USER {USER} PASSWORD 'rotated'")
    path.write_text("rotated\n")
    site.sql(END_SESSIONS)
    append(store, 1)
    assert seqs(store) == [1]


def test_an_interrupted_snapshot_leaves_the_store_in_use(site: Site) -> None:
    store = site.open()
    write_some(store, 0)
    _, chunks = store.snapshot(SHARDS[3], 1)
    site.sql(END_SESSIONS)
    with pytest.raises(ConnectionResetError):
        list(chunks)
    write_some(store, 1)


def test_a_restored_database_is_a_new_incarnation_with_its_data(site: Site) -> None:
    """The timeline is the same: only the mark shows it."""
    store = site.open()
    append(store, 1)
    store.close()
    site.server.sql(f"CREATE DATABASE backup TEMPLATE {DATABASE}")
    append(site.open(), 2)
    site.close()
    site.location = site.server.location("backup")
    restored = site.open()
    assert [former.incarnation for former in restored.identity.former] == [store.identity.incarnation]
    assert restored.identity.incarnation.startswith(f"{store.identity.incarnation}+")
    assert seqs(restored) == [1]
    restored.start_writing()
    restored.close()
    assert site.open().identity == restored.identity
    site.close()
    site.location = site.server.location(DATABASE)  # it lacks what the backup has promised meanwhile
    assert site.open().identity.incarnation not in {store.identity.incarnation, restored.identity.incarnation}


@pytest.mark.long
def test_nothing_is_lost_or_doubled_while_sessions_end_and_the_server_crashes(site: Site) -> None:
    store, model, chance = site.open(), MemoryStore("model"), random.Random(1)
    with ThreadPoolExecutor() as threads:
        for round_ in range(300):
            written = threads.submit(write_some, store, round_)
            read = threads.submit(store.read_log, A, 0, 1 << 60, 1 << 60)
            if round_ % 100 == 50:
                site.server.crash()
                site.server.start()
            elif chance.random() < 0.5:
                site.sql(END_SESSIONS)
            written.result()
            read.result()
            write_some(model, round_)
    store.close()
    again = site.open()
    assert (again.identity, contents(again)) == (store.identity, contents(model))


@pytest.fixture
def pair(primary: PostgresServer, tmp_path: Path) -> Iterator[tuple[Site, Store, PostgresServer]]:
    """A store with one entry, which the standby has, too."""
    with Site(primary, tmp_path) as site:
        append(site.open(), 1)
        site.close()
        with PostgresServer(primary) as standby:
            site.location = primary.location(DATABASE, standby)
            yield site, site.open(), standby


@pytest.mark.long
@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_a_running_store_goes_on_with_a_standby_that_has_everything(
    pair: tuple[Site, Store, PostgresServer], monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    site, store, standby = pair
    monkeypatch.setattr(connection, "SILENCE_SECONDS_MAX", 3)
    site.server.wait_for_standby()
    append(store, 2)
    assert seqs(store) == [1, 2]
    site.server.crash() if fault == "crash" else site.server.signal_all(signal.SIGSTOP)
    standby.promote()
    wait_for(lambda: standby.sql("SELECT 1 FROM shadowq.store WHERE timeline LIKE '%/00000002'", DATABASE), 60)
    append(store, 3)
    assert seqs(store) == [1, 2, 3]
    store.close()
    assert site.open().identity == store.identity


@pytest.mark.long
@pytest.mark.usefixtures("no_housekeeping")
@pytest.mark.parametrize("noticed_by", ["write", "read", "timeline"])
def test_a_standby_that_lacks_a_write_is_noticed(pair: tuple[Site, Store, PostgresServer], noticed_by: str) -> None:
    site, store, standby = pair
    standby.fall_behind()
    append(store, 2)
    site.server.crash()
    standby.promote()
    if noticed_by == "timeline":
        (site.path_dir / MARK_FILE).unlink()
    else:
        with pytest.raises(OSError, match="lacks the last 2 transactions"):
            append(store, 3) if noticed_by == "write" else seqs(store)
    store.close()
    again = site.open()
    assert again.identity.incarnation != store.identity.incarnation
    assert seqs(again) == [1]


@pytest.mark.long
def test_a_commit_that_the_synchronous_standby_lacks_is_not_acknowledged(
    pair: tuple[Site, Store, PostgresServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once its session is ended, the commit can be read. Only another write waits for the standby."""
    site, store, standby = pair
    site.server.wait_for_standby()
    store.start_writing()
    standby.fall_behind()
    monkeypatch.setattr(connection, "SILENCE_SECONDS_MAX", 1)
    monkeypatch.setattr(database, "OUTAGE_SECONDS_MAX", 5)
    with pytest.raises(OSError, match="has not answered"):
        append(store, 2)
    assert site.sql("SELECT max(key) FROM shadowq.log") == [(2,)]
