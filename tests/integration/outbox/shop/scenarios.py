"""What web processes and administrators do. A test calls one of these in a process of its own."""

import io
import os
import warnings
from unittest import mock

import pytest
from celery import Celery, chord, group
from django.core import checks, mail
from django.core.management import call_command
from django.db import connection, connections, migrations, transaction
from django.db.migrations.loader import MigrationLoader
from django.tasks.backends.base import BaseTaskBackend
from django.test import override_settings

from shadowq import TaskFailed, outbox
from shadowq.contrib.django.backend import is_second_cluster
from shadowq.contrib.sqs_client import Address
from tests.integration.outbox.shop.tasks import celery, charge, echo, hesitant, manual, receipt, recruit, stubborn
from tests.waiting import wait_for

WAIT_S = 90


def migrate(*target):
    call_command("migrate", *target, verbosity=0)


def install():
    migrate()
    migrate("--database=orders")


def migrate_there_and_back():
    install()
    call_command("makemigrations", "--check", "--dry-run")
    outbox.send("audit", "kept")
    mail.get_connection()  # It makes mail.outbox, as Django's test environment does.
    migrate()
    with pytest.raises(RuntimeError, match="not sent yet"):
        migrate("shadowq_outbox", "zero")
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM shadowq_outbox")
    migrate("shadowq_outbox", "zero")
    assert connection.introspection.table_names() == ["django_content_type", "django_migrations"]
    migrate()


def enqueue(text):
    with transaction.atomic():
        print(receipt.enqueue(text).id)


def follow(result_id):
    """Another process has enqueued the task, and no relay runs."""
    assert receipt.get_result(result_id).status == "READY"


def submit():
    with transaction.atomic("orders"):
        job = charge.submit("first", then="second")
        with transaction.atomic("orders"):
            lost = charge.submit("lost")
            transaction.set_rollback(True, "orders")
    assert job.result(WAIT_S) == "first"
    with pytest.raises(outbox.UncommittedError if connection.vendor == "sqlite" else TaskFailed):
        lost.result(WAIT_S)


def send_canvas():
    def pair(first, second):
        return [echo.s(first), echo.s(second)]

    with transaction.atomic():
        sent = [
            (echo.apply_async([1], countdown=0.1), 1),
            (echo.apply_async([2], queue="mail"), 2),
            (echo.apply_async([3], queue="feeds", routing_key="feed.rss"), 3),
            ((echo.s(4) | echo.s()).delay(), 4),
            (group(pair(5, 6)).delay(), [5, 6]),
            (chord(pair(7, 8), echo.s()).delay(), [7, 8]),
            (chord([echo.s(9) | echo.s(), echo.s(10)], echo.s() | echo.s()).delay(), [9, 10]),
            (chord([chord(pair(11, 12), echo.s()), echo.s(13)], echo.s()).delay(), [[11, 12], 13]),
            ((group(pair(14, 15)) | group(echo.s(), echo.s()) | echo.s()).delay(), [[14, 15]] * 2),
            (chord([group(pair(16, 17)) | echo.s() | echo.s(), echo.s(18)], echo.s()).delay(), [[16, 17], 18]),
            (chord([echo.s(19) | group(echo.s(), echo.s()), echo.s(20)], echo.s()).delay(), [[19, 19], 20]),
            (chord([recruit.s(), stubborn.s(21)], echo.s()).delay(), ["recruiter", 21, "recruited"]),
            (stubborn.delay(22), 22),
            ((manual.s(23) | echo.s()).delay(), 23),
        ]
        for result, _ in sent[2:6] if connection.vendor == "postgresql" else ():
            with pytest.raises(outbox.UncommittedError):
                result.get(WAIT_S)
    for result, value in sent:
        assert result.get(WAIT_S, interval=0.05) == value


def declare_late():
    """No worker has declared anything."""
    with transaction.atomic():
        echo.apply_async([1], queue="mail")
        transaction.set_rollback(True)
    echo.apply_async([2], queue="mail")
    with celery.connection_for_write() as other:
        topology = other.transport.session.topology
        assert wait_for(lambda: [one.queue for one in topology.bindings("post")], WAIT_S) == ["mail"]
        with transaction.atomic(), celery.connection_for_write() as third:
            celery.conf.task_queues[2](third).declare()
        assert wait_for(lambda: [one.queue for one in topology.bindings("news")], WAIT_S) == ["feeds"]
        topology.delete("feeds")
        with transaction.atomic(), pytest.raises(Exception, match="no queue is bound"):
            echo.apply_async([3], exchange="news", routing_key="feed.rss")


def count(table="shadowq_outbox"):
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT count(*) FROM {table}")
        return cursor.fetchone()[0]


def migrate_with_a_task():
    """The first migration of all enqueues a task, also in the database without an outbox."""
    for options, statement in (({}, "CREATE TABLE IF NOT EXISTS"), ({"backwards": True}, "DROP TABLE")):
        call_command("sqlmigrate", "shadowq_outbox", "0001", stdout=(shown := io.StringIO()), **options)
        assert f"{statement} shadowq_outbox_streams" in shown.getvalue()
    first = type(MigrationLoader(None).disk_migrations["contenttypes", "0001_initial"])
    enqueuing = migrations.RunPython(lambda *_: receipt.enqueue("migrated"))
    enqueuing.database_forwards = enqueuing.code  # No router is asked.
    first.operations = [enqueuing, *first.operations]
    migrate()
    migrate("--database=replica")
    assert (count(), receipt.get_backend().cluster.count("default")) == (1, 1)
    connection.cursor().execute(
        "PRAGMA query_only = on" if connection.vendor == "sqlite" else "SET default_transaction_read_only = on"
    )
    migrate("shadowq_outbox")


def enqueue_in_a_tenant():
    migrate()
    connection.cursor().execute("""CREATE SCHEMA acme; SET search_path = acme;
        CREATE TABLE shadowq_outbox (LIKE public.shadowq_outbox INCLUDING ALL)""")
    connections["default"].tenant = "acme"
    with transaction.atomic():
        result = receipt.enqueue("a")
        result.refresh()
    result.refresh()
    assert (count("public.shadowq_outbox"), count("acme.shadowq_outbox")) == (1, 0)


def fork_in_a_transaction():
    migrate()
    with transaction.atomic(), warnings.catch_warnings(action="ignore"):
        if not (child := os.fork()):
            try:
                receipt.enqueue("child")
            except outbox.OutboxError as error:
                os._exit(int("forked" not in str(error)))
            os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        receipt.enqueue("parent")
    assert count() == 1


class OtherBackend(BaseTaskBackend):
    def enqueue(self, task, args, kwargs):
        raise NotImplementedError


def check_setups():
    def failures():
        return [(one.id, one.msg + one.hint) for one in checks.run_checks() if one.is_serious()]

    assert failures() == []
    other = Celery("other", broker="sqs://key:secret@127.0.0.1:1", set_as_current=False)
    ((code, text),) = failures()
    assert (code, "shadowq://" in text, "secret" in text) == ("shadowq_outbox.E002", True, False)
    other.conf.task_always_eager = True
    other = Celery("other", broker="memory://", set_as_current=False)
    for path, codes in (("django.tasks.backends.immediate.ImmediateBackend", []), (f"{__name__}.OtherBackend", ["3"])):
        with override_settings(TASKS={"default": {"BACKEND": path}}):
            assert [code[-1] for code, _ in failures()] == codes
    with mock.patch.dict(connections["replica"].settings_dict, ATOMIC_REQUESTS=True):
        assert [code for code, _ in failures()] == ["shadowq_outbox.E001"]
    with override_settings(DATABASE_ROUTERS=[mock.Mock(**{"allow_migrate.return_value": False})]):
        assert [code for code, _ in failures()] == ["shadowq_outbox.E001"]


def tell_clusters_apart():
    def second_clusters(**ports):
        urls = {alias: f"shadowq://127.0.0.1:{port}" for alias, port in ports.items()}
        path = "shadowq.contrib.django.backend.ShadowQBackend"
        with override_settings(TASKS={one: {"BACKEND": path, "OPTIONS": {"URL": url}} for one, url in urls.items()}):
            return [port for port in (1, 2, 3) if is_second_cluster(Address.parse(f"shadowq://127.0.0.1:{port}"))]

    assert second_clusters(eu=2, default=1, slow=1) == [2]
    assert second_clusters(eu=2, us=1) == [1]


def retry_in_a_transaction():
    assert hesitant.delay().get(WAIT_S, interval=0.05) == 1
