"""Hooks run where their tasks run."""

import contextlib
import os
import re
import sqlite3
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from shadowq import Fail, TaskFailed, Worker
from shadowq.protocol.errors import ConfigError
from tests.integration.workers import hooked
from tests.integration.workers.handlers import in_process


@pytest.mark.parametrize("name", ["in_thread", "on_loop", "in_process"])
async def test_hooks_run_in_the_place_of_the_task(client, name):
    function = getattr(hooked, name)
    unstarted, first, failing, second = [await function.asubmit(fail) for fail in (False, False, True, False)]
    assert list(map(type, await hooked.app.drain(client))) == [ConnectionError, KeyError]
    with pytest.raises(TaskFailed, match="not yet"):
        await unstarted.aresult()
    with pytest.raises(TaskFailed, match="the hook saw it"):
        await failing.aresult()
    for job in (first, second):
        pid, starts, task = await job.aresult()
        assert (pid != os.getpid(), starts, task) == (name == "in_process", 2, job.id)


async def test_each_thread_starts_once_and_a_hook_that_has_returned_is_not_repeated(client):
    app, started, together = Worker(concurrency=3), [], threading.Barrier(3)
    app.on_start(lambda: started.append(threading.get_ident()))
    problems = [Fail("once")]

    @app.on_start
    def second():
        with contextlib.suppress(IndexError):
            raise problems.pop()

    app.task("q")(lambda task: together.wait())
    for _ in range(7):
        await client.submit("q", "x")
    assert list(map(str, await app.drain(client))) == ["once"]
    assert len(started) == len(set(started)) == 3


async def test_the_first_hook_is_the_outermost_and_sees_what_the_others_raise(client):
    app, story = Worker(), []

    @app.around_task
    def outer(task):
        story.append("outer")
        try:
            yield
        except Fail as error:
            story.append(str(error))

    @app.around_task
    def inner(task):
        story.append("inner")
        yield
        raise Fail("no commit")

    app.task("q")(lambda task: story.append("task"))
    task = await client.submit("q", "x")
    await app.drain(client)
    assert story == ["outer", "inner", "task", "no commit"]
    assert (await client.status("q", task)).state == "dead-lettered"


async def test_a_hook_that_does_not_yield_fails_the_attempt(client):
    app = Worker()

    @app.around_task
    def skip(task):
        yield from ()

    app.task("q")(lambda task: None)
    task = await client.submit("q", "x")
    assert "didn't yield" in str(await app.drain(client))
    assert (await client.status("q", task)).state == "delayed"


async def test_an_async_def_behind_a_decorator_runs_inside_the_hooks(client):
    app, here = Worker(), threading.local()

    @app.around_task
    def mark(task):
        here.inside = True
        yield
        here.inside = False

    async def handle():
        return here.inside

    app.task("q")(lambda task: handle())
    task = await client.submit("q", "x")
    assert await app.drain(client) == []
    assert (await client.status("q", task)).result == "true"


async def test_hooks_that_cannot_work_are_refused(client):
    async def coroutine(): ...

    async def async_generator(task):
        yield

    def generator(task):
        yield

    app = Worker()
    for register, hook, text in [
        (app.on_start, coroutine, "cannot be async"),
        (app.around_task, async_generator, "cannot be async"),
        (app.on_start, generator, "does not yield"),
        (app.around_task, print, "yields once"),
        (app.around_task, contextlib.contextmanager(generator), "without @contextmanager"),
    ]:
        with pytest.raises(TypeError, match=text):
            register(hook)
    app.around_task(generator)
    app.task("q", process=True)(in_process)
    with pytest.raises(ConfigError, match=r"top level of a module.*generator"):
        await app.drain(client)


async def test_the_page(client, monkeypatch, pytestconfig):
    page, names = (pytestconfig.rootpath / "docs/applications.md").read_text(), {}
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], names)
    with contextlib.closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        monkeypatch.setattr(sqlite3, "connect", lambda path: database)
        database.execute("create table shipments (id)")
        await names["ship"].asubmit(7)
        assert await names["app"].drain(client) == []
        database.rollback()
        assert database.execute("select * from shipments").fetchall() == [(7,)]


@pytest.mark.slow
def test_djangos_connections_need_no_hook(tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE", str(tmp_path / "db"))
    unclosed = "ignore:unclosed database:ResourceWarning"  # one test keeps Django from closing its connection
    command = [sys.executable, "-m", "pytest", "-W", unclosed, Path(__file__).with_name("django_shop.py")]
    assert subprocess.run(command, check=False).returncode == 0


def test_a_worker_does_not_import_django(shadowq):
    code = """
import asyncio, sys, shadowq
app = shadowq.Worker()
app.queue("q").task("nothing")(lambda: None).submit()
assert asyncio.run(app.drain()) == [] and "django" not in sys.modules
import django.db
shadowq.BlockingClient().submit("q", {"arguments": {}}, metadata={"function": "nothing"})
assert asyncio.run(app.drain()) == []
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
