"""The project's own tests, for Django's runner. They run beside a server that is not pytest's fixture."""

import asyncio
import os
import socket
from datetime import timedelta
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery, chord, group
from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation
from django.db import connection, connections, transaction
from django.tasks.exceptions import TaskResultDoesNotExist
from django.test import TestCase, TransactionTestCase, override_settings
from django.utils import timezone

import shadowq
from shadowq import outbox
from shadowq.outbox import rows, transactions
from shadowq.outbox.messages import new_row
from shadowq_dev.testing import ShadowQ
from tests.integration.outbox.shop.tasks import app, celery, charge, echo, receipt


def setUpModule():
    global dev  # noqa: PLW0603
    dev = ShadowQ()
    os.environ.update(dev.environment, SHADOWQ_TEST_SQS=dev.url.removeprefix("http://"))


def tearDownModule():
    dev.stop()


def waiting(alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT destination FROM shadowq_outbox ORDER BY position")
        return [name for (name,) in cursor.fetchall()]


def submit_and_roll_back(submit):
    with transaction.atomic():
        made = submit()
        transaction.set_rollback(True)
    return made


class Draining:
    """These hold in both kinds of test case."""

    databases = "__all__"

    def setUp(self):
        assert waiting() == waiting("orders") == []
        dev.reset()

    def submit(self):
        with transaction.atomic():
            job = charge.submit("first", then="second")
            with pytest.raises(outbox.UncommittedError):
                job.result()
            submit_and_roll_back(lambda: charge.submit("rolled back"))
        assert waiting() == ["jobs"]
        return job

    def test_a_drain_relays_what_the_test_and_its_tasks_commit(self):
        for drain in (async_to_sync(app.drain), lambda: asyncio.run(app.drain())):
            job = self.submit()
            assert drain() == []
            assert job.result() == "first"
            assert waiting() == dev.messages("jobs") == []

    async def test_in_an_asynchronous_test(self):
        job = await sync_to_async(self.submit)()
        assert len(dev.messages("jobs")) == 1
        assert await app.drain() == []
        assert await job.aresult() == "first"

    def test_asynchronous_calls_join_the_transaction_around_them(self):
        async def submit():
            job = await charge.asubmit("a")
            await receipt.aenqueue("b")
            await outbox.asend("audit", "c")
            with outbox.using(connections["default"]):
                await outbox.apublish("orders", "d")
            with pytest.raises(TypeError, match="cannot join"):
                await shadowq.Client().submit("audit", "e")
            with pytest.raises(outbox.UncommittedError):
                await job.aresult()

        with transaction.atomic():
            async_to_sync(submit)()
            assert waiting() == ["jobs", "default", "audit", "topic:orders"]
            transaction.set_rollback(True)
        assert waiting() == []

    def test_results_of_djangos_tasks(self):
        with transaction.atomic():
            result = receipt.using(priority=60, run_after=timezone.now() + timedelta(hours=1)).enqueue("later")
            result.refresh()
            lost = submit_and_roll_back(lambda: receipt.enqueue("never"))
        assert receipt.get_result(result.id).status == result.status == "READY"
        with pytest.raises(TaskResultDoesNotExist):
            lost.refresh()
        assert len(dev.messages("default")) == 1
        assert receipt.get_result(result.id).args == ["later"]
        assert receipt.get_backend().cluster.count("default") == 0

    def test_calls_that_leave_the_transaction(self):
        with transaction.atomic():
            charge.using(transaction=False).submit("a")
            with outbox.bypass():
                charge.submit("b")
                receipt.enqueue("c")
                with pytest.raises(TypeError, match="cannot bypass"):
                    outbox.send("audit", "d")
            assert waiting() == []
        charge.submit("e")
        assert waiting() == []
        assert (len(dev.messages("jobs")), len(dev.messages("default"))) == (3, 1)

    def test_a_call_that_cannot_reach_the_transaction_around_its_loop_raises(self):
        async def call(submit):
            submit("a")

        with transaction.atomic():
            for submit in (charge.submit, receipt.enqueue, echo.delay):
                with pytest.raises(SynchronousOnlyOperation, match="asubmit"):
                    async_to_sync(call)(submit)
            with pytest.raises(SynchronousOnlyOperation, match="async_to_sync"):
                asyncio.run(charge.asubmit("b"))
            with outbox.using(connection), pytest.raises(outbox.OutboxError, match="another thread"):
                async_to_sync(asyncio.to_thread)(charge.submit, "d")
        async_to_sync(call)(charge.submit)
        assert (waiting(), len(dev.messages("jobs"))) == ([], 1)

    def test_celerys_calls_on_commit_join(self):
        submit_and_roll_back(lambda: echo.delay_on_commit("never"))
        with transaction.atomic(), transaction.atomic("orders"), outbox.bypass():
            assert echo.delay_on_commit("a") is None
            echo.apply_async_on_commit(["b"], queue="mail")
            assert waiting() == ["celery", "mail"]
        assert waiting() == ["celery", "mail"]

    def test_a_cancel_is_refused_in_a_transaction(self):
        job = charge.submit("a")
        with transaction.atomic():
            for cancel in (job.cancel, async_to_sync(job.acancel)):
                with pytest.raises(outbox.OutboxError, match="on_commit"):
                    cancel()
        assert job.status().state == "waiting"

    def test_a_direct_submit_stays_behind_its_group_in_any_database(self):
        client = shadowq.BlockingClient()
        client.create_queue("steps.fifo", FifoQueue=True, ContentBasedDeduplication=True)
        with transaction.atomic("orders"):
            client.submit("steps.fifo", "paid", group="g")
        client.submit("steps.fifo", "shipped", group="g")
        assert (waiting(), waiting("orders")) == ([], ["steps.fifo"] * 2)
        assert [one["Body"] for one in dev.messages("steps.fifo")] == ["paid", "shipped"]

    def test_requests(self):
        with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
            self.client.get("/works")
            with self.assertLogs("django.request"), pytest.raises(LookupError):
                self.client.get("/fails")
        assert waiting() == ["jobs"]

    def test_several_databases(self):
        with transaction.atomic("orders"), transaction.atomic("replica"):
            charge.submit("a")
            with transaction.atomic():
                with pytest.raises(ImproperlyConfigured, match="default and orders each"):
                    charge.submit("b")
                with outbox.using(connections["orders"]):
                    result = receipt.enqueue("c")
                assert receipt.get_result(result.id).status == "READY"
        with transaction.atomic("replica"), pytest.raises(ImproperlyConfigured, match="replica has no outbox"):
            charge.submit("d")
        assert (waiting(), waiting("orders")) == ([], ["jobs", "default"])
        assert "shadowq_outbox" not in connections["replica"].introspection.table_names()
        assert len(dev.messages("jobs")) == 1


class InTestCase(Draining, TestCase):
    def test_to_ask_for_a_job_relays_it(self):
        assert self.submit().status().state == "waiting"
        assert waiting() == []

    def test_no_call_in_a_transaction_contacts_the_cluster(self):
        with socket.create_server(("127.0.0.1", 0)) as silent, mock.patch.dict(os.environ, SHADOWQ_TEST_SQS=""):
            address = f"127.0.0.1:{silent.getsockname()[1]}"
            url = f"shadowq://{address}"
            other = Celery(broker=url, backend=url, set_as_current=False)
            other.conf.task_queues = celery.conf.task_queues
            task = other.signature("any")
            backend = {"BACKEND": "shadowq.contrib.django.backend.ShadowQBackend", "OPTIONS": {"URL": url}}
            with override_settings(TASKS={"default": backend}), transaction.atomic():
                task.delay()
                task.apply_async(countdown=3600, queue="mail")
                task.apply_async(eta=timezone.now() + timedelta(days=30))
                (task.clone() | task.clone()).delay()
                group(task.clone(), task.clone(), app=other).delay()
                chord([task.clone(), task.clone()], task.clone(), app=other).delay()
                receipt.using(run_after=timezone.now() + timedelta(days=30)).enqueue("a").refresh()
                charge.using(client=shadowq.BlockingClient(address)).submit("b")
            silent.setblocking(False)
            with pytest.raises(BlockingIOError):
                silent.accept()
        assert waiting() == ["celery", "mail", *["celery"] * 6, "default", "jobs"]
        assert [len(dev.messages(queue)) for queue in ("celery", "mail", "default", "jobs")] == [7, 1, 1, 1]


class InTransactionTestCase(Draining, TransactionTestCase):
    def test_the_calls_of_a_commit_callback_take_the_table(self):
        def after_commit():
            charge.submit("a")
            echo.delay("b")
            receipt.enqueue("c")
            cancelled.cancel()
            with outbox.bypass():
                charge.submit("d")

        cancelled = charge.submit("e")
        with transaction.atomic():
            transaction.on_commit(after_commit)
            assert waiting() == []
        charge.submit("f")
        assert waiting() == ["jobs", "celery", "default"]
        assert len(dev.messages("jobs")) == 3

    def test_a_task_that_outlives_its_atomic_block_commits_no_row(self):
        with transaction.atomic():
            joined = transactions.current()
        with pytest.raises(outbox.OutboxError, match="outlived"):
            rows.insert(joined, [new_row("audit", "late", {})])
        assert waiting() == []

    def test_without_autocommit(self):
        transaction.set_autocommit(False)
        try:
            charge.submit("a")
            transaction.rollback()
            receipt.enqueue("b")
            transaction.commit()
        finally:
            transaction.set_autocommit(True)
        assert waiting() == ["default"]
