"""Tasks that take the results of others, and tasks that are cancelled while they run."""

from __future__ import annotations

import asyncio
from datetime import date, timedelta

import boto3
import pytest

from shadowq import BlockingClient, Client, ClientError, Fail, TaskFailed, Worker
from shadowq_dev.testing import ShadowQ
from tests.waiting import wait_for

pytestmark = pytest.mark.usefixtures("shadowq")

DAY, DAY_S = date(2030, 1, 1), 86_400
app = Worker()
steps = app.queue("steps")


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


@pytest.mark.long
async def test_a_failure_ends_the_later_steps_also_after_a_redrive(shadowq: ShadowQ) -> None:
    first = later.submit(DAY, -1)
    second = later.submit(first.output)
    await app.drain()
    with pytest.raises(TaskFailed, match=f"dependency {first.id}: dead-lettered"):
        second.result()
    with pytest.raises(ClientError, match="has no result: it is dead-lettered"):
        later.submit(first.output)
    wait_for(lambda: len(shadowq.messages("steps-dead")) == 2, 30)
    boto3.client("sqs").start_message_move_task(SourceArn="arn:aws:sqs:us-east-1:000000000000:steps-dead")
    wait_for(lambda: len(shadowq.messages("steps")) == 2, 30)
    assert f"it needs the result of task {first.id}, which is dead-lettered" in map(str, await app.drain())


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
        (lambda: later.using(delay=4 * DAY_S).submit(first.output), f"keep results for {8 * DAY_S} seconds"),
    ]:
        with pytest.raises((TypeError, AttributeError, ClientError), match=text):
            submit()
    assert BlockingClient().counts("steps") == (1, 0, 0)
    await app.drain()
    shadowq.advance(4 * DAY_S)
    with pytest.raises(ClientError, match="could expire"):
        later.submit(first.output)


async def test_a_step_does_not_expire_in_silence(shadowq: ShadowQ) -> None:
    first = later.using(delay=4 * DAY_S).submit(DAY)
    with pytest.raises(ClientError, match="this one would expire first"):
        later.submit(first.output)
    second = later.using(delay=4 * DAY_S).submit(first.output)
    third = later.submit(second.output)
    BlockingClient().set_attributes("steps-dead", MessageRetentionPeriod=DAY_S)
    shadowq.advance(4 * DAY_S + 60)
    await app.drain()
    assert second.result() == DAY + timedelta(2)
    with pytest.raises(TaskFailed, match=r"dead-lettered: .* while it waited for dependencies"):
        third.result()
    assert [one["MessageId"] for one in wait_for(lambda: shadowq.messages("steps-dead"), 30)] == [third.id]
    with pytest.raises(ClientError, match="has ended already"):
        third.cancel()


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
