"""A batch costs the same, whatever else is in the table and whatever PostgreSQL believes of it.

The cost is the number of pages that the relay's statements touch, so it does not depend on the machine's speed.
"""

import contextlib
import threading
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
import pytest

from shadowq.outbox import lane_pool
from shadowq.outbox.arrivals import Arrivals
from shadowq.outbox.binding import Binding
from shadowq.outbox.lanes import Lane
from shadowq.outbox.lease import BUSY, SWEEPING, Lease
from shadowq.outbox.relay import relaying
from shadowq.outbox.session import Session
from shadowq.protocol.errors import ShadowQError
from shadowq.protocol.relaying import INQUIRY_ROWS_MAX
from tests.integration.outbox.conftest import is_batch
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

MANY = 20_000
PAGES = (
    """SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE starts_with(relname, 'shadowq_outbox')"""
)


class Counting(Session):
    """It counts the pages of the outbox's tables and indexes, in the transaction of each statement."""

    pages = 0

    def rows(self, statement, **parameters):
        with self._counted():
            return super().rows(statement, **parameters)

    def change(self, statement, **parameters):
        with self._counted():
            return super().change(statement, **parameters)

    @contextlib.contextmanager
    def _counted(self):
        with self._connected() as connection:
            pass
        with connection.transaction():
            connection.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
            ((before,),) = connection.execute(PAGES).fetchall()
            yield
            self.pages += connection.execute(PAGES).fetchone()[0] - before


def insert(db, destination, count, group="''"):
    rows = f"SELECT {destination}, 'x', {group} FROM generate_series(1, {count}) AS n"
    db.sql(f"INSERT INTO shadowq_outbox (destination, body, group_id) {rows}")


def analyze(db, statement="VACUUM (ANALYZE, TRUNCATE false)"):
    with psycopg.connect(db.url, autocommit=True) as connection:
        connection.execute(f"{statement} shadowq_outbox, shadowq_outbox_streams")


class Bench:
    """A relay whose steps the test takes."""

    def __init__(self, session, server, queue):
        self.session, self.queue, self.arrivals = session, queue, Arrivals(session)
        self.lane = Lane(session, Binding(session, server._sender), queue)

    def work(self, find, steps=10**6):
        """Return the pages that it takes to find rows, and to send them."""
        before = self.session.pages
        if found := find().get(self.queue):
            self.lane.offer(*found)
        for _ in range(steps):
            if not self.lane.has_work:
                break
            self.lane.step(0)
        return self.session.pages - before


@pytest.fixture(params=["q", "q.fifo"])
def bench(request, pg, server):
    """The stream has begun, and ``usual`` is the cost of one full batch in a small table."""
    server.create(request.param)
    pg.sql("ALTER TABLE shadowq_outbox SET (autovacuum_enabled = false)")
    with Counting(pg.database) as session:
        bench = Bench(session, server, request.param)
        bench.add = lambda count, group="n % 3": insert(pg, f"'{bench.queue}'", count, group)
        for _ in range(2):
            bench.add(100)
            bench.usual = bench.work(bench.arrivals.look)
        assert 100 < bench.usual < 2_000
        yield bench


@pytest.mark.parametrize("statistics", ["of the empty table", "fresh", "of another destination"])
def test_a_batch_of_a_long_backlog_behind_stuck_rows(pg, bench, statistics):
    if statistics == "of the empty table":
        analyze(pg)
    insert(pg, "'missing-' || n % 500", MANY)
    if statistics == "of another destination":
        analyze(pg)
    bench.add(MANY)
    if statistics == "fresh":
        analyze(pg)
    bench.work(bench.arrivals.sweep, steps=0)
    assert bench.work(dict, steps=1) < 2 * bench.usual
    assert pg.sql(f"SELECT count(*) FROM shadowq_outbox WHERE destination = '{bench.queue}'") == [(MANY - 100,)]


@pytest.mark.parametrize(
    "holder", ["SELECT pg_current_xact_id()", "INSERT INTO shadowq_outbox VALUES (DEFAULT, DEFAULT, 1, 'z', 'x')"]
)
def test_deleted_rows_behind_an_open_transaction(pg, bench, holder):
    with pg.transaction() as forgotten:
        forgotten.execute(holder)
        bench.add(2 * MANY)
        pg.sql("DELETE FROM shadowq_outbox")
        bench.work(bench.arrivals.sweep)
        assert bench.work(bench.arrivals.look) < 10
        bench.add(100)
        assert bench.work(bench.arrivals.look) < 2 * bench.usual
        assert pg.waiting() == []


def test_former_versions_of_the_stream_behind_an_old_snapshot(pg, bench):
    with pg.transaction() as forgotten:
        forgotten.execute("SELECT pg_current_xact_id()")
        pg.sql("DO 'BEGIN FOR n IN 1..5000 LOOP UPDATE shadowq_outbox_streams SET gap = 0; END LOOP; END'")
        costs = []
        for _ in range(6):
            bench.add(1)
            costs.append(bench.work(bench.arrivals.look))
        assert sorted(costs)[2] < 50 < costs[0]


def test_rows_that_are_set_aside(pg, bench):
    """In a FIFO queue, they are behind a refused row of their group. The repaired row and those then go in order."""
    bench.add(MANY, "'blocked'")
    pg.sql("UPDATE shadowq_outbox SET retry_at = 0")
    pg.sql("UPDATE shadowq_outbox SET retry_at = 4e9, error = 'no' WHERE position = 201")
    analyze(pg)
    bench.work(bench.arrivals.sweep)
    bench.add(100)
    assert bench.work(bench.arrivals.look) < 2 * bench.usual
    pg.sql("UPDATE shadowq_outbox SET retry_at = 0 WHERE position = 201")
    bench.lane.wants_walk = True
    assert bench.work(dict, steps=1) < 2 * bench.usual + INQUIRY_ROWS_MAX
    assert pg.sql("SELECT min(position), count(*) FROM shadowq_outbox") == [(301, MANY - 100)]


def test_destinations_that_hang_leave_threads_for_the_others(pg, server, monkeypatch):
    def send(data):
        if is_batch(data) and b"stuck-" in data:
            hanging.append(data)
            ended.wait()
            raise ShadowQError("it is unavailable")
        return server._sender(data)

    monkeypatch.setattr(lane_pool, "LANES_MAX", 8)
    monkeypatch.setattr(lane_pool, "UNTRIED_LANES_MAX", 6)
    server.create("healthy")
    ended, hanging = threading.Event(), []
    with relaying([pg.database], send):
        try:
            pg.send("healthy", "before")
            wait_for(lambda: not pg.waiting(), 30)
            insert(pg, "'stuck-' || n", 100)
            wait_for(lambda: len(hanging) >= 6, 30)
            pg.send("healthy", "meanwhile")
            wait_for(lambda: len(server.bodies("healthy")) == 2, 30)
            assert len(hanging) == 6
        finally:
            ended.set()


def test_a_destination_that_has_long_been_stuck_gets_its_turns_among_newer_ones(monkeypatch):
    def step(name, _):
        tried.append(name)
        return False

    def run(seconds):
        for _ in range(seconds * lane_pool.RETRIES_PER_S_MAX):
            now_s[0] += 1.001 / lane_pool.RETRIES_PER_S_MAX
            pool.dispatch()

    def inline_thread(target, args, **_):
        return SimpleNamespace(start=partial(target, *args), is_alive=bool)

    now_s, tried = [0.0], []
    monkeypatch.setattr(lane_pool, "time", SimpleNamespace(monotonic=lambda: now_s[0]))
    monkeypatch.setattr(lane_pool, "threading", SimpleNamespace(Thread=inline_thread))
    pool = lane_pool.LanePool(lambda name: Mock(step=partial(step, name)), Mock())
    pool.wake("old", 1, 1)
    run(600)
    for number in range(100):
        pool.wake(str(number), 1, 1)
    tried.clear()
    run(60)
    assert tried.count("old") >= 3


def test_a_leader_whose_sweeps_are_slow_keeps_its_lease(pg):
    with pg.session() as session:
        leader, other = (Lease(session, Binding(session, Mock())) for _ in range(2))
        assert leader.take(0)
        for position, is_free in (BUSY, True), (SWEEPING, False):
            leader.renew(position)
            pg.sql("UPDATE shadowq_outbox_streams SET tried_at = tried_at - 10")
            assert other.standing().is_free == is_free
