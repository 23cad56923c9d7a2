"""No task is dropped without a trace, none that has succeeded counts as failed, and long waits work."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import boto3
import pytest

from distribution_manager.service.queue_service import QueueService
from shadowq import BlockingClient, Client, Fail, ResultUnavailable, Retry, Snooze, TaskFailed, Worker, current_task
from shadowq_dev.testing import ShadowQ
from tests.waiting import wait_for

pytestmark = pytest.mark.usefixtures("shadowq")

DAY_S, RESULT_BYTES = 86_400, 256 * 1024
KEYS = ["order-1", "Zoë 1, b", "a,b", "\0\ud800", "x" * 5000, "x" * 5001, " ", "shadowq.exclusive:a b"]


@pytest.mark.parametrize("name", ["q", "q.fifo"])
def test_a_unique_key_is_any_text_and_belongs_to_its_function(name: str) -> None:
    queue, client = Worker().queue(name), BlockingClient()
    charge, mail = (queue.task(one)(lambda: None).using(group="g") for one in ("charge", "mail"))

    def ids() -> list[str]:
        jobs = [function.using(unique_key=key).submit() for function in (charge, mail) for key in KEYS]
        return [*(job.id for job in jobs), *(client.submit(name, "x", group="g", unique_key=key) for key in KEYS)]

    first = ids()
    assert (len(set(first)), ids()) == (3 * len(KEYS), first)
    assert [function.using(shared_key="order-1").submit().id for function in (charge, mail)] == [first[-len(KEYS)]] * 2


def test_a_unique_key_belongs_to_its_group_in_a_fifo_queue_too() -> None:
    mail = Worker().queue("q.fifo").task("mail")(lambda: None).using(unique_key="welcome")
    assert mail.using(group="acme").submit().id != mail.using(group="globex").submit().id


def test_sqs_and_grpc_agree_on_a_key_that_is_no_word() -> None:
    client, key = BlockingClient(), {"shadowq.unique-key": {"DataType": "String", "StringValue": "Zoë 1, b"}}
    client.create_queue("q")
    sent = boto3.client("sqs").send_message(QueueUrl="q", MessageBody="x", MessageAttributes=key)
    assert client.submit("q", "x", unique_key="Zoë 1, b") == sent["MessageId"]


def test_deduplication_by_content_tells_functions_apart() -> None:
    BlockingClient().create_queue("q.fifo", ContentBasedDeduplication=True)
    queue = Worker().queue("q.fifo")
    charge, mail = (queue.task(one)(lambda order: None).using(group="g") for one in ("charge", "mail"))
    assert charge.submit(1).id == charge.submit(1).id != mail.submit(1).id


async def test_a_task_without_a_worker_becomes_a_dead_letter(shadowq: ShadowQ) -> None:
    job = Worker().queue("q").task("f")(lambda: None).submit()
    BlockingClient().set_attributes("q-dead", MessageRetentionPeriod=DAY_S)
    shadowq.advance(5 * DAY_S)
    with pytest.raises(TaskFailed, match="dead-lettered: retention period"):
        job.result(30)
    wait_for(lambda: shadowq.messages("q-dead"), 30)
    shadowq.advance(DAY_S / 2)
    assert [one["MessageId"] for one in shadowq.messages("q-dead")] == [job.id]


async def test_a_task_that_runs_does_not_expire(shadowq: ShadowQ) -> None:
    app = Worker(heartbeat_s=600)

    @app.queue("q").task()
    async def slow() -> str:
        shadowq.advance(600)
        return (await job.astatus()).state

    job = slow.submit()
    shadowq.advance(4 * DAY_S - 300)
    assert (await app.drain(), job.result()) == ([], "in-flight")


# --- results -------------------------------------------------------------------------------------------------------

app = Worker(concurrency=50)
queue, runs = app.queue("results"), []


@queue.task()
def repeat(text: Any, times: int) -> str:
    runs.append(times)
    return text * times


@queue.task()
async def lengths(texts: list[str]) -> list[int]:
    return list(map(len, texts))


async def test_many_large_results_reach_their_jobs_and_children() -> None:
    jobs = [repeat.submit(chr(ord("A") + place % 20), RESULT_BYTES - 2) for place in range(40)]
    child = lengths.submit([job.output for job in jobs])
    assert await app.drain() == []
    assert [job.result() for job in jobs] == [chr(ord("A") + place % 20) * (RESULT_BYTES - 2) for place in range(40)]
    assert child.result() == [RESULT_BYTES - 2] * 40


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("x", RESULT_BYTES - 1), "at most 262144 bytes, not 262145"),
        (("é", RESULT_BYTES // 2), "at most 262144 bytes, not 262146"),
        ((3, 3), "Expected `str`, got `int`"),
    ],
)
async def test_a_task_whose_result_cannot_be_stored_is_a_dead_letter(
    shadowq: ShadowQ, arguments: tuple[Any, int], text: str
) -> None:
    runs.clear()
    job = repeat.submit(*arguments)
    follower, reader = repeat.using(after=[job.id]).submit("a", 1), lengths.submit([job.output])
    await app.drain()
    with pytest.raises(ResultUnavailable, match=text):
        job.result()
    for later in (follower, reader):
        with pytest.raises(TaskFailed, match=f"dependency {job.id}: dead-lettered"):
            later.result()
    assert (job.status().state, runs) == ("dead-lettered", [arguments[1]])
    wait_for(lambda: len(shadowq.messages(f"{job.queue}-dead")) == 3, 30)
    assert text in str(shadowq.messages(f"{job.queue}-dead"))


def test_the_results_of_a_batch_fit_into_one_operation() -> None:
    client, sqs = BlockingClient(), boto3.client("sqs")
    client.create_queue("q", StatusRetentionSeconds=60)
    ids = [client.submit("q", "x") for _ in range(5)]
    messages = sqs.receive_message(QueueUrl="q", MaxNumberOfMessages=5)["Messages"]
    entries = [
        {"Id": str(place), "ReceiptHandle": f"{one['ReceiptHandle']}#{'r' * RESULT_BYTES}"}
        for place, one in enumerate(messages)
    ]
    with pytest.raises(sqs.exceptions.ClientError, match="results of a batch have at most 1048576 bytes"):
        sqs.delete_message_batch(QueueUrl="q", Entries=entries)
    sqs.delete_message_batch(QueueUrl="q", Entries=entries[:4])
    assert [len(client.status("q", one).result) for one in ids] == [RESULT_BYTES] * 4 + [0]


async def test_a_watch_fetches_large_results_a_few_at_a_time(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = [repeat.submit("x", 9000 * (place % 5 > 0)) for place in range(30)]
    await app.drain()
    describe, fetched = QueueService.describe, []

    async def counting(*arguments: Any, **options: Any) -> Any:
        found = await describe(*arguments, **options)
        fetched.append(sum(len(one.result) > 9000 for one in found))
        return found

    monkeypatch.setattr(QueueService, "describe", counting)
    found = {one.id: (len(one.result), one.reason) async for one in client.watch("results", *(job.id for job in jobs))}
    assert found == {job.id: (2 + 9000 * (place % 5 > 0), "") for place, job in enumerate(jobs)}
    assert (max(fetched), sum(fetched)) == (4, 24)


# --- time ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["delay", "not_before", "retry", "snooze"])
async def test_a_wait_may_last_a_year(shadowq: ShadowQ, kind: str) -> None:
    worker, year, attempts = Worker(), timedelta(365), []
    errors = {"retry": [Retry(year)], "snooze": [Snooze(year)]}.get(kind, [])

    @worker.queue("q").task(attempts=2)
    def remind() -> None:
        if errors:
            raise errors.pop()
        attempts.append(current_task().attempt)

    options = {"delay": {"delay": year}, "not_before": {"not_before": datetime.now(UTC) + year}}.get(kind, {})
    job = remind.using(**options).submit()
    await worker.drain()
    shadowq.advance(364 * DAY_S)
    await worker.drain()
    assert job.status().state == "delayed"
    shadowq.advance(4 * DAY_S)
    await worker.drain()
    assert (job.result(), attempts) == (None, [2 if kind == "retry" else 1])


async def test_a_task_snoozes_beyond_its_attempts_and_its_retention_period(shadowq: ShadowQ) -> None:
    worker = Worker()

    @worker.queue("q").task(attempts=1)
    def poll() -> int:
        task = current_task()
        task.save(polls := int(task.progress or 0) + 1)
        if polls < 12:
            raise Snooze(DAY_S / 2 - 60)
        return polls

    job = poll.submit()
    for _ in range(12):
        assert await worker.drain() == []
        shadowq.advance(DAY_S / 2)
    assert (job.result(), job.status().attempts, job.status().failures) == (12, 1, ())


@pytest.mark.parametrize(
    ("raised", "failures", "state", "waits_a_day"),
    [
        ([Snooze(DAY_S)], [], "delayed", True),
        ([Retry(DAY_S)], [Retry], "delayed", True),
        ([Fail("no")], [Fail], "dead-lettered", False),
        ([Snooze(60), ExceptionGroup("inner", [Snooze(DAY_S)])], [], "delayed", True),
        ([Snooze(DAY_S), Retry()], [Retry], "delayed", False),
        ([Retry(DAY_S), Fail("no")], [Fail], "dead-lettered", False),
        ([Snooze(DAY_S), KeyError()], [ExceptionGroup], "delayed", False),
        ([Fail("no"), ExceptionGroup("inner", [KeyError()])], [ExceptionGroup], "delayed", False),
    ],
)
async def test_an_outcome_keeps_its_meaning_in_a_task_group(
    shadowq: ShadowQ, raised: list[Exception], failures: list[type], state: str, *, waits_a_day: bool
) -> None:
    app = Worker()

    async def end_with(error: Exception) -> None:
        raise error

    @app.queue("q").task("parts")
    async def parts() -> None:
        async with asyncio.TaskGroup() as group:
            for error in raised:
                group.create_task(end_with(error))

    job, client = await parts.asubmit(), BlockingClient()
    assert list(map(type, await app.drain())) == failures
    status = client.status("q", job.id)
    assert (status.state, len(status.failures)) == (state, len(failures))
    assert failures != [ExceptionGroup] or status.failures[0].error == "KeyError"
    shadowq.advance(DAY_S // 2)
    assert client.counts("q").delayed == waits_a_day


@pytest.mark.parametrize(
    ("name", "attributes"), [("q", {}), ("q", {"UniqueSeconds": 1}), ("q", {"UniqueSeconds": DAY_S}), ("q.fifo", {})]
)
async def test_periodic_runs_neither_overlap_nor_pile_up(shadowq: ShadowQ, name: str, attributes: Any) -> None:
    worker, held = Worker(heartbeat_s=600), []

    @worker.queue(name).task(cron="0 * * * *", overlap=False)
    async def sync() -> None:
        shadowq.advance(1500)
        held.append(len(shadowq.messages(name)))

    async with Client() as client:
        await worker.queues[name].declare(client)
        if attributes:
            await client.set_attributes(name, **attributes)
    for _ in range(2):
        held.clear()
        shadowq.advance(10 * 3600)
        await asyncio.to_thread(wait_for, lambda: shadowq.messages(name), 30)
        assert len(shadowq.messages(name)) == 1
        await worker.drain()
        assert set(held) == {1}


async def test_tasks_behind_one_that_snoozes_do_not_expire(shadowq: ShadowQ) -> None:
    worker, snoozes, ran = Worker(), [6 * DAY_S], []

    @worker.queue("q.fifo").task()
    def step(number: int) -> None:
        if snoozes:
            worker.stop()
            raise Snooze(snoozes.pop())
        ran.append(number)

    for number in 1, 2:
        step.using(group="g", unique_key=str(number)).submit(number)
    await worker.drain()
    for _ in range(3):
        shadowq.advance(3 * DAY_S)
        BlockingClient().counts("q.fifo")
    await worker.drain()
    assert ran == [1, 2]
