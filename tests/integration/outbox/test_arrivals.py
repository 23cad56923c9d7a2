"""A relay that reads from a cursor misses no row and keeps a group's order, however transactions overlap."""

import contextlib
import random

import pytest

from shadowq import outbox
from shadowq.outbox import arrivals, lanes
from shadowq.outbox.binding import Binding
from shadowq.outbox.lanes import Lane
from tests.postgres_server import USER

pytestmark = pytest.mark.slow

LIMIT_BYTES = 1024


@pytest.mark.parametrize("seed", range(6))
def test_a_row_never_passes_one_that_was_committed_before_its_insert(pg, server, monkeypatch, seed):
    """Transactions also commit between any two of the relay's statements. Some rows are refused, and then repaired."""

    def act():
        connection, body = chance.choice(connections), str(len(earlier))
        if (step := chance.random()) < 0.5:
            earlier[body] = {one for one in committed if groups[one] == groups.setdefault(body, chance.choice("ab"))}
            padding = " " * LIMIT_BYTES * (chance.random() < 0.1)
            outbox.send("q.fifo", body + padding, group=groups.setdefault(body, "a"), transaction=connection)
            pending[connection].append(body)
        elif step < 0.55:
            pg.sql("""UPDATE shadowq_outbox SET body = trim(body), retry_at = 0 WHERE error IS NOT NULL""")
            lane.wants_walk = True
        elif connection is not connections[0] or chance.random() < 0.2:
            connection.commit() if step < 0.9 else connection.rollback()
            committed.update(pending[connection] if step < 0.9 else ())
            pending[connection].clear()

    def rows(statement, **parameters):
        while is_running and chance.random() < 0.4:
            act()
        return plain_rows(statement, **parameters)

    def relay(find):
        for first, last in find().values():
            lane.offer(first, last)

    monkeypatch.setattr(arrivals, "_LOOK", arrivals._LOOK.replace(str(arrivals.LOOK_ROWS_MAX), "5"))
    monkeypatch.setattr(arrivals, "LOOK_ROWS_MAX", 5)
    monkeypatch.setattr(lanes, "BATCH_ROWS_MAX", 3)
    monkeypatch.setattr(lanes, "INQUIRY_ROWS_MAX", 4)
    server.create("q.fifo", MaximumMessageSize=str(LIMIT_BYTES))
    chance, committed, earlier, groups, is_running = random.Random(seed), set(), {}, {}, True
    with contextlib.ExitStack() as stack:
        session, connections = stack.enter_context(pg.session()), [stack.enter_context(pg.connect()) for _ in range(4)]
        pending, plain_rows, session.rows = {one: [] for one in connections}, session.rows, rows
        finder, lane = arrivals.Arrivals(session), Lane(session, Binding(session, server._sender), "q.fifo")
        for _ in range(80):
            relay(finder.sweep if chance.random() < 0.05 else finder.look)
            lane.step(0)
        is_running = False
        for connection in connections:
            connection.commit()
            committed.update(pending[connection])
        for _ in range(len(earlier)):  # No sweep may make up for a row that the looks have missed.
            relay(finder.look)
        while lane.has_work:
            lane.step(0)
        pg.sql("UPDATE shadowq_outbox SET body = trim(body), retry_at = 0 * retry_at")
        lane.wants_walk = True
        while lane.has_work:
            lane.step(0)
    arrived = server.bodies("q.fifo")
    assert sorted(arrived) == sorted(committed)
    assert len(arrived) > 30
    assert [body for place, body in enumerate(arrived) if not earlier[body] <= {*arrived[:place]}] == []


def test_a_role_with_rights_only_on_the_tables_relays(pg, postgres, server):
    server.create("q")
    pg.send("q", "a")
    database = pg.url.rpartition("/")[2]
    postgres.sql(f"REVOKE ALL ON SEQUENCE shadowq_outbox_position_seq FROM {USER}", database)
    pg.relay(server)
    assert server.bodies("q") == ["a"]
