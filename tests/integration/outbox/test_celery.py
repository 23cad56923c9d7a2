"""Celery's tasks in the transactions of Django and SQLAlchemy, and the relays of tests without Django."""

import asyncio
import subprocess
import sys

import pytest
from celery import Celery
from sqlalchemy import StaticPool, create_engine
from sqlalchemy.orm import Session

from shadowq import Worker, outbox
from tests.integration.contrib import conftest
from tests.integration.contrib.conftest import WAIT_S
from tests.integration.outbox import projects
from tests.integration.outbox.conftest import Db

shop, workers = projects.shop, conftest.workers
WORKER = ["celery", "--app=tests.integration.contrib.apps.celery_app", "worker", "--pool=solo", "--without-mingle"]


@projects.SLOWLY_ON_EACH_DATABASE
def test_a_prefork_worker_relays_and_runs_a_canvas(shop, server):
    shop.play("install()")
    shop.work(
        "celery", "celery", "--app=tests.integration.outbox.shop.tasks:celery", "worker", "-c2", "--without-mingle"
    )
    shop.play("send_canvas()")
    shop.stop("celery")
    assert "QueueUrls" not in server.aws("sqs").list_queues(QueueNamePrefix="unserved")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite"])
def test_the_first_retry_of_a_spawned_process_survives_its_rollback(shop):
    shop.play("install()")
    # billiard cannot spawn with settings in a namespace package.
    (shop.folder / "flat.py").write_text("from tests.integration.outbox.shop.settings import *")
    shop.variables |= {"START_METHOD": "spawn", "DJANGO_SETTINGS_MODULE": "flat", "PYTHONPATH": str(shop.folder)}
    shop.work(
        "celery", "celery", "--app=tests.integration.outbox.shop.tasks:celery", "worker", "-c1", "--without-mingle"
    )
    shop.play("retry_in_a_transaction()")


@pytest.mark.parametrize("kind", ["sqlite"])
def test_only_a_task_in_a_transaction_postpones_its_declarations(shop, server):
    shop.play("migrate(); declare_late()")
    assert len(server.stored("mail")) == 1


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
def test_every_message_of_kombu_joins_except_remote_control(db, server):
    url = server.url.replace("http", "shadowq")
    with Celery(broker=url, set_as_current=False, task_protocol=1) as app, app.connection() as broker:
        app.control.mailbox(broker).get_queue("worker")(broker).declare()
        for text, end in (("lost", "rollback"), ("kept", "commit")):
            with db.transaction() as connection, outbox.using(connection):
                app.send_task(text)
                broker.Producer().publish(text, routing_key="plain")
                broker.Producer().publish(text, routing_key="gone", delivery_mode=1)
                app.control.revoke(text)
                getattr(connection, end)()
        assert app.control.mailbox(broker).get_queue("worker")(broker).queue_declare(passive=True).message_count == 2
    assert db.sql("SELECT destination FROM shadowq_outbox ORDER BY position") == [("celery",), ("plain",)]
    db.relay(server)
    assert [len(server.stored(queue)) for queue in ("celery", "plain")] == [1, 1]


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
def test_an_event_with_a_tracers_header_does_not_join(db, server):
    with Celery(broker=server.url.replace("http", "shadowq"), set_as_current=False) as app, app.connection() as broker:
        monitor = app.events.Receiver(broker).queue(broker)
        monitor.declare()
        with db.transaction() as connection, outbox.using(connection):
            events = app.events.Dispatcher(broker)
            events.headers["traceparent"] = "00"
            events.send("task-progress")
            connection.rollback()
        assert monitor.queue_declare(passive=True).message_count == 1


@pytest.mark.slow
def test_a_worker_relays_the_database_of_its_transport_option(db, server, workers):
    url = server.url.replace("http", "shadowq")
    engine = create_engine(db.url.replace("postgresql:", "postgresql+psycopg:"))
    with Celery(broker=url, set_as_current=False) as app, Session(engine) as session, outbox.using(session):
        for text, end in (("lost", session.rollback), ("kept", session.commit)):
            app.send_task("note", [text])
            end()
    engine.dispose()
    assert len(db.waiting()) == 1
    workers.start("one", WORKER, {"broker_url": url, "broker_transport_options": {"outbox": db.url}})
    assert workers.wait_for_runs("kept") == ["one"]
    workers.processes["one"].terminate()
    assert workers.processes["one"].wait(WAIT_S) == 0
    assert (db.waiting(), workers.who_ran("lost")) == ([], [])


@pytest.mark.slow
def test_a_worker_with_a_wrong_outbox_exits(server, workers):
    settings = {"broker_url": server.url.replace("http", "shadowq")}
    assert workers.start("one", WORKER, settings, SHADOWQ_OUTBOX="mysql://shop").wait(WAIT_S) == 1
    assert "outbox: write postgresql://" in workers.log("one")


@pytest.mark.parametrize("options", [{}, {"poolclass": StaticPool, "connect_args": {"check_same_thread": False}}])
def test_the_fixture_relays_sqlalchemys_database_in_memory(shadowq, options):
    worker, engine = Worker(), create_engine("sqlite://", **options)

    @worker.queue("jobs").task()
    def double(number: int) -> int:
        return 2 * number

    with Celery(broker=shadowq.url.replace("http", "shadowq"), set_as_current=False) as app, Session(engine) as session:
        with session.begin(), outbox.using(session):
            for statement in outbox.statements(sqlite=True):
                session.connection().exec_driver_sql(statement)
            app.send_task("work")
            job = double.submit(21)
            with pytest.raises(outbox.UncommittedError):
                job.result()
        assert asyncio.run(worker.drain()) == []
        assert (job.result(), len(shadowq.messages("celery"))) == (42, 1)
    engine.dispose()


async def test_a_drain_takes_no_rows_from_a_database_that_the_test_has_not_used(shadowq, tmp_path):
    db, worker = Db(f"sqlite:///{tmp_path}/staging.db"), Worker(outbox=f"sqlite:///{tmp_path}/staging.db")
    db.sql("""INSERT INTO shadowq_outbox (destination, body, create_with) VALUES ('q', 'real', '[["q", {}]]')""")

    @worker.queue("jobs").task()
    def nothing() -> None:
        pass

    assert await worker.drain() == []
    assert db.waiting() == [("real", None)]


def test_the_frameworks_need_no_grpc_server_or_database_driver():
    script = """if True:
        import sys, django.conf
        django.conf.settings.configure(INSTALLED_APPS=["shadowq.contrib.django.outbox"])
        django.setup()
        import shadowq.contrib.django.worker, shadowq.contrib.celery.backend
        import shadowq.contrib.kombu.transport, shadowq.contrib.kombu.celery_worker
        print(*sys.modules)"""
    loaded = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True).stdout.split()
    assert "shadowq.outbox.relay" in loaded
    assert not {"grpc", "google.protobuf", "psycopg", "sqlalchemy", "shadow_nodes", "distribution_manager"} & {*loaded}
