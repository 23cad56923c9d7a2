"""Functions that use Django's ORM. Django's settings are global, so pytest runs this file in a process of its own."""

import asyncio
import os
from functools import partial

import django
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, models, transaction
from django.test import TestCase

from shadowq import Worker

DATABASE = {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"]}
settings.configure(DATABASES={"default": DATABASE}, TIME_ZONE=None)
django.setup()

app = Worker(concurrency=1, processes=1)


def query(then_break: bool) -> None:
    connection.cursor().execute("select 1")
    if then_break:
        connection.connection.close()


@app.queue("thread").task(attempts=1)
def in_thread(then_break: bool) -> None:
    query(then_break)


@app.queue("process", process=True).task(attempts=1)
def in_process(then_break: bool) -> None:
    query(then_break)


@app.queue("loop").task(attempts=1)
async def on_loop(then_break: bool) -> None:
    await sync_to_async(query)(then_break)


@pytest.mark.parametrize("function", [in_thread, in_process, on_loop])
def test_a_broken_connection_is_replaced(shadowq, function):
    jobs = [function.submit(then_break) for then_break in (True, False, True, False)]
    assert asyncio.run(app.drain()) == []
    assert [job.status().state for job in jobs] == ["done"] * 4


def test_async_tasks_keep_their_cursors_but_not_a_broken_connection(shadowq):
    both = Worker(concurrency=2)
    queue = both.queue("both")

    @queue.task(attempts=1)
    async def short(then_break: bool) -> None:
        await sync_to_async(query)(then_break)

    @queue.task(attempts=1)
    async def long() -> tuple[int]:
        cursor = await sync_to_async(lambda: connection.cursor().execute("select 1 union select 2"))()
        await (await short.asubmit(False)).aresult()
        row = await sync_to_async(cursor.fetchone)()
        await (await short.asubmit(True)).aresult()
        with pytest.raises(Exception, match="closed database"):
            await (await short.asubmit(False)).aresult()
        await (await short.asubmit(False)).aresult()
        return row

    job = long.submit()
    assert len(asyncio.run(both.drain())) == 1
    assert job.result() == (1,)


def test_a_task_does_not_fail_because_its_connection_cannot_be_closed(shadowq, monkeypatch, caplog):
    monkeypatch.setattr("django.db.backends.base.base.BaseDatabaseWrapper.get_autocommit", lambda self: 1 / 0)
    job = in_thread.submit(False)
    assert asyncio.run(app.drain()) == []
    assert job.status().state == "done"
    assert "cannot close Django's old database connections" in caplog.text


def test_the_recipe_of_release_0_5_submits_on_commit(shadowq):
    class Order(models.Model):
        cart = models.TextField()

        class Meta:
            app_label = "shop"

    shop, shipped = Worker(), []

    @shop.queue("orders").task()
    def ship(order: int) -> None:
        shipped.append(Order.objects.get(id=order).cart)

    with connection.schema_editor() as editor:
        editor.create_model(Order)
    for cart in ("rolled back", "committed"):
        with transaction.atomic():
            transaction.on_commit(partial(ship.submit, Order.objects.create(cart=cart).id))
            assert (asyncio.run(shop.drain()), shipped) == ([], [])
            transaction.set_rollback(cart == "rolled back")
    assert (asyncio.run(shop.drain()), shipped) == ([], ["committed"])


@pytest.mark.usefixtures("shadowq")
class TestInATransaction(TestCase):
    def test_a_drain_leaves_the_transaction_open(self):
        connection.cursor().execute("create table orders (id)")
        for drain in (async_to_sync(app.drain), lambda: asyncio.run(app.drain())):
            on_loop.submit(False)
            in_thread.submit(False)
            assert drain() == []
            assert connection.cursor().execute("select count(*) from orders").fetchone() == (0,)

    def test_tasks_share_the_transaction_of_the_test(self):
        shop = Worker()
        queue = shop.queue("shared")

        @queue.task(attempts=1)
        def copy() -> None:
            with transaction.atomic():
                connection.cursor().execute("insert into carts select max(id) + 1 from carts")

        @queue.task(attempts=1)
        async def copy_later() -> None:
            await sync_to_async(copy)()

        connection.cursor().execute("create table carts as select 1 as id")
        for drain in (async_to_sync(shop.drain), lambda: asyncio.run(shop.drain())):
            for function in (copy, copy, copy_later):
                function.submit()
            assert drain() == []
        assert connection.cursor().execute("select max(id) from carts").fetchone() == (7,)
        assert not transaction.get_connection().allow_thread_sharing
