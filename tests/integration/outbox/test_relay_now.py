"""A test's server sends all rows before it shows a queue, whatever a relay in the background does meanwhile."""

import contextlib

import pytest

from shadowq.outbox import relay, streams
from shadowq.outbox.database import OutboxError


@pytest.fixture
def locker(pg, server, monkeypatch):
    """Two queues have two batches each, and this connection has locked their rows."""
    monkeypatch.setattr(streams, "BATCH_ROWS_MAX", 1)
    for queue in "ab":
        server.create(queue)
        pg.send(queue, "first", "second")
    with contextlib.closing(pg.connect()) as connection:
        connection.execute("SELECT 1 FROM shadowq_outbox FOR UPDATE")
        yield connection


def test_rows_that_another_relay_is_deleting_hold_up_no_others(pg, server, locker):
    sent = []

    def send(data):
        sent.append(data)
        if len(sent) == 2:
            locker.rollback()
        return server._sender(data)

    assert relay.relay_now(pg.database, send)
    assert [server.bodies(queue) for queue in "ab"] == [["first", "second"]] * 2
    assert pg.waiting() == []


def test_a_lock_that_stays_is_reported(pg, server, locker, monkeypatch):
    monkeypatch.setattr(relay, "LOCKED_S_MAX", 0.05)
    with pytest.raises(OutboxError, match="lock"):
        pg.relay(server)
