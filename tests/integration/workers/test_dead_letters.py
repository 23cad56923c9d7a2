"""The dead-letter queue that a worker gives a queue."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import boto3
import pytest

from shadowq import Client, ClientError, Fail, Retry, Task, Worker
from shadowq.protocol.dead_letter_queues import redrive_in
from shadowq.worker import dead_letters, run_and_shutdown
from shadowq.worker.__main__ import _declare
from shadowq.worker.dead_letters import HANDLER_ATTEMPTS_MIN
from shadowq_dev.testing import ShadowQ
from tests.integration.workers.streams import take
from tests.integration.workers.test_redrives import DAY_S, redrive
from tests.waiting import until

pytestmark = pytest.mark.slow


def raising(error: Exception, *queues: str, **options: bool) -> Worker:
    def handler(task: Task) -> None:
        raise error

    worker = Worker()
    for queue in queues:
        worker.task(queue, **options)(handler)
    return worker


def reasons(shadowq: ShadowQ, queue: str) -> Iterator[tuple[str, str]]:
    for one in shadowq.messages(queue):
        yield one["Body"], json.loads(one["MessageAttributes"]["shadowq.failure"]["StringValue"])["reason"]


async def test_failed_and_expired_tasks_and_their_dependents_can_be_redriven(shadowq: ShadowQ, client: Client) -> None:
    worker = raising(Fail("no template"), "mails")
    await client.create_queue("mails", StatusRetentionSeconds=60)
    await worker.drain(client)
    await client.submit("mails", "old")
    await client.submit("mails", "late", deadline=datetime.now(UTC) + timedelta(minutes=1))
    shadowq.advance(5 * DAY_S)
    await client.submit("mails", "bad", name="first")
    await client.submit("mails", "next", after=["first"])
    await worker.drain(client)
    await until(lambda: len(shadowq.messages("mails-dead")) == 4)
    assert dict(reasons(shadowq, "mails-dead")) == {
        "old": "retention period",
        "late": "deadline",
        "bad": "no template",
        "next": "dependency first: dead-lettered",
    }
    assert await asyncio.to_thread(redrive, "mails-dead") == 4
    mended, ran = Worker(), []
    mended.task("mails")(lambda task: ran.append(task.body))
    await mended.drain(client)
    assert sorted(ran) == ["bad", "next", "old"]
    await until(lambda: dict(reasons(shadowq, "mails-dead")) == {"late": "deadline"})


@pytest.mark.parametrize("attributes", [{}, {"Shards": 2}], ids=["one shard", "two shards"])
async def test_a_backlog_from_before_the_first_worker_expires_into_dead_letters(
    shadowq: ShadowQ, client: Client, attributes: dict[str, int]
) -> None:
    await client.create_queue("mails", **attributes)
    sqs, worker = boto3.client("sqs"), raising(Fail(), "mails")
    for body in "abcd":
        await asyncio.to_thread(sqs.send_message, QueueUrl="mails", MessageBody=body, DelaySeconds=900)
    assert await worker.drain(client) == []
    shadowq.advance(5 * DAY_S)
    assert await worker.drain(client) == []
    await until(lambda: len(shadowq.messages("mails-dead")) == 4)
    assert dict(reasons(shadowq, "mails-dead")) == dict.fromkeys("abcd", "retention period")


async def test_a_policy_stays_and_dropping_is_asked_for(client: Client) -> None:
    await client.create_queue("pings")
    before = await client.attributes("q")
    await raising(Fail(), "q").drain(client)
    await raising(Fail(), "pings", dead_letters=False).drain(client)
    assert await client.attributes("q") == before | {"OnDeadline": "dead-letter"}
    assert await client.attributes("pings") == {}
    assert len(boto3.client("sqs").list_queues()["QueueUrls"]) == 3


@pytest.mark.parametrize(("error", "state"), [(KeyError(), "dead-lettered"), (Retry(60), "delayed")])
async def test_errors_are_retried_for_the_retention_period(
    shadowq: ShadowQ, client: Client, error: Exception, state: str
) -> None:
    await client.create_queue("mails", StatusRetentionSeconds=60, MessageRetentionPeriod=7000)
    worker, task = raising(error, "mails"), await client.submit("mails", "x")
    for _ in range(8):
        shadowq.advance(1000)
        assert len(await worker.drain(client)) == 1
    assert (await client.status("mails", task)).state == state


@pytest.mark.parametrize("queue", ["polls", "polls.fifo"])
async def test_a_retry_outlasts_the_attempts_but_not_the_retention_period(
    shadowq: ShadowQ, client: Client, monkeypatch: pytest.MonkeyPatch, queue: str
) -> None:
    for module in (dead_letters, run_and_shutdown):
        monkeypatch.setattr(module, "HANDLER_ATTEMPTS_MAX", 7)
    await client.create_queue(queue, MessageRetentionPeriod=950)
    worker, runs = raising(Retry(60), queue), 0
    await client.submit(queue, "x", group="g", unique_key="k")
    while await worker.drain(client):
        runs += 1
        shadowq.advance(100)
    assert runs == 11 + HANDLER_ATTEMPTS_MIN
    await until(lambda: shadowq.messages(queue.replace("polls", "polls-dead")))


async def test_a_task_that_keeps_crashing_workers_is_given_up(shadowq: ShadowQ, client: Client) -> None:
    await client.create_queue("mails", StatusRetentionSeconds=60)
    task = await client.submit("mails", "x")
    for _ in range(HANDLER_ATTEMPTS_MIN):
        await take(client, "mails")
        shadowq.advance(20)
    assert await raising(KeyError(), "mails").drain(client) == []
    assert (await client.status("mails", task)).state == "dead-lettered"


@pytest.mark.parametrize("ending", ["", ".fifo"])
async def test_a_handled_dead_letter_queue_gets_its_own(shadowq: ShadowQ, client: Client, ending: str) -> None:
    worker = raising(Fail("no"), f"mails-dead{ending}", f"mails{ending}")
    await client.create_queue(f"mails{ending}")
    await client.submit(f"mails{ending}", "x", group="g", unique_key="k")
    failures = await worker.drain(client)
    await until(lambda: len(failures) == 2 or shadowq.messages(f"mails-dead{ending}"))
    assert len(failures + await worker.drain(client)) == 2
    await until(lambda: list(reasons(shadowq, f"mails-dead-dead{ending}")) == [("x", "no")])


async def test_functions_are_declared_although_a_handlers_queue_is_missing(client: Client) -> None:
    worker = raising(Fail(), "gone")
    worker.queue("billing", max_rate=5)
    with pytest.raises(ClientError, match="NOT_FOUND"):
        await _declare(worker, Client())
    assert (await client.attributes("billing"))["MaxRate"] == "5"


async def test_dead_letters_stay_in_the_allowed_regions(client: Client) -> None:
    worker = raising(Fail(), "mails")
    for name in ("made", "older"):
        worker.queue(name).task("f")(lambda: None)
    await client.create_queue("older-dead")
    for name in ("mails", "made", "older"):
        await client.create_queue(name, AllowedRegions="us-east-1")
    await worker.drain(client)
    for name in ("mails", "made", "older"):
        assert redrive_in((await client.attributes(name))["RedrivePolicy"])[0] == f"{name}-dead"
        assert (await client.attributes(f"{name}-dead"))["AllowedRegions"] == "us-east-1"
