"""A task says why it has failed."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import boto3
import pytest

from shadowq import Backoff, Client, Fail, Task, Worker, redrive_policy
from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.workers.handlers import in_process
from tests.waiting import wait_for

AT_ONCE = Backoff(0, 0)


def render(task: Task) -> None:
    raise LookupError(f"template {task.attempt} is missing")


@pytest.mark.parametrize("size", [1, pytest.param(2**20 - 2_000, marks=pytest.mark.long)])
async def test_status_and_dead_letter_have_each_attempt(client: Client, shadowq: ShadowQ, size: int) -> None:
    app, sqs = Worker(), boto3.client("sqs")
    app.task("q", backoff=AT_ONCE)(render)
    metadata = dict.fromkeys("abcdefghz", "x")
    task = await client.submit("q", "x" * size, metadata=metadata)
    sqs.receive_message(QueueUrl="q", VisibilityTimeout=0)
    await app.drain(client)
    lost, *raised = failures = (await client.status("q", task)).failures
    assert (lost.attempt, lost.error[:9]) == (1, "no report")
    assert [one[:2] for one in raised] == [(n, f"LookupError: template {n} is missing") for n in (2, 3)]
    assert all(one.traceback.count("File ") == one.traceback.count("in render") == 1 for one in raised)
    (letter,) = wait_for(lambda: shadowq.messages("dead"), 30)
    story = json.loads(letter["MessageAttributes"]["shadowq.failure"]["StringValue"])
    assert story == {"reason": "received too often", "failures": [one._asdict() for one in failures]}
    sqs.start_message_move_task(SourceArn="arn:aws:sqs:us-east-1:000000000000:dead")
    (redriven,) = wait_for(lambda: shadowq.messages("q"), 30)
    assert redriven["MessageAttributes"].keys() == metadata.keys()


@pytest.mark.parametrize(
    ("entries", "free", "errors"), [(10, 2**20 - 2, None), (1, 400, 3), (1, 200, 1), (1, 80, 0), (1, 8, None)]
)
async def test_a_dead_letter_can_be_sent_again(
    client: Client, shadowq: ShadowQ, entries: int, free: int, errors: int | None
) -> None:
    app = Worker()
    app.task("q", backoff=AT_ONCE)(render)
    task = await client.submit("q", "é" * ((2**20 - free) // 2), metadata=dict.fromkeys("abcdefghij"[:entries], "x"))
    await app.drain(client)
    (letter,) = wait_for(lambda: shadowq.messages("dead"), 30)
    attributes = letter["MessageAttributes"]
    boto3.client("sqs").send_message(QueueUrl="q", MessageBody=letter["Body"], MessageAttributes=attributes)
    story = attributes.get("shadowq.failure")
    assert (story and len(json.loads(story["StringValue"])["failures"])) == errors
    assert len((await client.status("q", task)).failures) == 3


async def test_an_exit_tells_its_traceback(client: Client) -> None:
    app = Worker()
    app.task("q", backoff=AT_ONCE)(lambda _: sys.exit(3))
    task = await client.submit("q", "x")
    await app.drain(client)
    assert "sys.exit(3)" in (await client.status("q", task)).failures[0].traceback


async def test_many_long_failures_keep_the_first_and_the_latest(client: Client) -> None:
    app = Worker()

    @app.task("q", backoff=AT_ONCE)
    async def handle(task: Task) -> None:
        raise (Fail if task.attempt == 14 else ValueError)("\0\uffff" + "€" * 5_000 + "the end")

    await client.set_attributes("q", RedrivePolicy=None)
    task = await client.submit("q", "x")
    await app.drain(client)
    failures = (await client.status("q", task)).failures
    assert [one.attempt for one in failures] == [1, *range(6, 15)]
    assert [one.attempt for one in failures if one.traceback] == [1, 14]
    assert all("??€" in one.error and one.error.endswith("€the end") for one in failures)


async def test_a_process_tells_its_traceback(client: Client) -> None:
    app = Worker()
    app.task("q", process=True)(in_process)
    task = await client.submit("q", "fail")
    await app.drain(client)
    (failure,) = (await client.status("q", task)).failures
    assert (failure.error, 'raise Fail("no")' in failure.traceback) == ("Fail: no", True)


@pytest.mark.long
async def test_the_command_shows_failures(tmp_path: Path) -> None:
    def messages(*arguments: str) -> str:
        command = [sys.executable, "-m", "distribution_manager", "messages", *arguments, "--data", str(tmp_path)]
        return subprocess.check_output(command, text=True)

    app = Worker()
    with LocalCluster(tmp_path, regions="abc", port=0, streams=True) as cluster:
        async with Client(list(cluster.addresses("grpc").values())) as client:
            await client.create_queue("dead")
            for queue, attempts in (("once", 1), ("often", 5)):
                await client.create_queue(queue, RedrivePolicy=redrive_policy("dead", attempts))
                app.task(queue, backoff=Backoff(600, 600))(render)
            tasks = {"dead": await client.submit("once", "x"), "often": await client.submit("often", "x")}
            await app.drain(client)
            while not (await client.counts("dead")).waiting:
                pass
        for queue, task in tasks.items():
            assert 'failed "LookupError: template 1 is missing"' in messages("list", queue, "--bodies")
            assert messages("show", queue, task, "--bodies").count(", in render\n") == 1
            assert "template" not in messages("list", queue, "--json")
