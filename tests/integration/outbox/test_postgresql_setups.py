"""Relays behind PgBouncer, and through a failover of PostgreSQL."""

from __future__ import annotations

import os
import shutil
import signal
from contextlib import ExitStack, suppress

import psycopg
import pytest

from shadowq.outbox.database import database_at
from shadowq.outbox.relay import relaying
from shadowq_tools.local_cluster.ports import free_ports
from shadowq_tools.local_cluster.processes import spawn
from tests.integration.outbox.conftest import Db, new_postgres_url
from tests.integration.outbox.processes import DELETING, OPENING, TRAPS, leader, trap, until, worker
from tests.postgres_server import PASSWORD, USER, PostgresServer

pytestmark = pytest.mark.slow

PGBOUNCER = """[databases]
* = host=127.0.0.1 port={server.port}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = scram-sha-256
auth_file = {server.folder}/pgbouncer-users
pool_mode = transaction
default_pool_size = 1
server_reset_query_always = 1
"""
"""Each transaction ends with DISCARD ALL. So whatever relies on a session fails at once, and not only by chance."""


@pytest.fixture
def pooled(postgres, pg, tmp_path):
    """This is the database ``pg`` through a pool of one connection, which a frozen relay must not keep."""
    if (program := shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")) is None:
        pytest.skip("PgBouncer is not installed: apt-get install pgbouncer")
    (port,), settings = free_ports(1), postgres.folder / "pgbouncer.ini"
    settings.write_text(PGBOUNCER.format(server=postgres, port=port))
    (postgres.folder / "pgbouncer-users").write_text(f'"{USER}" "{PASSWORD}"\n')
    url, user = pg.url.replace(f":{postgres.port}/", f":{port}/"), ["--user=nobody"] if os.getuid() == 0 else []

    def connected():
        assert process.poll() is None, (tmp_path / "pgbouncer").read_text()
        with suppress(psycopg.OperationalError):
            return Db(url)

    with spawn([program, *user, str(settings)], tmp_path / "pgbouncer", die_with_parent=True) as process:
        try:
            yield until(connected, what="PgBouncer has started")
        finally:
            process.kill()


def test_a_relay_that_is_frozen_within_a_batch_holds_nothing_in_pgbouncer(pg, pooled, server, tmp_path):
    pg.sql(TRAPS)
    server.create("steps.fifo")
    sent = [str(number) for number in range(30)]
    with ExitStack() as stack:
        workers = {
            name: stack.enter_context(worker(name, pooled.url, tmp_path / name, **server.environment)) for name in "ab"
        }
        pooled.send("steps.fifo", *sent[:10], group="g")
        until(lambda: not pg.waiting())
        sources = pg.sql("SELECT source FROM shadowq_outbox_streams WHERE destination = 'steps.fifo'")
        with trap(pg, OPENING) as caught:
            pooled.send("steps.fifo", *sent[10:20], group="g")
            frozen, _ = caught()
            workers[frozen].send_signal(signal.SIGSTOP)
        pooled.send("steps.fifo", *sent[20:25], group="g")
        until(lambda: not pg.waiting(), what="the other relay has sent the open batch and the next")
        workers[frozen].send_signal(signal.SIGCONT)
        workers["b" if frozen == "a" else "a"].kill()
        pooled.send("steps.fifo", *sent[25:], group="g")
        until(lambda: not pg.waiting(), what="the relay that was frozen works again")
        until(lambda: leader(pg) == frozen)
    assert server.bodies("steps.fifo") == sent
    assert pg.sql("SELECT source FROM shadowq_outbox_streams WHERE destination = 'steps.fifo'") == sources
    assert not any("shadowq.outbox" in (tmp_path / name).read_text() for name in workers)


def test_a_failover_to_a_standby_that_lags_loses_no_new_row_and_repeats_no_old_one(primary, server, caplog):
    """The standby has an open batch, and knows nothing of the two that have been sent since."""
    db = Db(new_postgres_url(primary))
    db.sql(TRAPS)
    server.create("steps.fifo")
    with PostgresServer(primary) as standby:
        old, new = f":{primary.port}/", f":{standby.port}/"
        both = db.url.replace(old, f":{primary.port},127.0.0.1{new}") + "?target_session_attrs=read-write"
        with relaying([database_at(both)], server._sender):
            db.send("steps.fifo", "before", group="g")
            until(lambda: not db.waiting())
            with trap(db, DELETING) as caught:
                db.send("steps.fifo", "comes back", group="g")
                caught()
                is_open = "SELECT 1 FROM shadowq_outbox_streams WHERE batch IS NOT NULL"
                until(lambda: standby.sql(is_open, db.url.rpartition("/")[2]), what="the standby has the open batch")
                standby.fall_behind()
            for body in ("forgotten", "forgotten too"):
                db.send("steps.fifo", body, group="g")
                until(lambda: not db.waiting())
            primary.crash()
            standby.promote()
            db = Db(db.url.replace(old, new))
            db.send("steps.fifo", "after", "after too", group="g")
            until(lambda: not db.waiting())
        assert db.sql("SELECT sum(gap) FROM shadowq_outbox_streams") == [(0,)]
    assert server.bodies("steps.fifo") == ["before", "comes back", "forgotten", "forgotten too", "after", "after too"]
    assert "has newer rows of this database, which was restored or copied" in caplog.text
