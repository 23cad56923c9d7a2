"""Client and Worker when their first manager goes dark. Both endpoints lead to one ``shadowq dev``.

Timeouts and heartbeats are longer than a test may take, so only probes can make it pass.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from distribution_manager.frontends.grpc import work_stream
from distribution_manager.frontends.grpc.open_services import OpenServices
from distribution_manager.service.errors import QueueUnavailableError
from distribution_manager.service.queue_service import QueueService
from shadowq import Client, ClientError, NewTask, Task, Worker
from shadowq.client.failover import probe_padding
from shadowq.v1 import tasks_pb2 as pb
from shadowq.worker import channels
from shadowq.worker.channels import Manager
from shadowq_dev.testing import ShadowQ
from tests.gateways import refusing_gateway
from tests.silent_relay import SilentRelay
from tests.waiting import until

NEVER_S = 600


@pytest.fixture
def relay(shadowq: ShadowQ, client: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[SilentRelay]:
    monkeypatch.setattr("shadowq.worker.client.ATTEMPT_S", NEVER_S)
    monkeypatch.setitem(channels.OPTIONS, "grpc.keepalive_time_ms", 1000 * NEVER_S)
    with SilentRelay(shadowq.grpc) as running:
        yield running


@pytest.fixture
async def near(shadowq: ShadowQ, relay: SilentRelay) -> AsyncIterator[Client]:
    async with Client([relay.address, shadowq.grpc], patience_s=NEVER_S) as client:
        await client.counts("q")
        yield client


async def test_a_submit_whose_answer_is_lost_is_stored_once(near: Client, relay: SilentRelay, shadowq: ShadowQ) -> None:
    relay.answers.clear()
    ids = await near.submit_many("q", [NewTask("same") for _ in range(12)])
    assert len(set(ids)) == len(shadowq.messages("q")) == 12


async def test_the_rest_of_a_submit_is_stored_once(
    near: Client, shadowq: ShadowQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, calls = QueueService.send, []

    async def lose_the_second_answer(*arguments: Any, **options: Any) -> Any:
        calls.append(await send(*arguments, **options))
        if len(calls) == 2:
            raise QueueUnavailableError("the outcome is unknown")
        return calls[-1]

    monkeypatch.setattr(QueueService, "send", lose_the_second_answer)
    ids = await near.submit_many("q", [NewTask("same") for _ in range(25)])
    assert len(set(ids)) == len(shadowq.messages("q")) == 25


async def test_patience_ends_an_attempt(relay: SilentRelay) -> None:
    relay.go_dark()
    async with Client(relay.address, patience_s=0.1) as hasty, asyncio.timeout(10):
        for call in (hasty.submit("q", "x"), hasty.status("q", "x")):
            with pytest.raises(ClientError, match="DEADLINE_EXCEEDED"):
                await call


async def test_a_call_stays_with_a_slow_manager_until_that_is_not_ready(
    near: Client, relay: SilentRelay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shadowq.client.failover.SILENCE_S_MIN", 2)
    first, probes, send, sends = near.managers.choose(), [], QueueService.send, []
    probe = first.probe

    async def ready_for_five_probes(headers: Any) -> str:
        probes.append(await probe(headers))
        return probes[-1] if len(probes) <= 5 else "not ready"

    async def hold_the_first(*arguments: Any, **options: Any) -> Any:
        sends.append(len(probes))
        if len(sends) == 1:
            await asyncio.Event().wait()
        return await send(*arguments, **options)

    monkeypatch.setattr(first, "probe", ready_for_five_probes)
    monkeypatch.setattr(QueueService, "send", hold_the_first)
    await near.submit("q", "x")
    assert sends[1] > 5


async def test_a_probe_tells_not_serving_from_a_refusal(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    manager, check = client.managers.choose(), OpenServices._asks_about_this_service

    async def fall_ill(services: OpenServices, context: Any) -> bool:
        monkeypatch.setattr(services, "_in_doubt", lambda: "it may be cut off")
        return await check(services, context)

    assert await manager.probe() == ""
    monkeypatch.setattr(OpenServices, "_asks_about_this_service", fall_ill)
    assert await manager.probe() == "not ready"
    monkeypatch.setattr("distribution_manager.frontends.grpc.open_services.REQUEST_BYTES_MAX", -1)
    assert await manager.probe() == ""


@pytest.mark.parametrize(("status", "is_down"), [(502, True), (503, True), (404, False)])
async def test_a_balancer_without_managers_is_down(status: int, is_down: bool) -> None:
    async with refusing_gateway(status) as address:
        manager = Manager(0, address, None)
        problem = await manager.probe()
        await manager.close()
    assert bool(problem) == is_down


async def test_a_worker_and_a_watch_go_on_at_the_next_manager(near: Client, relay: SilentRelay, client: Client) -> None:
    app, attempts, watched = Worker(heartbeat_s=NEVER_S, concurrency=1), [], asyncio.Event()

    @app.task("q")
    async def handle(task: Task) -> None:
        attempts.append((task.body, task.attempt))
        await watched.wait()

    first = await client.submit("q", "first")
    running = asyncio.create_task(app.run(near))
    await until(lambda: attempts)
    async for status in near.watch("q", first):
        relay.go_dark()
        watched.set()
        assert status.state in ("in-flight", "done")
    await near.wait("q", await client.submit("q", "second"))
    app.stop()
    await running
    assert attempts == [("first", 1), ("second", 1)]


async def test_a_task_on_an_abandoned_stream_is_not_stranded(
    near: Client, relay: SilentRelay, client: Client, shadowq: ShadowQ, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    app = Worker(heartbeat_s=NEVER_S)
    app.task("q")(lambda task: task.attempt)
    running = asyncio.create_task(app.run(near))
    await until(lambda: f"connected to manager {relay.address}" in caplog.text)
    relay.answers.clear()
    task = await client.submit("q", "x")
    await until(lambda: f"connected to manager {shadowq.grpc}" in caplog.text)
    async with asyncio.timeout(10):
        assert (await client.wait("q", task)).result == "1"
    app.stop()
    await running


def hold_streams(monkeypatch: pytest.MonkeyPatch, *passing: int) -> tuple[list[pb.Task], asyncio.Event]:
    """A response has one task. Each of the first streams writes so many, and holds the next until the event is set."""
    held: list[pb.Task] = []
    late, left, begin = asyncio.Event(), list(passing), work_stream.WorkStream.__init__
    next_response = work_stream.WorkStream._next_response

    def one_task(stream: work_stream.WorkStream) -> pb.WorkResponse:
        with monkeypatch.context() as patch:
            patch.setattr(work_stream, "UNSENT_BYTES_MAX", 1)
            return next_response(stream)

    def holding(stream: work_stream.WorkStream, caller: Any, read: Any, write: Any) -> None:
        tasks = left.pop(0) if left else math.inf

        async def write_or_hold(response: pb.WorkResponse) -> None:
            nonlocal tasks
            if response.tasks and (tasks := tasks - 1) == -1:
                held.extend(response.tasks)
                await late.wait()
            await write(response)

        begin(stream, caller, read, write_or_hold)

    monkeypatch.setattr(work_stream.WorkStream, "_next_response", one_task)
    monkeypatch.setattr(work_stream.WorkStream, "__init__", holding)
    return held, late


@pytest.mark.parametrize(
    ("queue", "tasks", "passing"),
    [("q", 25, [0]), ("q", 25, [13]), ("q", 25, [3, 5]), ("q.fifo", 40, [2]), ("spread", 25, [3])],
    ids=[
        "none arrives",
        "part of a receive arrives",
        "the recall fails, too",
        "more receives than run at once",
        "shards",
    ],
)
async def test_the_next_manager_recalls_the_tasks_that_were_on_their_way(
    client: Client, monkeypatch: pytest.MonkeyPatch, queue: str, tasks: int, passing: list[int]
) -> None:
    """The abandoned streams deliver all that they have, too."""
    (held, late), abandons, begin = hold_streams(monkeypatch, *passing), [], client.managers.prober.begin
    app, attempts, finish = Worker(heartbeat_s=NEVER_S, concurrency=50), [], asyncio.Event()

    @app.task(queue)
    async def handle(task: Task) -> None:
        attempts.append((int(task.body), task.attempt))
        await finish.wait()

    def note_stream(attempt: Any, abandon: Any) -> Any:
        if abandon.__qualname__ == "_Stream._abandon":
            abandons.append(abandon)
        return begin(attempt, abandon)

    await client.create_queue("q.fifo")
    await client.create_queue("spread", Shards=3)
    await client.submit_many(
        queue,
        [NewTask(str(n), group=f"g{n}", unique_key=f"k{n}") if "." in queue else NewTask(str(n)) for n in range(tasks)],
    )
    monkeypatch.setattr(client.managers.prober, "begin", note_stream)
    running = asyncio.create_task(app.run(client))
    async with asyncio.timeout(15):
        for failed in range(len(passing)):
            await until(lambda failed=failed: len(held) > failed)
            while (await client.counts(queue)).waiting:
                pass
            abandons[failed]("a false alarm")
        await until(lambda: len(attempts) >= tasks)
        late.set()
        finish.set()
        app.stop()
        await running
    assert sorted(attempts) == [(n, 1) for n in range(tasks)]


async def test_a_probe_fails_if_only_large_answers_are_dropped(
    relay: SilentRelay, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay.drops_large, manager = relay.answers, Manager(0, relay.address, None)
    try:
        assert await manager.probe() == ""
        monkeypatch.setattr("shadowq.worker.channels.PROBE_TIMEOUT_S", 0.5)
        assert await manager.probe([probe_padding()]) != ""
    finally:
        await manager.close()


async def test_a_manager_behind_a_path_that_drops_large_packets_is_left(
    near: Client, relay: SilentRelay, shadowq: ShadowQ
) -> None:
    relay.drops_large = relay.requests
    await near.submit("q", "x" * 4_000)
    assert len(shadowq.messages("q")) == 1
