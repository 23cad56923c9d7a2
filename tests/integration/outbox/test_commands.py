"""``shadowq outbox``, and ``shadowq bridge --outbox``."""

from __future__ import annotations

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys

import psycopg
import pytest

from shadowq.outbox.relay import relay_now, relaying
from shadowq.protocol.errors import ShadowQError
from shadowq.text.terminal import FAILED, MISUSED
from shadowq_tools.local_cluster.ports import free_ports
from tests.integration.outbox.conftest import new_postgres_url, send_batch
from tests.waiting import wait_for

CLOSED = f"127.0.0.1:{free_ports(1)[0]}"
UNKNOWN = "00000000-0000-8000-8000-0000000000ff"


def refuse(db, row_id, error="no"):
    db.sql(f"UPDATE shadowq_outbox SET error = '{error}', retry_at = 4e9 WHERE id = '{row_id}'")


@contextlib.contextmanager
def running_bridge(*arguments, **variables):
    command = [sys.executable, "-m", "distribution_manager", "bridge", *map(str, arguments)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=os.environ | variables) as process:
        try:
            yield process
        finally:
            process.kill()


def test_the_printed_sql_creates_the_tables(run, tmp_path, postgres):
    url, path = new_postgres_url(postgres), tmp_path / "new.db"
    status, _, error = run("outbox", "list", "--outbox", url)
    assert status == FAILED
    assert "shadowq outbox sql" in error
    with psycopg.connect(url) as connection:
        connection.execute(run("outbox", "sql")[1])
    with contextlib.closing(sqlite3.connect(path)) as connection:
        connection.executescript(run("outbox", "sql", "--sqlite")[1])
    for one in (url, f"sqlite:///{path}"):
        assert run("outbox", "list", "--outbox", one) == (0, "no row has an error\n", "")


def test_status_names_old_and_refused_rows_and_gaps(db, ask, run, server, monkeypatch):
    server.create("q")
    db.send("q", "sent")
    with relaying([db.database], server._sender):
        wait_for(lambda: not db.waiting(), 20)
    status, state = ask("status")
    assert (status, state["waiting"], state["findings"]) == (0, 0, [])
    assert (state["heartbeat_age_s"] is None) == db.database.sqlite

    refuse(db, db.send("q", "a", "b")[1])
    db.sql("UPDATE shadowq_outbox SET created = created - 1000")
    db.sql("UPDATE shadowq_outbox_streams SET gap = 7, gap_at = 4e9 WHERE destination = 'q'")
    status, state = ask("status")
    assert (status, state["waiting"], state["refused"], state["gaps"]) == (FAILED, 2, 1, {"q": 7})
    assert 1000 <= state["oldest_s"] < 1100
    assert [one["kind"] for one in state["findings"]] == ["relay-refused", "relay-late", "relay-gap"]
    monkeypatch.setenv("SHADOWQ_OUTBOX", db.url)
    assert "q (7 rows)" in run("outbox", "status")[1]


def test_status_misses_the_heartbeat(pg, run):
    status, out, _ = run("outbox", "status", "--outbox", pg.url)
    assert (status, "never" in out, "Start a worker" in out) == (FAILED, True, True)
    pg.sql("INSERT INTO shadowq_outbox_streams VALUES ('', 1, 0, 1, NULL, NULL, extract(epoch FROM now()) - 100)")
    status, out, _ = run("outbox", "status", "--outbox", pg.url)
    assert (status, "s ago" in out, "Start a worker" in out) == (FAILED, True, True)


def test_list_shows_errors_as_text(db, ask, run):
    _, second, third = db.send("q", "a", "b", "c")
    refuse(db, second, "red \x1b[31m\nline")
    refuse(db, third)
    _, listed = ask("list", "--limit", "1")
    assert ([(row["id"], row["error"]) for row in listed["rows"]], listed["more"]) == (
        [(second, "red \x1b[31m\nline")],
        True,
    )
    lines = run("outbox", "list", "--outbox", db.url, "--limit", "9" * 30)[1].splitlines()
    assert [line.split()[0] for line in lines] == ["ID", second, third]
    assert lines[1].endswith(r"red \x1b[31m\nline")


def test_retry_makes_rows_ready(db, ask, run):
    ids = db.send("q", "a", "b", "c")
    for one in ids:
        refuse(db, one)
    held = "SELECT body FROM shadowq_outbox WHERE retry_at > 0 ORDER BY position"
    for wrong in ([], [ids[0], "--all"]):
        assert run("outbox", "retry", "--outbox", db.url, *wrong)[0] == FAILED
    assert ask("retry", ids[0], UNKNOWN) == (FAILED, {"retried": ids[:1]})
    assert db.sql(held) == [("b",), ("c",)]
    assert ask("retry", "--all") == (0, {"retried": sorted(ids)})
    assert db.sql(held) == []


def test_delete_warns_of_an_open_batch_which_then_goes_on(db, ask, run, server):
    def loses_the_answer(data):
        server._sender(data)
        raise ShadowQError("the answer is lost")

    server.create("q")
    db.send("q", "first")
    db.relay(server)
    stored, _ = db.send("q", "stored", "kept")
    with db.session() as session, pytest.raises(ShadowQError):
        send_batch(session, server._sender, loses_the_answer, "q")
    (later,) = db.send("q", "later")
    assert ask("delete", stored, later) == (0, {"deleted": sorted([stored, later]), "may_arrive": [stored]})
    relay_now(db.database, server._sender)
    assert (server.bodies("q"), db.waiting()) == (["first", "stored", "kept"], [])
    status, _, error = run("outbox", "delete", stored, "--outbox", db.url)
    assert (status, stored in error) == (FAILED, True)


def test_a_row_with_an_id_that_no_queue_takes_can_be_deleted(db, ask):
    odd = UNKNOWN.replace("8000-8000", "8000-8zzz" if db.database.sqlite else "8000-0000")
    db.sql(f"INSERT INTO shadowq_outbox (id, destination, body) VALUES ('{odd}', 'q', 'x')")
    assert ask("delete", odd) == (0, {"deleted": [odd], "may_arrive": []})


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (f"outbox status --outbox postgresql://me:hunter2@{CLOSED}/shop", FAILED),
        (f"outbox status --outbox postgresql://{CLOSED}/shop?password=hunter2&odd=1", FAILED),
        (f"outbox status --outbox postgresql://127.0.0.1:a/hunter2@{CLOSED}/shop", FAILED),
        (f"outbox status --outbox mysql://me:hunter2@{CLOSED}/shop", FAILED),
        (f"outbox status postgresql://me:hunter2@{CLOSED}/shop", MISUSED),
        (f"outbox --outbox postgresql://me:hunter2@{CLOSED}/shop status", MISUSED),
        (f"outbox delete postgresql+psycopg://me:hunter2@{CLOSED}/shop", MISUSED),
        ("outbox status", FAILED),
    ],
    ids=range(8),
)
def test_an_error_is_one_line_without_the_password(run, arguments, status):
    found, out, error = run(*arguments.split())
    assert (found, out, error.count("\n")) == (status, "", 1)
    assert "hunter2" not in error


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (f"--outbox sqlite:///a --brokers {CLOSED}", "--brokers has no effect"),
        (f"--outbox sqlite:///a --manager {CLOSED}", "--manager has no effect"),
        (f"--outbox sqlite:///a --metrics {CLOSED}", "--metrics has no effect"),
        ("--outbox sqlite:///a --data here", "--data has no effect"),
        ("--outbox sqlite:///a --depth-max 5", "--depth-max has no effect"),
        ("--outbox sqlite:///a --grpc ftp://127.0.0.1:1", "must be host:port"),
        ("--outbox", "SHADOWQ_OUTBOX"),
        (f"--brokers {CLOSED} --grpc {CLOSED}", "only with --outbox"),
    ],
    ids=range(8),
)
def test_the_bridge_refuses_options_without_effect(run, arguments, text):
    status, _, error = run("bridge", *arguments.split())
    assert status == FAILED
    assert text in error


def test_the_bridge_relays_until_sigterm(pg, server):
    server.create("q")
    with running_bridge("--outbox", "--grpc", server.grpc, SHADOWQ_OUTBOX=pg.url) as bridge:
        pg.send("q", "a", "b")
        wait_for(lambda: not pg.waiting(), 60)
        bridge.send_signal(signal.SIGTERM)
        log = bridge.communicate(timeout=30)[1]
    assert (bridge.returncode, server.bodies("q")) == (0, ["a", "b"])
    assert f"the bridge is running: outbox {pg.database.name}\n" in log
    assert pg.sql("SELECT source FROM shadowq_outbox_streams WHERE destination = ''") == [(0,)], "the lease is free"
