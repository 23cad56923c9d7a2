"""The worker library when handlers, queues or managers go wrong."""

from __future__ import annotations

import asyncio
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import boto3
import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

from distribution_manager.service.errors import QueueUnavailableError
from distribution_manager.service.queue_service import QueueService
from shadowq import Backoff, Client, ClientError, NewTask, Retry, Task, Worker
from shadowq.worker.channels import RETRY_S
from shadowq_dev.testing import ShadowQ
from tests.integration.workers.handlers import in_process
from tests.waiting import until

LATER = Backoff(600, 600)


async def test_a_deleted_queue_lets_the_tasks_of_others_finish(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    app = Worker()
    app.task("other")(print)

    @app.task("q")
    async def handle(_: Task) -> None:
        await asyncio.to_thread(lambda: boto3.client("sqs").delete_queue(QueueUrl="other"))
        await until(lambda: "There is no queue other" in caplog.text)

    await client.create_queue("other")
    task = await client.submit("q", "x")
    with pytest.raises(ClientError, match="NOT_FOUND"):
        await app.run(client)
    assert (await client.status("q", task)).state == "done"


async def test_a_worker_pauses_between_streams_that_fail_at_once(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, times_s = Worker(), []

    async def refuse(*_: object, only_again: bool, **__: object) -> None:
        if not only_again:
            times_s.append(time.monotonic())
        await asyncio.sleep(0)
        raise QueueUnavailableError("not now")

    monkeypatch.setattr(QueueService, "receive", refuse)
    app.task("q")(print)
    running = asyncio.create_task(app.run(client))
    await until(lambda: len(times_s) > 3)
    app.stop()
    await running
    assert min(later - earlier for earlier, later in pairwise(times_s)) > RETRY_S / 2


async def test_odd_failures_are_told_and_retried(client: Client) -> None:
    app = Worker()

    @app.task("q", backoff=LATER)
    async def handle(task: Task) -> None:
        task.progress = 5
        raise [Retry(), asyncio.CancelledError(), pytest.fail.Exception()][task.json()]

    await client.submit_many("q", map(NewTask, range(3)))
    assert len(await app.drain(client)) == 3
    assert await client.counts("q") == (0, 0, 3)


async def test_another_thread_can_stop_a_worker(client: Client) -> None:
    asyncio.get_running_loop().set_debug(True)  # it refuses calls from other threads
    app = Worker()
    app.task("q")(lambda _: app.stop())
    await client.submit("q", "x")
    assert await app.drain(client) == []


def has_ended(pid: str) -> bool:
    try:
        return ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return True


@pytest.mark.parametrize("body", ["program", "orphan"])
async def test_programs_end_with_the_process_of_their_handler(
    client: Client, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, body: str
) -> None:
    monkeypatch.setenv("JOURNAL", str(journal := tmp_path / "pid"))
    app = Worker(grace_s=0)
    app.task("q", process=True, backoff=LATER)(in_process)
    await client.submit("q", body)
    draining = asyncio.create_task(app.drain(client))
    await until(lambda: journal.exists() and journal.read_text())
    if body == "program":
        app.stop()
    await draining
    await until(lambda: has_ended(journal.read_text().strip()))


@pytest.mark.long
async def test_a_slow_import_is_no_timeout_and_output_is_not_lost(
    client: Client, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("IMPORT_S", "3")
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    app = Worker()
    app.task("q", process=True, timeout_s=3, backoff=LATER)(in_process)
    await client.submit("q", "print")
    assert await app.drain(client) == []
    assert "from the handler" in capfd.readouterr().out


def test_a_call_that_ends_after_its_loop_logs_nothing(shadowq: ShadowQ, caplog: pytest.LogCaptureFixture) -> None:
    async def begin() -> Any:
        call = HealthStub(grpc.aio.insecure_channel(shadowq.grpc)).Watch(HealthCheckRequest())
        await call.read()
        return call

    asyncio.run(begin()).cancel()
    with grpc.insecure_channel(shadowq.grpc) as channel:
        HealthStub(channel).Check(HealthCheckRequest())
    assert "_handle_events" not in caplog.text
