"""Real managers know their queues' consumers, and the commands say what is wrong with them."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import boto3
import pytest

from shadowq import Client, Task, Worker
from shadowq.admin import routes
from shadowq.client.identity import USER_AGENT
from shadowq.contrib.sqs_client import Address, managers_at
from shadowq_tools import cli
from shadowq_tools.cli.monitoring import doctor
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests.integration.conformance.conftest import make_client
from tests.integration.tasks.client import Queue, entry
from tests.waiting import wait_for

pytestmark = pytest.mark.slow

WAIT_S = 30.0
ABSENT_S = 3


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    commands = Commands(["--consumer-window-s=2", f"--no-consumer-after-s={ABSENT_S}"])
    folder = tmp_path_factory.mktemp("consumers")
    with LocalCluster(folder, regions=["a", "b"], port=0, streams=True, commands=commands) as cluster:
        wait_for(lambda: not cluster.admin.call(routes.TROUBLES())["notices"], WAIT_S, "managers that have watched")
        yield cluster


@pytest.fixture
def sqs(cluster: LocalCluster) -> Iterator[Any]:
    with closing(make_client(boto3.session.Session(), cluster.endpoints["a"])) as client:
        yield client
        for url in client.list_queues().get("QueueUrls", []):
            client.delete_queue(QueueUrl=url)


@pytest.fixture
def run(cluster: LocalCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(doctor, "BETWEEN_LOOKS_S", 0.1)

    def command(*arguments: str) -> Any:
        capsys.readouterr()
        cli.main([*arguments, "--data", str(cluster.data_dir)])
        printed = capsys.readouterr().out
        return json.loads(printed) if "--json" in arguments else printed

    return command


def kinds(run: Any, queue: Queue, *command: str) -> list[str]:
    findings = run(*(command or ["doctor"]), "--json")["findings"]
    return [finding["kind"] for finding in findings if finding["where"] == queue.name]


def test_sdks_at_two_managers(cluster: LocalCluster, sqs: Any, run: Any) -> None:
    def shows_rates() -> bool:
        """A message counts only for one to two windows."""
        queue.send("x")
        queue.delete(*queue.wait_for(1))
        (row,) = run("consumers", queue.name, "--json")["consumers"]
        return row["received_per_s"] == row["deleted_per_s"] > 0

    queue = Queue(sqs)
    wait_for(shows_rates, WAIT_S)

    def disguise(request: Any, **_: object) -> None:
        request.headers["User-Agent"] = "<script>\x9b2J/1 more".encode()
        request.headers["X-Forwarded-For"] = "203.0.113.9"

    with closing(make_client(boto3.session.Session(), cluster.endpoints["b"])) as far, ThreadPoolExecutor() as pool:
        far.meta.events.register("before-send", disguise)
        poll = pool.submit(far.receive_message, QueueUrl=queue.url, WaitTimeSeconds=20)
        wait_for(lambda: "polling" in run("consumers", queue.name), WAIT_S)
        second, first = run("consumers", queue.name, "--json")["consumers"]
        text = run("consumers", queue.name)
        queue.send("y")
        assert poll.result()["Messages"]
    assert (first["library"], first["region"], first["polling"]) == (f"Boto3/{boto3.__version__}", "a", False)
    assert (second["region"], second["polling"]) == ("b", True)
    assert "127.0.0.1 for 203.0.113.9" in text
    assert r"<script>\x9b2J/1" in text


def test_the_client_of_celery_and_django_names_itself(cluster: LocalCluster, sqs: Any, run: Any) -> None:
    queue = Queue(sqs)
    client = managers_at(Address.parse(cluster.endpoints["b"].replace("http", "shadowq")))
    client.call("ReceiveMessage", QueueUrl=queue.url)
    (row,) = run("consumers", queue.name, "--json")["consumers"]
    assert (row["library"], row["name"]) == (USER_AGENT, f"{socket.gethostname()}:{os.getpid()}")
    queue.send("x", unique_key="as Celery sends one")
    client.call("ReceiveMessage", QueueUrl=queue.url)
    assert run("messages", "list", queue.name, "--json")["messages"][0]["worker"] == f"127.0.0.1/{row['name']}"


def test_doctor_points_to_dead_letters_that_are_no_finding(sqs: Any, run: Any) -> None:
    dead = Queue(sqs)
    Queue(sqs, RedrivePolicy=dead.takes_dead_letters())
    dead.send("x")
    wait_for(lambda: f"shadowq messages causes {dead.name}" in run("doctor"), WAIT_S)
    assert kinds(run, dead) == []


def test_findings_come_and_go(sqs: Any, run: Any) -> None:
    queue, delayed = Queue(sqs), Queue(sqs, DelaySeconds=900)
    delayed.send("later")
    sent_s = time.monotonic()
    queue.send_batch(*[entry("x")] * 3)
    assert kinds(run, queue) == [] or time.monotonic() - sent_s >= ABSENT_S  # A busy machine may ask that late.
    wait_for(lambda: kinds(run, queue) == ["no-consumer"], WAIT_S)
    assert kinds(run, delayed) == []

    def forget_to_delete() -> list[str]:
        sqs.receive_message(QueueUrl=queue.url, MaxNumberOfMessages=10, VisibilityTimeout=0)
        return kinds(run, queue)

    wait_for(lambda: forget_to_delete() == ["never-deleted"], WAIT_S)
    for message in queue.wait_for(3):
        queue.delete(message)
    wait_for(lambda: kinds(run, queue) == [], WAIT_S)


def test_a_plain_consumer_s_dead_letters(sqs: Any, run: Any) -> None:
    dead = Queue(sqs)
    queue = Queue(sqs, RedrivePolicy=dead.takes_dead_letters(1), VisibilityTimeout=0)

    def fail() -> bool:
        queue.send("x")
        return bool(sqs.receive_message(QueueUrl=queue.url, MaxNumberOfMessages=10))

    wait_for(lambda: fail() and kinds(run, queue) == ["failing"], WAIT_S)
    with ThreadPoolExecutor(1) as pool:
        top = pool.submit(run, "top", "--json")
        wait_for(lambda: fail() and top.done(), WAIT_S)
        (flow,) = (one for one in top.result()["troubles"]["queues"] if one["trouble"])
    assert (flow["name"], flow["per_second"]["dead_letters"] > 0) == (queue.name, True)
    assert dead.name in flow["trouble"]["remedy"]
    wait_for(lambda: kinds(run, queue, "why", queue.name) == ["no-consumer"], WAIT_S)
    assert kinds(run, dead) == []


async def test_a_worker_that_fails_and_one_that_is_busy(cluster: LocalCluster, sqs: Any, run: Any) -> None:
    dead = Queue(sqs)
    queue, worker, finish = Queue(sqs, RedrivePolicy=dead.takes_dead_letters(1)), Worker(concurrency=1), asyncio.Event()

    @worker.task(queue.name)
    async def charge(task: Task) -> None:
        if task.body == "bad":
            raise KeyError("card")
        await finish.wait()

    async def wait(holds: Any) -> None:
        await asyncio.to_thread(wait_for, holds, WAIT_S)

    async with Client(f"127.0.0.1:{cluster.member('manager-b').ports['grpc']}") as client:
        running = asyncio.create_task(worker.run(client))
        queue.send("bad")
        await wait(lambda: kinds(run, queue) == ["failing"])
        queue.send_batch(*[entry("slow")] * 10)
        summary = routes.QUEUES({"queues": queue.name, "troubles": True})
        await wait(lambda: cluster.admin.call(summary)["queues"][0]["oldest_s"] > 2 * ABSENT_S)
        found = run("consumers", queue.name, "--json")
        assert cluster.admin.call(summary)["queues"][0]["dead_letters"] == 1
        finish.set()
        worker.stop()
        await running
    (row,) = found["consumers"]
    assert (found["trouble"], row["polling"], row["region"], bool(row["name"])) == (None, True, "b", True)
    await wait(lambda: not run("consumers", queue.name, "--json")["consumers"][0]["polling"])
