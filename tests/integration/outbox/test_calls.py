"""A call that returns has reached its queue, or will, and in its order. Otherwise it raises."""

import asyncio
import contextlib
import contextvars
import os
import subprocess
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import psycopg
import psycopg_pool
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from shadowq import BlockingClient, Client, ClientError, NewTask, asubmit_many, outbox, submit_many
from shadowq.outbox import rows
from shadowq.outbox.schema import SLEEP_LOCK
from shadowq.protocol.limits import MIB
from tests.integration.outbox.conftest import Db, new_postgres_url
from tests.integration.outbox.test_jobs import NOWHERE, Shop, transaction_of, url_for
from tests.postgres_server import PASSWORD, USER
from tests.waiting import wait_for

ASYNCPG, PSYCOPG = ("asyncpg", "aiosqlite"), ("psycopg", "pysqlite")
COPY = "CREATE SCHEMA {0}; CREATE TABLE {0}.shadowq_outbox (LIKE public.shadowq_outbox INCLUDING ALL)".format


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture
def own(postgres):
    """A test may change the schemas and settings of this database."""
    return Db(new_postgres_url(postgres))


def engine_of(db, **options):
    return sqlalchemy.create_engine(url_for(db, PSYCOPG), **{"poolclass": sqlalchemy.NullPool} | options)


# --- inherited contexts and processes ------------------------------------------------------------------------------


def test_a_call_that_outlives_a_failed_block_is_not_sent(db):
    with contextlib.suppress(ZeroDivisionError), db.transaction() as connection, outbox.using(connection):
        inherited = contextvars.copy_context()
        raise ZeroDivisionError
    with pytest.raises(outbox.OutboxError, match="outlived"):
        inherited.run(NOWHERE.submit, "q", "the sibling of a task that has failed")


def test_a_block_that_spans_two_contexts_says_that_nothing_has_joined(db):
    with db.transaction() as connection:
        contextvars.copy_context().run((block := outbox.using(connection)).__enter__)
        with pytest.raises(outbox.OutboxError, match="FastAPI"):
            contextvars.copy_context().run(block.__exit__, None, None, None)


def test_a_fifo_submit_waits_for_a_lock_on_the_table(pg, server):
    def is_waiting():
        return pg.sql("SELECT 1 FROM pg_locks WHERE NOT granted AND now() - waitstart > '0.3 s'")

    pg.send("q.fifo", "first", group="g")
    with ThreadPoolExecutor(1) as thread:
        with pg.transaction() as migration:
            migration.execute("LOCK shadowq_outbox")
            call = thread.submit(BlockingClient(server.grpc).submit, "q.fifo", "second", group="g", unique_key="k")
            wait_for(lambda: call.done() or is_waiting(), 30)
        call.result()
    assert len(pg.waiting()) == 2


@pytest.mark.parametrize("kind", ["driver", "connection", "session", "scoped"])
def test_a_blocks_choice_ends_with_the_block(server, db, shop, kind):
    double = shop.double.using(client=BlockingClient(server.grpc))
    with transaction_of(kind, db) as transaction:
        with outbox.using(transaction):
            double.submit(1)
            inherited = contextvars.copy_context()
        with pytest.raises(outbox.OutboxError, match="outlived"):
            inherited.run(double.submit, 2)
    inherited.run(double.submit, 3)
    assert (len(db.waiting()), len(server.stored("shop"))) == (1, 1)


def test_a_bypass_ends_with_its_block(db):
    with db.transaction() as connection, outbox.using(connection):
        with outbox.bypass():
            inherited = contextvars.copy_context()
        inherited.run(NOWHERE.submit, "plain", "joins")
    assert db.waiting() == [("joins", None)]


async def test_a_call_raises_if_its_block_ends_while_it_inserts(pg, shop):
    async with await psycopg.AsyncConnection.connect(pg.url) as connection:
        with outbox.using(connection):
            late = asyncio.create_task(shop.double.asubmit(1))
            await asyncio.sleep(0)
        with pytest.raises(outbox.OutboxError, match="outlived"):
            await late
    assert pg.waiting() == []


def test_a_thread_joins_the_scoped_session_of_the_block_that_it_inherits(pg):
    scoped = scoped_session(sessionmaker(engine_of(pg)))
    with scoped.begin(), outbox.using(scoped), ThreadPoolExecutor() as threads:
        threads.submit(contextvars.copy_context().run, outbox.send, "plain", "joins").result()
    assert pg.waiting() == [("joins", None)]


async def test_a_closed_session_is_refused_until_it_begins_again(db, shop):
    with Session(engine_of(db)) as session:
        bound = shop.double.using(transaction=session)
    with pytest.raises(outbox.OutboxError, match=r"begin\(\)"):
        bound.submit(1)
    with session.begin():
        bound.submit(2)
    async with AsyncSession(create_async_engine(url_for(db, ASYNCPG), poolclass=sqlalchemy.NullPool)) as session:
        await session.execute(sqlalchemy.text("SELECT 1"))
    with pytest.raises(outbox.OutboxError, match="outlived"):
        await shop.double.using(transaction=session).asubmit(3)
    assert len(db.waiting()) == 1


def test_a_connection_that_is_back_in_its_pool_is_refused(pg):
    with psycopg_pool.ConnectionPool(pg.url, min_size=1) as pool:
        with pool.connection() as connection:
            outbox.send("plain", "kept", transaction=connection)
        with pytest.raises(outbox.OutboxError, match="outlived"):
            outbox.send("plain", "lost", transaction=connection)
    assert pg.waiting() == [("kept", None)]


@pytest.mark.parametrize("kind", ["driver", "connection", "session"])
def test_a_forked_child_refuses_its_parents_transaction(pg, shop, kind):
    with transaction_of(kind, pg) as transaction, outbox.using(transaction), warnings.catch_warnings(action="ignore"):
        if not (child := os.fork()):
            refusals = 0
            try:
                for submitter in (shop.double, shop.double.using(transaction=transaction)):
                    with pytest.raises(outbox.OutboxError, match="forked"):
                        submitter.submit(1)
                    refusals += 1
            finally:
                os._exit(refusals)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 2
        shop.double.submit(2)
    assert len(pg.waiting()) == 1


# --- tenants -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["acme, public", "acme", "pg_catalog"])
def test_a_row_goes_into_the_table_of_relays_whatever_the_requests_path_is(own, shop, path):
    own.sql(COPY("acme"))
    engine = engine_of(own, poolclass=sqlalchemy.QueuePool, pool_size=1, max_overflow=0)
    with engine.begin() as connection:
        connection.exec_driver_sql(f"SET search_path = {path}")
        job = shop.double.using(transaction=connection, client=NOWHERE).submit(1)
        with pytest.raises(outbox.UncommittedError):
            job.status()
    assert (job.status().state, len(own.waiting())) == ("waiting", 1)
    engine.dispose()


def test_a_role_that_may_only_insert_and_select_finds_the_schema_of_its_setting(postgres, own):
    name, schema = own.url.rpartition("/")[2], '"Odd, ""%s"" :name {0}"'
    own.sql(COPY(schema))
    postgres.sql(
        f"""CREATE USER web_{name} PASSWORD $${PASSWORD}$$; GRANT USAGE ON SCHEMA {schema} TO web_{name};
        GRANT INSERT, SELECT ON {schema}.shadowq_outbox TO web_{name};
        ALTER ROLE web_{name} SET search_path = "$user", {schema}, public""",
        name,
    )
    with psycopg.connect(own.url, user=f"web_{name}") as connection:
        connection.execute("SET LOCAL search_path = public")
        row_id = outbox.send("plain", "kept", transaction=connection)
    assert own.sql(f"SELECT body FROM {schema}.shadowq_outbox") == [("kept",)]
    assert rows.find(row_id).body == "kept"


def test_a_call_raises_unless_it_is_clear_which_table_relays_read(own):
    own.sql(COPY("acme"))
    with (
        psycopg.connect(own.url, options="-csearch_path=acme") as connection,
        pytest.raises(outbox.OutboxError, match=r"in acme or public.*ALTER ROLE"),
    ):
        outbox.send("plain", "x", transaction=connection)
    own.sql("DROP TABLE public.shadowq_outbox")
    with own.transaction() as connection:
        connection.execute("SET search_path = acme")
        with pytest.raises(outbox.OutboxError, match="relays find no table"):
            outbox.send("plain", "x", transaction=connection)
        assert connection.execute("SELECT count(*) FROM shadowq_outbox").fetchone() == (0,)


# --- order ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_another_process", [False, True])
async def test_a_direct_submit_stays_behind_the_rows_of_its_group(server, db, monkeypatch, is_another_process):
    server.create("shop.fifo", ContentBasedDeduplication="true")
    blocking = BlockingClient(server.grpc)
    double = Shop("shop.fifo").double.using(client=blocking, group="g")
    db.send("shop.fifo", "first", group="g")
    if is_another_process:
        rows.used.clear()
        monkeypatch.setenv("SHADOWQ_OUTBOX", db.url)
    async with Client(server.grpc) as client:
        ids = [blocking.submit("shop.fifo", "second", group="g"), await client.submit("shop.fifo", "third", group="g")]
    with outbox.bypass():
        ids += double.using(unique_key="1").submit(1).id, (await double.using(unique_key="2").asubmit(2)).id
    blocking.submit("shop.fifo", "of another group", group="h")
    assert server.bodies("shop.fifo") == ["of another group"]
    db.relay(server)
    ids.append(blocking.submit("shop.fifo", "at once again", group="g"))
    assert [one["MessageId"] for one in server.stored("shop.fifo")][2:] == ids


def test_a_direct_submit_stays_behind_a_refused_row_and_outlives_a_rollback(pg):
    pg.send("shop.fifo", "first", group="g")
    pg.sql("UPDATE shadowq_outbox SET error = 'refused', retry_at = 0")
    with pg.transaction() as connection, outbox.using(connection), outbox.bypass():
        NOWHERE.submit("shop.fifo", "second", group="g", unique_key="2")
        connection.rollback()
    assert [body for body, _ in pg.waiting()] == ["first", "second"]


def test_a_direct_submit_raises_if_its_outbox_cannot_be_asked(monkeypatch, tmp_path):
    monkeypatch.setenv("SHADOWQ_OUTBOX", f"sqlite:///{tmp_path}/shop.db")
    with pytest.raises(outbox.OutboxError, match="must not overtake"):
        NOWHERE.submit("shop.fifo", "x", group="g")
    (tmp_path / "shop.db").touch()  # A database without the table has no rows.
    with pytest.raises(ClientError, match="UNAVAILABLE"):
        NOWHERE.submit("shop.fifo", "x", group="g")


async def test_a_cancel_is_refused_in_a_transaction(server, db, shop):
    job = shop.double.using(client=BlockingClient(server.grpc)).submit(1)
    async with Client(server.grpc) as client:
        with db.transaction() as connection, outbox.using(connection):
            with pytest.raises(outbox.OutboxError, match="bypass"):
                job.cancel()
            for cancel in (job.acancel(), client.cancel("shop", job.id)):
                with pytest.raises(outbox.OutboxError, match="bypass"):
                    await cancel
            assert job.status().state == "waiting"
            with outbox.bypass():
                job.cancel()
    assert job.status().state == "cancelled"


# --- statements ----------------------------------------------------------------------------------------------------


def inserts_of(engine):
    def note(_connection, _cursor, statement, *_):
        if statement.startswith("INSERT"):
            inserts.append(statement)

    inserts = []
    sqlalchemy.event.listen(engine, "before_cursor_execute", note)
    return inserts


async def test_many_tasks_take_few_statements_and_keep_their_order(db, shop):
    engine = create_async_engine(url_for(db, ASYNCPG), poolclass=sqlalchemy.NullPool)
    inserts = inserts_of(engine.sync_engine)
    async with engine.begin() as connection:
        jobs = await asubmit_many(map(shop.double.using(transaction=connection).prepare, range(2_001)))
    with db.transaction() as connection, outbox.using(connection):
        jobs += submit_many(map(shop.double.prepare, range(3)))
    assert len(inserts) == 3
    assert db.sql("SELECT CAST(id AS text) FROM shadowq_outbox ORDER BY position") == [(job.id,) for job in jobs]


def test_statements_are_bounded_in_bytes_and_one_bad_task_inserts_nothing(db):
    bodies = ["é" * (MIB // 4)] * 8 + ["null", "007", '"\\u0000 %s :id {now} 🙂\n', '{"a":  1}']
    inserts = inserts_of(engine := engine_of(db))
    with engine.begin() as connection, outbox.using(connection):
        with pytest.raises(ClientError, match="INVALID_ARGUMENT"):
            NOWHERE.submit_many("plain", map(NewTask, [*bodies, "\0"]))
        NOWHERE.submit_many("plain", map(NewTask, bodies))
    assert (len(inserts), [body for body, _ in db.waiting()]) == (2, bodies)


def test_an_insert_notifies_only_while_a_relay_sleeps(pg):
    lock = f"SELECT pg_advisory_lock({SLEEP_LOCK} + CAST(CAST('shadowq_outbox' AS regclass) AS bigint))"
    with psycopg.connect(pg.url, autocommit=True) as relay:
        relay.execute("LISTEN shadowq_outbox")
        pg.send("plain", "unnoticed")
        relay.execute(lock)
        pg.send("plain", "noticed")
        pg.sql("NOTIFY shadowq_outbox, 'end'")
        relay.execute("SELECT")
        assert [one.payload for one in relay.notifies(timeout=30, stop_after=2)] == ["", "end"]


# --- jobs ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["asyncpg", "psycopg", "creator"])
async def test_the_job_of_an_asynchronous_engine_needs_no_login_in_its_url(pg, shop, way):
    if way == "creator":
        url, options = "postgresql+asyncpg://", {"async_creator": lambda: asyncpg.connect(pg.url)}
    else:
        url = f"postgresql+{way}://{USER}@{pg.url.rpartition('@')[2]}"
        options = {"connect_args": {"password": PASSWORD}}
    async with AsyncSession(create_async_engine(url, poolclass=sqlalchemy.NullPool, **options)) as session:
        job = await shop.double.using(transaction=session, client=NOWHERE).asubmit(1)
        with pytest.raises(outbox.UncommittedError):
            await job.aresult()
        await session.commit()
    assert (await job.astatus()).state == "waiting"


async def test_a_job_that_has_reached_its_queue_needs_no_database(server, postgres, own, shop):
    double, hasty = shop.double.using(client=BlockingClient(server.grpc)), BlockingClient(server.grpc, patience_s=1)
    with own.transaction() as connection, outbox.using(connection):
        jobs = [double.submit(1), double.submit(2)]
    async with Client(server.grpc) as client:
        await shop.app.drain(client)
    with own.transaction() as connection:
        unsent = double.using(client=hasty, transaction=connection).submit(3)
    postgres.sql(f"DROP DATABASE {own.url.rpartition('/')[2]} WITH (FORCE)")
    assert [jobs[0].result(), await jobs[1].aresult()] == [2, 4]
    with pytest.raises(outbox.OutboxError, match="does not exist"):
        unsent.result()


# --- the fixture ---------------------------------------------------------------------------------------------------

TESTS = """
import contextlib, sqlite3, boto3
from shadowq import outbox

def publish(topic):
    boto3.client("sns").create_topic(Name="orders")
    with contextlib.closing(sqlite3.connect("shop.db")) as connection, connection:
        for statement in outbox.statements(sqlite=True):
            connection.execute(statement)
        outbox.publish(topic, "x", transaction=connection)

def test_misspelt(shadowq):
    publish("odrers")

def test_right(shadowq):
    publish("orders")
"""


def test_a_row_that_cannot_be_sent_fails_only_its_own_test(tmp_path):
    (tmp_path / "test_shop.py").write_text(TESTS)
    ran = subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "1 failed, 1 passed in" in ran.stdout, ran.stdout
    assert "FAILED test_shop.py::test_misspelt" in ran.stdout
    assert "\ntopic:odrers: " in ran.stdout
