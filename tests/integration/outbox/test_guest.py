"""The relay is a guest in the application's database, which must not notice it."""

import contextlib
import os
import sqlite3
import subprocess
import threading
import time
import warnings

import psycopg
import pytest

from shadowq import outbox
from shadowq.outbox import relay, session
from shadowq.outbox.database import OutboxError, database_at
from shadowq.outbox.relay import relaying
from shadowq.outbox.session import LockedError, Session
from shadowq.outbox.streams import UNREADABLE
from tests.integration.outbox.conftest import Db, new_postgres_url
from tests.postgres_server import USER, PostgresServer, programs
from tests.silent_relay import SilentRelay
from tests.waiting import wait_for

ASLEEP = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock'"


@pytest.fixture
def statements(monkeypatch):
    """It has all statements that sessions have run."""
    found, executed = [], Session._executed
    monkeypatch.setattr(Session, "_executed", lambda *given: found.append(given[1]) or executed(*given))
    return found


@pytest.fixture
def _quick_ticks(monkeypatch):
    monkeypatch.setattr(relay, "TICK_S", 0.05)


def test_serializable_transactions_commit(pg, server):
    server.create("q")
    pg.sql("CREATE TABLE prices AS SELECT 100 AS cents")
    url = f"{pg.url}?options=-cdefault_transaction_isolation%3Dserializable"
    with psycopg.connect(url) as checkout, psycopg.connect(url, autocommit=True) as office:
        checkout.execute("SELECT cents FROM prices")
        office.execute("UPDATE prices SET cents = 101")
        relay.relay_now(database_at(url), server._sender)
        outbox.send("q", "order", transaction=checkout)
    assert pg.waiting() == [("order", None)]


def test_a_migration_wins_a_deadlock_with_the_relay(pg):
    with pg.transaction() as migration, pg.session() as own:
        migration.execute("LOCK shadowq_outbox_streams")
        with pytest.raises(LockedError):
            own.change("DELETE FROM shadowq_outbox WHERE EXISTS (SELECT 1 FROM shadowq_outbox_streams)")
        migration.execute("LOCK shadowq_outbox NOWAIT")


def test_a_sleeping_relay_is_woken_by_a_commit_and_writes_nothing(pg, server, monkeypatch, statements):
    for name in ("POLL_SHARE", "ASLEEP_POLL_S_MAX", "REPORT_S"):  # Once it sleeps, only a notification finds a row.
        monkeypatch.setattr(relay, name, 10_000)
    monkeypatch.setattr(relay._Leader, "_sweep_rest_s", lambda _: 10_000)
    server.create("q")
    with relaying([pg.database], server._sender), psycopg.connect(pg.url, autocommit=True) as listener:
        listener.execute("LISTEN shadowq_outbox")
        for count in (1, 2):
            wait_for(lambda: pg.sql(ASLEEP), 30)
            pg.send("q", "wakes it")
            wait_for(lambda count=count: len(server.bodies("q")) == count, 30)
        assert len([*listener.notifies(timeout=30, stop_after=2), *listener.notifies(timeout=0.1)]) == 2
        settled = "SELECT 1 FROM shadowq_outbox_streams WHERE destination = '' AND position = 2"
        wait_for(lambda: pg.sql(ASLEEP) and pg.sql(settled), 30)
        statements.clear()
        time.sleep(1.5 * relay.TICK_S)
        assert [one for one in statements if not one.startswith("SELECT destination, min")] == []
        assert len(statements) <= 1


def test_a_relay_stays_awake_for_an_open_transaction_which_then_notifies_nobody(pg):
    with pg.transaction() as connection, pg.session() as own, psycopg.connect(pg.url, autocommit=True) as listener:
        listener.execute("LISTEN shadowq_outbox")
        outbox.send("q", "x", transaction=connection)
        sleep = relay.Sleep(own)
        assert not sleep.begin()
        connection.commit()
        assert sleep.begin()
        assert list(listener.notifies(timeout=0.1)) == []


def test_a_silent_connection_is_given_up(pg, postgres, monkeypatch):
    monkeypatch.setattr(session, "WATCH_S", 0.05)
    with SilentRelay(f"127.0.0.1:{postgres.port}") as proxy:
        url = pg.url.replace(f"127.0.0.1:{postgres.port}", proxy.address)
        with Session(database_at(url)) as own:
            assert own.rows("SELECT 1") == [(1,)]
            proxy.go_dark()
            own.patience_s = 0.1
            with pytest.raises(OutboxError, match="has not answered"):
                own.rows("SELECT 2")
            proxy.come_back()
            own.patience_s = 30
            assert own.rows("SELECT 3") == [(3,)]


@pytest.mark.usefixtures("_quick_ticks")
def test_a_standby_gets_one_connection_and_no_error_and_is_relayed_once_promoted(primary, server, statements, caplog):
    db = Db(new_postgres_url(primary))
    server.create("q")
    db.send("q", "waits")
    with PostgresServer(primary) as standby:
        url = db.url.replace(f":{primary.port}/", f":{standby.port}/")
        with relaying([database_at(url)], server._sender):
            wait_for(lambda: len(statements) > 3, 30)
            backends = standby.sql(query := f"SELECT pid FROM pg_stat_activity WHERE usename = '{USER}'")
            wait_for(lambda: len(statements) > 10, 30)
            assert standby.sql(query) == backends
            assert "ERROR" not in (standby.folder / "log").read_text()
            assert not caplog.text
            standby.promote()
            wait_for(lambda: server.bodies("q"), 30)


@pytest.mark.usefixtures("_quick_ticks")
@pytest.mark.parametrize("how", ["in sections", "over the old tables"])
def test_pg_restore_succeeds_beside_a_relay(pg, server, tmp_path, statements, how):
    def restore(*options):
        subprocess.run(
            [programs() / "pg_restore", "-n", "public", "-d", pg.url, *options, tmp_path / "dump"], check=True
        )
        statements.clear()
        wait_for(lambda: len(statements) > 3, 30)

    server.create("q")
    with relaying([pg.database], server._sender):
        pg.send("q", "before")
        wait_for(lambda: not pg.waiting(), 30)
        subprocess.run([programs() / "pg_dump", "-Fc", "-f", tmp_path / "dump", pg.url], check=True)
        pg.send("q", "lost", "lost too")
        wait_for(lambda: not pg.waiting(), 30)
        if how == "in sections":
            pg.sql("DROP TABLE shadowq_outbox, shadowq_outbox_streams")
            for section in ("pre-data", "data", "post-data"):
                restore(f"--section={section}")
        else:
            restore("--clean", "--single-transaction")
        pg.send("q", "after")
        wait_for(lambda: not pg.waiting(), 30)
    assert server.bodies("q") == ["before", "lost", "lost too", "after"]


@pytest.mark.parametrize("column", ["body", "group_id", "attributes"])
@pytest.mark.parametrize("encoding", ["SQL_ASCII", "WIN1252", "sqlite"])
def test_a_row_that_is_not_unicode_holds_up_only_its_group(request, server, run, encoding, column):
    if encoding == "sqlite":
        db, bad = Db(f"sqlite:///{request.getfixturevalue('tmp_path')}/shop.db"), "CAST(x'81' AS text)"
    else:
        postgres, name = request.getfixturevalue("postgres"), f"{encoding}_{column}".lower()
        postgres.sql(f"CREATE DATABASE {name} OWNER {USER} ENCODING '{encoding}' TEMPLATE template0")
        db, bad = Db(f"{new_postgres_url(postgres).rpartition('/')[0]}/{name}"), "chr(129)"
        bad = bad if encoding == "WIN1252" else "convert_from('\\x81', 'SQL_ASCII')"
    server.create("q.fifo")
    _, damaged, _ = db.send("q.fifo", "before", "bad", "behind", group="a")
    db.send("q.fifo", "other", group="b")
    value = (
        bad
        if column != "attributes"
        else f"json_object('a', {bad})"
        if encoding == "sqlite"
        else f"jsonb_build_object('a', {bad})"
    )
    db.sql(f"UPDATE shadowq_outbox SET {column} = {value} WHERE id = '{damaged}'")
    for _ in range(2):
        db.relay(server)
    assert sorted(server.bodies("q.fifo")) == ["before", *["behind"] * (column == "group_id"), "other"]
    assert UNREADABLE in run("outbox", "list", "--outbox", db.url)[1]


def test_a_child_that_is_forked_beside_a_statement_can_write_to_sqlite(tmp_path):
    def read():
        with db.session() as own, own._executed("SELECT * FROM shadowq_outbox", {}):
            reading.set()
            time.sleep(0.2)

    db, reading = Db(f"sqlite:///{tmp_path}/shop.db"), threading.Event()
    db.send("q", "a", "b")
    (thread := threading.Thread(target=read)).start()
    reading.wait()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # This process has threads.
        child = os.fork()
    if not child:
        with contextlib.suppress(sqlite3.Error):
            db.sql("DELETE FROM shadowq_outbox")
        os._exit(0)
    os.waitpid(child, 0)
    thread.join()
    assert db.waiting() == []


@pytest.mark.parametrize(
    ("query", "address"),
    [
        ("host=a:5432&host=b:5433", "a,b:5432,5433"),
        ("host=a%3A5432&host=b", "a,b:5432,"),
        ("host=a&host=b", "a,b:"),
        ("host=[::1]:5433", "::1:5433"),
        ("host=a,b&port=1,2", "a,b:1,2"),
        ("host=/run/postgresql&sslmode=disable", "/run/postgresql:"),
        ("host=fe80::1", "fe80::1:"),
    ],
)
def test_the_hosts_of_sqlalchemys_urls(query, address):
    assert database_at(f"postgresql+psycopg://me:secret@/shop?{query}").name == f"postgresql://{address}/shop"
