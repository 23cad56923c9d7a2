"""Tasks that take the results of others, and tasks that are cancelled while they run."""

from __future__ import annotations

import asyncio
import threading
from datetime import date, timedelta

import boto3
import pytest

from shadowq import BlockingClient, Client, ClientError, Fail, TaskFailed, Worker
from shadowq.worker.heartbeats import Reports
from shadowq_dev.testing import ShadowQ
from tests.waiting import wait_for

pytestmark = pytest.mark.usefixtures("shadowq")

DAY, DAY_S = date(2030, 1, 1), 86_400
app = Worker()
steps = app.queue("steps")


@pytest.fixture
def long_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """With heartbeats of half a second, the manager grants a minute."""
    monkeypatch.setattr("shadowq.v1.HEARTBEATS_PER_LEASE", 120)


@steps.task()
async def later(day: date, days: int = 1) -> date:
    if days < 0:
        raise Fail("that is earlier")
    return day + timedelta(days)


@steps.task()
def distances(start: date, ends: list[date]) -> list[int]:
    return [(end - start).days for end in ends]


@app.queue("other").task()
def elsewhere() -> date:
    return DAY


@pytest.mark.slow
@pytest.mark.parametrize("group", [pytest.param("", marks=pytest.mark.long), "acme"])
async def test_a_chain_fans_out_and_in(shadowq: ShadowQ, group: str) -> None:
    step = later.using(group=group)
    first = step.submit(DAY)
    await app.drain()
    ends = [step.submit(first.output, days).output for days in range(99)]
    last = distances.using(group=group, delay=2 * DAY_S).submit(first.output, [*ends, ends[5]])
    await app.drain()
    shadowq.advance(6 * DAY_S - 3600)
    assert await app.drain() == []
    assert last.result() == [*range(99), 5]


async def test_what_cannot_be_kept_is_refused(shadowq: ShadowQ) -> None:
    first = later.submit(DAY)
    for submit, text in [
        (lambda: later.submit(elsewhere.submit().output), "argument day: .* of queue other"),
        (lambda: later.using(group="acme").submit(first.output), "share their queue and group"),
        (lambda: distances.submit(DAY, [DAY, first.output]), "argument ends: job.output has no value"),
        (lambda: later.submit(DAY, first.output.day), "job.output has no value"),
        (lambda: f"{first.output}", "job.output has no value"),
        (lambda: later.submit(later.job("nobody").output), "knows no task nobody"),
        (lambda: distances.submit(DAY, [later.job(f"t{n}").output for n in range(101)]), "0 to 100"),
    ]:
        with pytest.raises((TypeError, AttributeError, ClientError), match=text):
            submit()
    assert BlockingClient().counts("steps") == (1, 0, 0)


async def test_steps_wait_for_as_long_as_their_parents_take(shadowq: ShadowQ) -> None:
    early = later.submit(DAY)
    await app.drain()
    late = later.using(delay=300 * DAY_S).submit(DAY, 2)
    last = distances.submit(early.output, [later.submit(late.output).output])
    for _ in range(3):
        assert not last.status().ended
        shadowq.advance(100 * DAY_S + 60)
        assert await app.drain() == []
    assert last.result() == [2]
    shadowq.advance(8 * DAY_S)
    assert early.status().state == "unknown"


@pytest.mark.parametrize("is_after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("end", ["dead-lettered", "cancelled"])
async def test_a_step_ends_alike_whenever_its_parent_fails(shadowq: ShadowQ, end: str, is_after: bool) -> None:
    first = later.submit(DAY, -1)

    async def fail() -> None:
        await (first.acancel() if end == "cancelled" else app.drain())

    if is_after:
        await fail()
    jobs = [later.submit(first.output), later.using(after=[first.id]).submit(DAY)]
    if not is_after:
        await fail()
    for job in jobs:
        with pytest.raises(TaskFailed, match=f"is dead-lettered: dependency {first.id}: {end}"):
            job.result(30)
    wait_for(lambda: {job.id for job in jobs} <= {one["MessageId"] for one in shadowq.messages("steps-dead")}, 30)


@pytest.mark.usefixtures("long_leases")
async def test_a_cancelled_thread_keeps_its_fifo_group_until_it_returns(
    shadowq: ShadowQ, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, take_answer = [], Reports.take_answer
    monkeypatch.setattr(Reports, "take_answer", lambda *given: answers.append(take_answer(*given)))
    worker, ran, may_return = Worker(heartbeat_s=0.5), [], threading.Event()

    @worker.queue("ordered.fifo").task()
    def step(name: str) -> None:
        ran.append(name)
        may_return.wait(60)

    first, second = (step.using(group="g", unique_key=name).submit(name) for name in ("first", "second"))
    draining = asyncio.create_task(worker.drain())
    await asyncio.to_thread(wait_for, lambda: ran, 30)
    await first.acancel()
    for seconds in (40, 40, 0):  # Together, they are longer than a lease.
        answers.clear()
        await asyncio.to_thread(wait_for, lambda: len(answers) > 1, 20, "a renewal")
        shadowq.advance(seconds)
    seen = list(ran), first.status().state
    may_return.set()
    assert await draining == []
    assert (seen, second.status().state) == ((["first"], "cancelled"), "done")


@pytest.mark.usefixtures("long_leases")
async def test_a_running_task_is_cancelled(client: Client) -> None:
    worker, began = Worker(heartbeat_s=0.5), asyncio.Event()

    @worker.queue("slow").task()
    async def endless() -> None:
        began.set()
        await asyncio.Event().wait()

    job = endless.submit()
    dependent = endless.using(after=[job.id]).submit()
    draining = asyncio.create_task(worker.drain())
    await began.wait()
    with pytest.raises(ClientError, match="FAILED_PRECONDITION"):
        await client.cancel("slow", job.id)
    await job.acancel()
    assert await draining == []
    job.cancel()
    status = job.status()
    assert (status.state, status.attempts, status.failures) == ("cancelled", 1, ())
    assert dependent.status().reason == f"dependency {job.id}: cancelled"


async def test_a_name_without_its_group_is_blamed_on_the_group(client: Client) -> None:
    await client.submit("q", "x", name="remind", group="acme", delay=60)
    assert "group" in (await client.wait("q", "remind")).reason
    for call in (client.cancel("q", "remind"), client.submit("q", "y", after=["remind"])):
        with pytest.raises(ClientError, match=r"only with the group|own queue and group"):
            await call
    sqs = boto3.client("sqs")
    assert "NAME GROUP" in str(sqs.get_queue_attributes(QueueUrl="q", AttributeNames=["Status.remind"]))
    with pytest.raises(sqs.exceptions.ClientError, match="NAME GROUP"):
        sqs.delete_message(QueueUrl="q", ReceiptHandle="cancel:remind")
