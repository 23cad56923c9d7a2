"""No task pays for its neighbours, and nothing goes wrong in silence."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from dataclasses import dataclass
from datetime import date
from typing import Any

import boto3
import pytest

from shadowq import Backoff, Client, ClientError, NewTask, Retry, Task, Worker, redrive_policy
from shadowq.contrib.queues import Queues
from shadowq.contrib.sqs_client import Address, SqsClient
from shadowq_dev.testing import ShadowQ
from tests.integration.workers.handlers import in_process
from tests.waiting import until


async def test_a_backlog_for_processes_takes_no_other_places(client: Client) -> None:
    app = Worker(processes=1, grace_s=0)
    app.task("q", process=True)(in_process)
    app.task("mails")(lambda _: None)
    await client.create_queue("mails", StatusRetentionSeconds=600)
    ids = await client.submit_many("q", [NewTask("hang")] * 12)
    running = asyncio.create_task(app.run(client))
    while not (await client.counts("q")).in_flight:
        pass
    assert (await client.wait("mails", await client.submit("mails", "x"))).state == "done"
    assert await client.counts("q") == (11, 1, 0)
    app.stop()
    await running
    assert [(await client.status("q", task)).attempts for task in ids] == [1] + [0] * 11


@pytest.mark.long
async def test_a_task_without_a_place_goes_back_and_loses_nothing(client: Client) -> None:
    app, may_end = Worker(concurrency=1), asyncio.Event()
    app.task("q", process=True)(in_process)
    app.task("dead")(lambda _: may_end.wait())
    await client.set_attributes("q", RedrivePolicy=redrive_policy("dead", 1), BackoffSeconds=600)
    running = asyncio.create_task(app.run(client))
    await until(lambda: app._run and [link.expects_tasks for link in app._run._links] == [True, True])
    await client.submit("dead", "x")
    await until(lambda: app._run._taken == 1)
    task = await client.submit("q", "x")
    await until(lambda: app._run._taken == 2)
    while (status := await client.status("q", task)).state == "in-flight":
        pass
    assert (status.state, status.attempts) == ("waiting", 0)
    may_end.set()
    status = await client.wait("q", task)
    assert (status.state, status.attempts) == ("done", 1)
    app.stop()
    await running


@pytest.mark.parametrize(("lost", "attempts", "together"), [(1, 5, 4), (2, 5, 1), (1, 2, 1)])
async def test_suspects_run_alone(client: Client, lost: int, attempts: int, together: int) -> None:
    app, seen, all_have_looked = Worker(concurrency=4), [], asyncio.Barrier(together)

    @app.task("q")
    async def handle(task: Task) -> None:
        seen.append((task.attempt, (await client.counts("q")).in_flight))
        await all_have_looked.wait()

    await client.set_attributes("q", RedrivePolicy=redrive_policy("dead", attempts))
    await client.submit_many("q", [NewTask("x")] * 4)
    for _ in range(lost):
        boto3.client("sqs").receive_message(QueueUrl="q", MaxNumberOfMessages=10, VisibilityTimeout=0)
    assert await app.drain(client) == []
    assert seen == [(lost + 1, together)] * 4


def lose_a_worker(times: int) -> None:
    for _ in range(times):
        assert boto3.client("sqs").receive_message(QueueUrl="q", MaxNumberOfMessages=10, VisibilityTimeout=0)[
            "Messages"
        ]


@pytest.mark.parametrize(
    ("attempts", "lost", "state"), [(1, 1, "done"), (1, 2, "dead-lettered"), (2, 2, "dead-lettered")]
)
async def test_only_a_crash_alone_uses_up_a_last_attempt(client: Client, attempts: int, lost: int, state: str) -> None:
    app, seen = Worker(), []

    @app.queue("q").task(attempts=attempts)
    async def look() -> None:
        seen.append((await client.counts("q")).in_flight)

    jobs = [look.submit(), look.submit()]
    lose_a_worker(lost)
    await app.drain(client)
    assert [(job.status().state, len(job.status().failures)) for job in jobs] == [(state, lost)] * 2
    assert seen == ([1, 1] if state == "done" else [])


async def test_a_long_task_holds_up_neither_a_suspect_nor_its_worker(
    client: Client, shadowq: ShadowQ, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("shadowq.worker.concurrency.ALONE_WAIT_S", 0.1)
    busy, idle, may_end, began = Worker(heartbeat_s=60), Worker(), asyncio.Event(), []

    @busy.task("q")
    async def handle(task: Task) -> None:
        began.append(task.body)
        await may_end.wait()

    suspect, sqs = await client.submit("q", "suspect"), boto3.client("sqs")
    lose_a_worker(1)
    sqs.receive_message(QueueUrl="q", VisibilityTimeout=60)
    await client.submit("q", "long")
    running = asyncio.create_task(busy.run(client))
    await until(lambda: began)
    shadowq.advance(60)
    await until(lambda: "goes back to its queue" in caplog.text)
    await client.submit("q", "next")
    await until(lambda: began == ["long", "next"])
    shadowq.advance(6)
    await until(lambda: busy._run._taken > 3)
    assert caplog.text.count("will run alone") == 1
    busy.stop()
    monkeypatch.setattr("shadowq.worker.concurrency.ALONE_WAIT_S", 60)
    idle.task("q")(lambda _: may_end.is_set())
    other = asyncio.create_task(idle.run(client))
    while not (status := await client.status("q", suspect)).ended:
        shadowq.advance(5 * (status.state == "delayed"))
    assert (status.result, status.attempts) == ("false", 3)
    may_end.set()
    idle.stop()
    await asyncio.gather(running, other)


async def test_a_suspect_that_hangs_does_not_stop_its_worker(client: Client) -> None:
    app, began, may_end = Worker(), threading.Event(), threading.Event()
    app.task("q", timeout_s=0.01)(lambda _: began.set() or may_end.wait())
    app.task("dead")(lambda _: may_end.set())
    await client.submit("q", "x")
    lose_a_worker(2)
    draining = asyncio.create_task(app.drain(client))
    await until(began.is_set)
    await client.submit("dead", "x")
    assert list(map(type, await draining)) == [TimeoutError]


async def test_retries_make_no_suspect(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    app = Worker()

    @app.task("dead")
    async def handle(task: Task) -> None:
        if task.attempt < 4:
            raise Retry(0)

    await client.submit("dead", "x")
    assert len(await app.drain(client)) == 3
    assert "alone" not in caplog.text


@pytest.mark.long
async def test_a_crashing_task_fails_alone(client: Client, shadowq: ShadowQ) -> None:
    ids = await client.submit_many("q", map(NewTask, ["a", "b", "crash", "c", "d"]))
    command = [
        sys.executable,
        "-m",
        "shadowq.worker",
        "tests.integration.workers.handlers:fragile",
        "--grpc",
        shadowq.grpc,
    ]
    for _ in range(3):
        assert await asyncio.to_thread(subprocess.call, command, timeout=60) == 7
        shadowq.advance(60)
    app = Worker()
    app.task("q")(lambda _: None)
    await app.drain(client)
    assert [(await client.status("q", task)).state for task in ids] == ["done", "done", "dead-lettered", "done", "done"]


async def test_a_hung_thread_and_a_stalled_worker_are_reported(
    client: Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shadowq.worker.pools.HUNG_S", 0.2)
    monkeypatch.setattr("shadowq.worker.concurrency.STALLED_S", 0)
    app, may_end = Worker(concurrency=1), threading.Event()
    app.task("q", timeout_s=0.01, backoff=Backoff(600, 600))(lambda _: may_end.wait())
    task = await client.submit("q", "x")
    draining = asyncio.create_task(app.drain(client))
    await until(lambda: f"{task} of q should have ended" in caplog.text and f"The oldest is {task}" in caplog.text)
    assert "may_end.wait()" in caplog.text
    may_end.set()
    await draining


async def test_a_process_loses_neither_log_nor_result_silently(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "shop")
    app = Worker()
    app.task("q", process=True)(in_process)
    app.task("missing")(print)
    await client.submit("q", "log")
    (error,) = await app.drain(client)
    assert "its result cannot be stored" in str(error)
    assert ("shop", 20, "3 books") in caplog.record_tuples


async def test_an_unknown_dependency_is_refused(client: Client) -> None:
    others = [await client.submit("dead", "x"), await client.submit("q", "x", group="acme"), "mistyped"]
    for other in others:
        with pytest.raises(ClientError, match=rf"tasks\[1\].after: Queue q knows no task {other}"):
            await client.submit_many("q", [NewTask("x", name="first"), NewTask("x", after=["first", other])])
    assert await client.counts("q") == (1, 0, 0)
    await client.set_attributes("q", OnFailedDependency="run")
    await client.submit("q", "x", after=others)


async def test_a_second_loop_stores_nothing(client: Client) -> None:
    with pytest.raises(RuntimeError, match="another event loop"):
        await asyncio.to_thread(asyncio.run, client.submit("q", "x"))
    assert await client.counts("q") == (0, 0, 0)


def test_one_loop_may_follow_another(shadowq: ShadowQ) -> None:
    client = Client(shadowq.grpc)
    asyncio.run(client.create_queue("q"))
    assert asyncio.run(client.counts("q")) == (0, 0, 0)


async def test_attributes_are_set_and_removed(client: Client, shadowq: ShadowQ) -> None:
    nightly = {"Schedule.nightly": {"cron": "0 3 * * *", "body": "x"}}
    Queues(SqsClient(Address.parse(shadowq.url.replace("http", "shadowq"))), nightly).create("celery")
    await client.set_attributes("dead", MaxRate=5, **nightly)
    await client.set_attributes("dead", MaxRate=None)
    stored = (await client.attributes("celery"))["Schedule.nightly"]
    assert await client.attributes("dead") == {"Schedule.nightly": stored}


def test_dataclasses_and_dates_are_bodies() -> None:
    @dataclass
    class Order:
        due: date

    assert NewTask([Order(date(2030, 1, 2))]).message.body == '[{"due":"2030-01-02"}]'


@pytest.mark.parametrize(("name", "value"), [("metadata", {"n": 1}), ("priority", "5"), ("after", [1]), ("delay", "1")])
def test_an_option_of_the_wrong_type_is_named(name: str, value: Any) -> None:
    with pytest.raises(TypeError, match=name):
        NewTask("x", **{name: value})


@pytest.mark.parametrize("attempts", [1, 2, 5, 7])
@pytest.mark.parametrize("lost", [0, 1])
async def test_a_lost_first_delivery_uses_no_attempt(client: Client, attempts: int, lost: int) -> None:
    app = Worker()

    @app.queue("q").task(attempts=attempts, backoff=Backoff(0, 0))
    def fail() -> None:
        raise KeyError

    job = fail.submit()
    lose_a_worker(lost)
    assert len(await app.drain(client)) == attempts
    assert job.status().reason == "no attempt is left"
