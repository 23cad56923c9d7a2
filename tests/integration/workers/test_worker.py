"""The worker library, on ``shadowq dev``."""

from __future__ import annotations

import asyncio
import gc
import os
import re
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import boto3
import pytest

from shadowq import Backoff, Client, Fail, NewTask, ResultUnavailable, Retry, Task, Worker
from shadowq.worker.concurrency import Held, Slots
from shadowq.worker.heartbeats import Heartbeat
from shadowq.worker.task import Unstorable
from shadowq_dev.testing import ShadowQ
from tests.integration.workers.handlers import in_process
from tests.waiting import until, wait_for

LATER = Backoff(600, 600)


async def test_a_result_that_the_queue_would_not_keep_makes_no_dead_letter(client: Client) -> None:
    app = Worker()
    app.task("plain")(lambda _: object())
    await client.create_queue("plain")
    await client.submit("plain", "x")
    await app.drain(client)
    assert await client.counts("plain") == await client.counts("plain-dead") == (0, 0, 0)


async def test_how_tasks_end(client: Client, shadowq: ShadowQ) -> None:
    app = Worker()

    @app.task("q", backoff=LATER)
    async def handle(task: Task) -> object:
        task.save(task.progress + "+")
        errors = {"fails": Fail("because\0"), "breaks": KeyError(), "retries": Retry(5000), "exits": SystemExit()}
        if task.name in errors:
            raise errors[task.name]
        return {"plain": {"n": 1}, "huge": "x" * 10**7, "odd": object()}[task.name]

    async def states() -> list[tuple[str, int, str]]:
        found = [await client.status("q", name) for name in (*names, "next")]
        return [(one.state, one.attempts, one.reason or one.result) for one in found]

    names = ["plain", "huge", "odd", "fails", "breaks", "exits", "retries"]
    await client.submit_many("q", [NewTask("x", name=name) for name in names])
    await client.submit("q", "x", name="next", after="fails")
    assert set(map(type, await app.drain(client))) == {Fail, KeyError, Retry, SystemExit, Unstorable}
    unstored = "the task has run, but its result cannot be stored: "
    huge = unstored + "it may have at most 262144 bytes, not 10000000"
    odd = unstored + "Encoding objects of type object is unsupported"
    ended = [
        ("done", 1, '{"n":1}'),
        ("dead-lettered", 1, huge),
        ("dead-lettered", 1, odd),
        ("dead-lettered", 1, "because?"),
    ]
    waits, dependent = ("delayed", 1, "backoff"), ("dead-lettered", 0, "dependency fails: dead-lettered")
    assert await states() == [*ended, waits, waits, waits, dependent]
    status = await client.wait("q", "huge")
    assert status == await client.status("q", "huge")
    assert huge in repr(status)
    with pytest.raises(ResultUnavailable, match=huge):
        _ = status.result
    for _ in range(2):
        shadowq.advance(600)
        await app.drain(client)
    assert await states() == [*ended, *[("dead-lettered", 3, "received too often")] * 2, waits, dependent]
    assert (await client.status("q", "breaks")).progress == "+++"
    wait_for(lambda: len(shadowq.messages("dead")) == 6, 30)


@pytest.mark.parametrize("store", [NewTask, Task("").save])
def test_keys_that_json_would_merge_are_refused(store: Callable[[object], object]) -> None:
    with pytest.raises(TypeError, match="two keys of a dict would both become '1'"):
        store([{1: "a", "1": "b"}])


def test_infinity_reaches_a_handler() -> None:
    assert Task(NewTask([float("inf")]).message.body).json() == [float("inf")]


async def test_weights_middleware_and_concurrency(client: Client) -> None:
    app, order, running = Worker(concurrency=2), [], set()

    @app.middleware
    async def count(task: Task, call_next: Any) -> None:
        running.add(task.id)
        assert len(running) <= 2
        await call_next(task)
        running.remove(task.id)

    for queue, weight in {"q": 3, "dead": 1}.items():
        app.task(queue, weight=weight)(lambda task: order.append(task.queue))
        await client.submit_many(queue, [NewTask("x")] * 120)
    assert await app.drain(client) == []
    assert len(order) == 240
    assert order[:120].count("q") == pytest.approx(90, abs=4)


async def test_a_task_that_is_cancelled_while_it_waits_keeps_no_process() -> None:
    slots, first = Slots(concurrency=1, processes=1), Held(Task("x"), "a", process=False)
    await slots.acquire(first)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await slots.acquire(Held(Task("x"), "b", process=True))
    slots.release(first)
    async with asyncio.timeout(0):
        await slots.acquire(last := Held(Task("x"), "c", process=True))
    assert last.began


async def test_finished_tasks_are_freed_without_the_garbage_collector(client: Client) -> None:
    app, seen = Worker(), []

    @app.task("q")
    async def remember(task: Task) -> None:
        seen.append(weakref.ref(task))

    await client.submit_many("q", [NewTask("x")] * 3)
    gc.disable()
    try:
        await app.drain(client)
        assert [task() for task in seen] == [None] * 3
    finally:
        gc.enable()


async def test_a_fifo_group_keeps_its_order_through_retries(client: Client) -> None:
    app, done = Worker(), {"0": [], "1": []}

    @app.task("q.fifo")
    async def handle(task: Task) -> None:
        if task.attempt == 1 and task.json() in (3, 4):
            raise Retry(0.01)
        await asyncio.sleep(0.01 * (task.json() % 3))
        done[task.group].append(task.json())

    await client.create_queue("q.fifo", ContentBasedDeduplication=True)
    await client.submit_many("q.fifo", [NewTask(number, group=str(number % 2)) for number in range(20)])
    await app.drain(client)
    assert done == {"0": list(range(0, 20, 2)), "1": list(range(1, 20, 2))}


@pytest.mark.parametrize("limits", [{}, {"MaxRate": 2}, {"MaxRatePerGroup": 1}])
async def test_a_drain_leaves_the_tasks_behind_a_delayed_fifo_head(
    shadowq: ShadowQ, client: Client, limits: Any
) -> None:
    app, done = Worker(), []

    @app.task("q.fifo", backoff=LATER)
    async def handle(task: Task) -> None:
        if (task.body, task.attempt) == ("a1", 1):
            raise KeyError
        done.append(task.body)

    await client.create_queue("q.fifo", ContentBasedDeduplication=True, **limits)
    await client.submit_many("q.fifo", [NewTask(body, group=body[0]) for body in ("a1", "a2", "b1", "b2")])
    async with asyncio.timeout(30):
        assert (list(map(type, await app.drain(client))), done) == ([KeyError], ["b1", "b2"])
        shadowq.advance(LATER.longest_s)
        assert (await app.drain(client), done[2:]) == ([], ["a1", "a2"])


async def test_a_deadline_interrupts_a_task(client: Client) -> None:
    app = Worker()
    app.task("q", backoff=LATER)(lambda _: asyncio.sleep(600))
    await app.drain(client)  # The first start changes the queue, which must not use up the task's time.
    task = await client.submit("q", "x", deadline=datetime.now(UTC) + timedelta(seconds=5))
    assert list(map(type, await app.drain(client))) == [TimeoutError]
    assert (await client.wait("q", task)).reason == "deadline"


async def test_a_thread_keeps_its_task_until_it_returns(client: Client) -> None:
    app, seen, may_end = Worker(), [], threading.Event()
    app.task("q", timeout_s=0.01, backoff=LATER)(lambda task: seen.append(task) or may_end.wait())
    await client.submit("q", "x")
    draining = asyncio.create_task(app.drain(client))
    await until(lambda: seen and seen[0].cancelled)
    assert await client.counts("q") == (0, 1, 0)
    may_end.set()
    assert list(map(type, await draining)) == [TimeoutError]


async def test_processes_fail_alone_and_none_waits_behind_a_busy_one(client: Client) -> None:
    app = Worker(processes=2, grace_s=0)
    app.task("q", process=True, backoff=LATER)(in_process)
    hang, crash, *others = await client.submit_many("q", map(NewTask, ["hang", "crash", "a", "fail", "b"]))
    running = asyncio.create_task(app.run(client))
    a, fail, b = [await client.wait("q", task) for task in others]
    assert a.result == b.result != str(os.getpid())
    assert (fail.reason, (await client.status("q", crash)).state) == ("no", "delayed")
    while not (pid := (await client.status("q", hang)).progress):
        pass
    app.stop()
    await running
    assert (await client.status("q", hang)).state == "waiting"
    await until(lambda: not os.path.exists(f"/proc/{pid}"))


async def test_stopping_finishes_or_gives_back(client: Client) -> None:
    app, began, may_end = Worker(concurrency=2), [], {"quick": asyncio.Event(), "slow": asyncio.Event()}

    @app.task("q")
    async def handle(task: Task) -> None:
        began.append(task)
        try:
            await may_end[task.body].wait()
        finally:
            task.save("so far")

    ids = await client.submit_many("q", map(NewTask, ["quick", "slow", "third"]))
    running = asyncio.create_task(app.run(client))
    await until(lambda: len(began) == 2)
    app.stop()
    may_end["quick"].set()
    assert (await client.wait("q", ids[0])).state == "done"
    app.stop()
    await running
    found = [await client.status("q", task) for task in ids[1:]]
    assert [(one.state, one.attempts, one.progress) for one in found] == [("waiting", 1, "so far"), ("waiting", 0, "")]


async def test_a_handler_is_interrupted_when_its_task_is_lost(client: Client) -> None:
    app = Worker(heartbeat_s=0.5)

    @app.task("q")
    async def handle(_: Task) -> None:
        await asyncio.to_thread(lambda: boto3.client("sqs").purge_queue(QueueUrl="q"))
        try:
            await asyncio.Event().wait()
        finally:
            app.stop()

    await client.submit("q", "x")
    await app.run(client)


def test_heartbeats_follow_the_load() -> None:
    heartbeat, seen = Heartbeat(1.0), []
    for delay_s in [10.0] * 10 + [0.01] * 30:
        heartbeat.note_delay(delay_s)
        before_s = heartbeat.seconds
        heartbeat.adjust()
        assert 2 * heartbeat.seconds < 3 * before_s, "the leases that it has must last"
        seen.append(heartbeat.seconds)
    assert (seen[9], seen[-1]) == (6.0, 1.0)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("nothing:app", "there is no module 'nothing'"),
        ("json:app", "has no shadowq.Worker"),
        ("tests.integration.workers.handlers --queues x", "'x' has no handler; there are jobs"),
        ("tests.integration.workers.handlers --grpc host", "grpc: "),
        ("tests.integration.workers.handlers", "NOT_FOUND: There is no queue jobs."),
    ],
)
def test_the_command_says_what_is_wrong(shadowq: ShadowQ, arguments: str, text: str) -> None:
    command = [sys.executable, "-m", "distribution_manager", "worker", "--grpc", shadowq.grpc, *arguments.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.count("\n"), text in done.stderr) == (1, 1, True), done.stderr


def test_the_page(shadowq: ShadowQ, tmp_path: Path, pytestconfig: pytest.Config) -> None:
    page = (pytestconfig.rootpath / "docs/workers.md").read_text()
    for code, name in re.findall(r"```python\n(# (\w+\.py).*?)```", page, re.DOTALL):
        (tmp_path / name).write_text(code)
    there = {"cwd": tmp_path, "env": os.environ | {"SHADOWQ_GRPC": shadowq.grpc}, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "submit.py"], **there) as submit:
        wait_for(lambda: boto3.client("sqs").list_queues().get("QueueUrls"), 60)
        with subprocess.Popen([Path(sys.executable).with_name("shadowq"), "worker", "jobs:app"], **there) as worker:
            try:
                assert submit.communicate(timeout=60)[0] == b"sent to ada@example.org\n"
            finally:
                submit.kill()
                worker.terminate()
    assert worker.returncode == 0
    subprocess.run([sys.executable, "-m", "pytest"], check=True, **there)
