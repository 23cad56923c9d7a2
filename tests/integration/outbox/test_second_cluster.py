"""A call for a cluster that its database does not feed raises, or else its row is held. It never goes astray."""

import asyncio

import pytest
from celery import Celery

from shadowq import BlockingClient, outbox
from shadowq.outbox import call_targets
from shadowq.outbox.binding import BINDING
from tests.integration.outbox.conftest import Server
from tests.integration.outbox.test_jobs import CLOSED, Shop
from tests.integration.outbox.test_restores import held
from tests.integration.outbox.test_streams import begun
from tests.postgres_server import USER


@pytest.fixture
def second(monkeypatch):
    monkeypatch.setattr(call_targets, "WAIT_S_MAX", 60)
    with Server() as running:
        yield running


def by_client(cluster):
    BlockingClient(cluster.grpc).submit("q", "task")


def by_function(cluster):
    Shop().double.using(client=BlockingClient(cluster.grpc)).submit(1)


def by_coroutine(cluster):
    asyncio.run(Shop().double.using(client=BlockingClient(cluster.grpc)).asubmit(1))


def by_celery(cluster):
    with Celery(broker=cluster.url.replace("http", "shadowq"), set_as_current=False) as app:
        app.send_task("task", queue="q")


@pytest.mark.parametrize("submit", [by_client, by_function, by_coroutine, by_celery])
def test_a_call_for_another_cluster_raises_and_the_transaction_goes_on(db, server, second, submit):
    begun(db, server, "q")
    with db.transaction() as connection, outbox.using(connection):
        for _ in range(2):
            with pytest.raises(outbox.OutboxError, match=r"feeds another cluster.*bypass"):
                submit(second)
        submit(server)
    assert len(db.waiting()) == 1
    db.relay(server)
    assert db.waiting() == []


def test_the_refusal_ends_when_a_relay_has_bound_the_database_to_the_calls_cluster(db, server, second):
    begun(db, server, "q")
    with db.transaction() as connection, outbox.using(connection), pytest.raises(outbox.OutboxError):
        by_client(second)
    db.sql(f"UPDATE shadowq_outbox_streams SET tried_at = 0 WHERE destination = '{BINDING}'")
    begun(db, second, "q")
    with db.transaction() as connection, outbox.using(connection):
        by_client(second)
    db.relay(second)
    assert (second.bodies("q"), held(db)) == (["task"], ["first"])


@pytest.mark.parametrize("why", ["no relay has run yet", "the role may not read the binding"])
def test_a_row_whose_call_could_not_know_is_held(pg, postgres, server, second, why):
    name = pg.url.rpartition("/")[2]
    if why != "no relay has run yet":
        begun(pg, server, "other")
        postgres.sql(f"REVOKE SELECT ON shadowq_outbox_streams FROM {USER}", name)
    with pg.transaction() as connection, outbox.using(connection):
        by_function(second)
    postgres.sql(f"GRANT SELECT ON shadowq_outbox_streams TO {USER}", name)
    pg.relay(server)
    assert len(held(pg)) == 1
    assert [url for url in server.aws("sqs").list_queues().get("QueueUrls", []) if not url.endswith("other")] == []


def test_only_the_first_call_waits_for_a_cluster_that_is_down(db, server, monkeypatch):
    monkeypatch.setattr(call_targets, "WAIT_S_MAX", 0.05)
    begun(db, server, "q")
    with db.transaction() as connection, outbox.using(connection):
        BlockingClient(CLOSED).submit("q", "task")
    assert [one.may_block for one in call_targets._checks.values()] == [False]
    db.relay(server)
    assert server.bodies("q") == ["first", "task"]


def test_a_silent_cluster_is_refused_if_the_process_knows_the_databases_at_other_hosts(db, second, monkeypatch):
    with db.transaction() as connection, outbox.using(connection):
        by_client(second)
        monkeypatch.setattr(call_targets, "WAIT_S_MAX", 0.05)
        with pytest.raises(outbox.OutboxError, match="does not answer"):
            BlockingClient(CLOSED).submit("q", "task")
    assert len(db.waiting()) == 1
