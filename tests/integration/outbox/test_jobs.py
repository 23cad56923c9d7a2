"""Typed functions in the transactions of each library, and their Jobs before the tasks exist."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import time

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from shadowq import BlockingClient, Client, ClientError, TaskFailed, Worker, asubmit_many, outbox, results, submit_many
from shadowq.outbox import rows
from shadowq.protocol.errors import ConfigError
from shadowq_tools.local_cluster.ports import free_ports
from tests.waiting import until, wait_for

CLOSED = f"127.0.0.1:{free_ports(1)[0]}"
NOWHERE = BlockingClient(CLOSED, patience_s=0)


class Shop:
    def __init__(self, queue="shop", **options):
        self.app, self.ran = Worker(**options), []
        self.queue = self.app.queue(queue)

        @self.queue.task()
        def double(number: int) -> int:
            self.ran.append(number)
            return 2 * number

        self.double = double


@pytest.fixture
def shop():
    return Shop()


def url_for(db, driver):
    scheme, _, rest = db.url.partition(":")
    return f"{scheme}+{driver[db.database.sqlite]}:{rest}"


@contextlib.contextmanager
def transaction_of(kind, db):
    if kind == "driver":
        with db.transaction() as connection:
            yield connection
        return
    engine = sqlalchemy.create_engine(url_for(db, ("psycopg", "pysqlite")), poolclass=sqlalchemy.NullPool)
    if kind == "connection":
        with engine.begin() as connection:
            yield connection
        return
    session = Session(engine) if kind == "session" else scoped_session(sessionmaker(engine))
    with contextlib.closing(session), session.begin():
        yield session


@pytest.mark.parametrize("kind", ["driver", "connection", "session", "scoped"])
async def test_a_submit_is_part_of_the_transaction_and_creates_its_queue(shadowq, db, shop, kind):
    with transaction_of(kind, db) as transaction:
        job = shop.double.using(transaction=transaction, priority=5).submit(21)
        began_s = time.monotonic()
        for wait in (job.result, job.cancel):
            with pytest.raises(outbox.UncommittedError):
                wait()
        assert time.monotonic() - began_s < 5
    with contextlib.suppress(ZeroDivisionError), transaction_of(kind, db) as transaction, outbox.using(transaction):
        undone = shop.double.submit(1)
        raise ZeroDivisionError
    wait_for(lambda: not db.waiting(), 60, "the fixture has relayed")
    assert "RedrivePolicy" in BlockingClient().attributes("shop")
    assert await shop.app.drain() == []
    assert (job.result(), await job.aresult(), job.status().id, shop.ran) == (42, 42, job.id, [21])
    with pytest.raises(outbox.UncommittedError):
        await undone.aresult()


@pytest.mark.parametrize("drivers", [("asyncpg", "aiosqlite"), ("psycopg", "aiosqlite")])
async def test_asynchronous_sqlalchemy(shadowq, db, shop, drivers):
    engine = create_async_engine(url_for(db, drivers), poolclass=sqlalchemy.NullPool)
    async with AsyncSession(engine) as session, session.begin():
        job = await shop.double.using(transaction=session).asubmit(1)
        with pytest.raises(outbox.UncommittedError):
            await job.aresult()
        with pytest.raises(TypeError, match="asubmit"):
            shop.double.using(transaction=session).submit(1)
    async with engine.connect() as connection:
        await shop.double.using(transaction=connection).asubmit(2)
        await connection.rollback()
        await outbox.asend(
            "shop", '{"args":{"number":3}}', attributes={"shadowq.delay-seconds": 60}, transaction=connection
        )
        await connection.commit()
    await shop.app.drain()
    assert (await job.aresult(), shop.ran, len(shadowq.messages("shop"))) == (2, [1], 1)


async def test_asynchronous_psycopg(shadowq, pg, shop):
    async with await psycopg.AsyncConnection.connect(pg.url, row_factory=psycopg.rows.dict_row) as connection:
        job = await shop.double.using(transaction=connection.cursor()).asubmit(4)
    await shop.app.drain()
    assert await job.aresult() == 8


async def test_sqlite_in_memory_is_relayed_on_its_own_connection(shadowq, shop):
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        for statement in outbox.statements(sqlite=True):
            connection.execute(statement)
        with connection:
            job = shop.double.using(transaction=connection).submit(5)
            with pytest.raises(outbox.UncommittedError):
                job.result()
        assert len(shadowq.messages("shop")) == 1
        with connection:
            shop.double.using(transaction=connection).submit(6)
        await shop.app.drain()
        assert (await job.aresult(), sorted(shop.ran)) == (10, [5, 6])


async def test_many_calls_share_their_transaction(shadowq, db, shop):
    with db.transaction() as connection:
        double = shop.double.using(transaction=connection)
        jobs = submit_many(map(double.prepare, range(2))) + await asubmit_many(map(double.prepare, range(2, 4)))
        with pytest.raises(ValueError, match="must share"):
            submit_many([double.prepare(4), shop.double.prepare(5)])
    assert len(db.waiting()) == 4
    await shop.app.drain()
    assert results(jobs) == [0, 2, 4, 6]


def test_a_submit_needs_no_cluster_and_its_job_waits_in_the_outbox(db, shop):
    with db.transaction() as connection:
        job = shop.double.using(client=NOWHERE, transaction=connection).submit(1)
        with outbox.using(connection):
            NOWHERE.submit("plain", {"to": "ada"}, delay=5)
            with outbox.bypass(), pytest.raises(ClientError):
                NOWHERE.submit("plain", "at once")
            with pytest.raises(ClientError, match="UNAVAILABLE"):
                shop.double.using(client=NOWHERE, transaction=False).submit(2)
            with pytest.raises(ClientError, match="INVALID_ARGUMENT"):
                shop.double.using(priority=9).submit(3)
    assert (job.status().state, len(db.waiting())) == ("waiting", 2)
    with pytest.raises(TimeoutError, match="outbox"):
        job.result(0.1)


async def test_the_asynchronous_client_sends_nothing_in_a_transaction(shadowq, db):
    async with Client() as client:
        await client.create_queue("plain")
        with db.transaction() as connection, outbox.using(connection):
            with pytest.raises(TypeError, match=r"outbox\.asend"):
                await client.submit("plain", "refused")
            with outbox.bypass():
                await client.submit("plain", "at once")
    assert [one["Body"] for one in shadowq.messages("plain")] == ["at once"]


def test_another_process_finds_a_waiting_job_by_its_id(db, server, shop, monkeypatch):
    with db.transaction() as connection:
        job = shop.double.using(transaction=connection).submit(1)
    rows.used.clear()
    rows.recent.clear()
    monkeypatch.setenv("SHADOWQ_OUTBOX", db.url)
    assert shop.double.using(client=BlockingClient(server.grpc)).job(job.id).status().state == "waiting"


async def test_dependencies_unique_keys_and_cancel_work_on_rows(shadowq, db, shop):
    with db.transaction() as connection, outbox.using(connection):
        first = shop.double.submit(1)
        second = shop.double.submit(first.output)
        twins = [shop.double.using(unique_key="once").submit(50) for _ in range(2)]
        after_twin = shop.double.submit(twins[1].output)
        cancelled = shop.double.submit(7)
    direct = shop.double.submit(second.output)
    cancelled.cancel()
    assert await shop.app.drain() == []
    assert [job.result() for job in (direct, *twins, after_twin)] == [8, 100, 100, 200]
    assert sorted(shop.ran) == [1, 2, 4, 50, 100]
    with pytest.raises(TaskFailed, match="cancelled"):
        cancelled.result()


async def test_calls_of_a_fifo_group_run_in_order_and_keys_deduplicate(shadowq, db):
    shop = Shop("shop.fifo")
    with db.transaction() as connection, outbox.using(connection):
        jobs = [shop.double.using(group="g", unique_key=str(number)).submit(number) for number in (1, 2, 1, 3)]
    await shop.app.drain()
    assert (shop.ran, [job.result() for job in jobs]) == ([1, 2, 3], [2, 4, 2, 6])


async def test_a_drain_runs_what_its_tasks_commit(server, db, shop):
    @shop.queue.task()
    def begin() -> None:
        with db.transaction() as connection:
            shop.double.using(transaction=connection).submit(9)

    with db.transaction() as connection:
        begin.using(transaction=connection).submit()
    async with Client(server.grpc) as client:
        assert await shop.app.drain(client) == []
    assert shop.ran == [9]


async def test_running_workers_relay_by_themselves(server, db):
    shops = [Shop(outbox=db.url) for _ in range(2)]
    async with Client(server.grpc) as client:
        running = [asyncio.create_task(one.app.run(client)) for one in shops]
        for turn in range(2):
            with db.transaction() as connection:
                submitter = shops[0].double.using(transaction=connection, client=BlockingClient(server.grpc))
                jobs = [submitter.submit(number) for number in range(150)]
            assert await jobs[-1].aresult() == 298
            await until(lambda: sum(len(one.ran) for one in shops) == 150 * (turn + 1))  # noqa: B023
            shops[turn].app.stop()
            await running[turn]
    assert sorted(shops[0].ran + shops[1].ran) == sorted([*range(150)] * 2)
    ((_, report),) = server._server.clusters.default.queues.relay_reports.latest()
    assert report.refused == 0


@pytest.mark.parametrize(
    "url",
    [
        "mysql://a:secret@b/c",
        "postgresql://a:secret@b/c?nonsense=1",
        "postgresql://a:x/secret@b/c",
        "postgresql://a:x@secret@b/c",
        "sqlite://",
        "shop.db",
    ],
)
async def test_a_wrong_url_stops_the_worker_and_shows_no_secret(url):
    with pytest.raises(ConfigError, match="outbox") as raised:
        await Shop(outbox=url).app.run(Client(CLOSED))
    assert "secret" not in str(raised.value)


def test_what_is_no_transaction_is_refused(shop):
    for wrong in (True, "default", sqlalchemy.create_engine("sqlite://")):
        with pytest.raises(TypeError, match="transaction"):
            shop.double.using(transaction=wrong).submit(1)
    with pytest.raises(TypeError, match="transaction="):
        outbox.send("q", "x")
