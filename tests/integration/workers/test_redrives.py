"""Dead letters of workflows come back: all together, one by one, late, and in the wrong order."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import permutations
from typing import Any

import boto3
import pytest

from shadowq import BlockingClient, Job, NewTask, Snooze, TaskFailed, Worker
from shadowq_dev.testing import ShadowQ
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("shadowq")]

ARN, DAY_S = "arn:aws:sqs:us-east-1:000000000000:", 86_400


class Shop:
    def __init__(self, name: str = "shop", **options: Any) -> None:
        self.app, self.ran, self.broken = Worker(), [], {"charge"}
        self.snoozes: list[float] = []
        self.queue = queue = self.app.queue(name, **options)
        self.dead = queue.declaration().dead_letter_queue

        @queue.task(attempts=1)
        def charge(card: str) -> int:
            self._run("charge", card)
            return 20

        @queue.task(attempts=1)
        def reserve(card: str) -> None:
            self._run("reserve", card)

        @queue.task(attempts=1)
        def ship(card: str, paid: int) -> int:
            self._run("ship", card)
            return paid

        self.steps = charge, reserve, ship

    def _run(self, step: str, card: str) -> None:
        if self.snoozes:
            raise Snooze(self.snoozes.pop())
        if step in self.broken or (step, card) == ("charge", "declined"):
            raise RuntimeError(f"{step} has failed")
        self.ran.append(f"{step} {card}")

    def place(self, card: str) -> list[Job[Any]]:
        options = {"group": card, "unique_key": card} if self.queue.name.endswith(".fifo") else {}
        charge, reserve, ship = (step.using(**options) for step in self.steps)
        paid = charge.submit(card)
        reserved = reserve.using(after=[paid.id]).submit(card)
        return [paid, reserved, ship.using(after=[reserved.id]).submit(card, paid.output)]

    async def drain(self, shadowq: ShadowQ, dead_letters: int) -> None:
        await self.app.drain()
        wait_for(lambda: len(shadowq.messages(self.dead)) == dead_letters, 30)


def redrive(source: str, target: str = "", **options: Any) -> int:
    """Returns how many messages it has moved."""
    sqs = boto3.client("sqs")
    sqs.start_message_move_task(
        SourceArn=ARN + source, **({"DestinationArn": ARN + target} if target else {}), **options
    )

    def ended() -> Any:
        (task,) = sqs.list_message_move_tasks(SourceArn=ARN + source)["Results"]
        return task["Status"] != "RUNNING" and task

    task = wait_for(ended, 60)
    assert task["Status"] == "COMPLETED"
    return task["ApproximateNumberOfMessagesMoved"]


@pytest.mark.parametrize(("name", "target"), [("shop", ""), ("shop", "shop"), ("shop.fifo", "")])
async def test_a_redrive_resumes_workflows(shadowq: ShadowQ, name: str, target: str) -> None:
    shop = Shop(name)
    declined, good = shop.place("declined"), shop.place("good")
    await shop.drain(shadowq, 6)
    shop.broken.clear()
    redrive(shop.dead, target)
    await shop.drain(shadowq, 3)
    assert shop.ran == ["charge good", "reserve good", "ship good"]
    assert [job.result() for job in good] == [20, None, 20]
    assert [job.status().state for job in declined] == ["dead-lettered"] * 3


@pytest.mark.parametrize("step", ["charge", "ship"])
async def test_a_redrive_after_the_results_would_have_expired(shadowq: ShadowQ, step: str) -> None:
    shop = Shop(results_s=60)
    shop.broken = {step}
    *_, shipped = shop.place("good")
    await shop.drain(shadowq, 3 if step == "charge" else 1)
    shadowq.advance(13 * DAY_S)
    with pytest.raises(TaskFailed, match="is dead-lettered"):
        shipped.result()
    shop.broken.clear()
    redrive(shop.dead)
    await shop.drain(shadowq, 0)
    assert (shipped.result(), shop.ran) == (20, ["charge good", "reserve good", "ship good"])


async def test_a_slow_redrive_brings_children_before_a_parent_that_was_tried_alone(shadowq: ShadowQ) -> None:
    shop = Shop()
    paid, _, shipped = shop.place("good")
    await shop.drain(shadowq, 3)
    move(shop, paid)
    await shop.drain(shadowq, 3)
    assert shadowq.messages(shop.dead)[-1]["MessageId"] == paid.id
    shop.broken.clear()
    shadowq.advance(60)
    redrive(shop.dead, MaxNumberOfMessagesPerSecond=5)
    await shop.drain(shadowq, 0)
    assert shipped.result() == 20


def move(shop: Shop, job: Job[Any]) -> None:
    """Redrives one dead letter, while the others are hidden."""
    sqs = boto3.client("sqs")
    received = sqs.receive_message(QueueUrl=shop.dead, MaxNumberOfMessages=10, VisibilityTimeout=600)["Messages"]
    handles = {one["MessageId"]: one["ReceiptHandle"] for one in received}
    sqs.change_message_visibility(QueueUrl=shop.dead, ReceiptHandle=handles.pop(job.id), VisibilityTimeout=0)
    assert redrive(shop.dead) == 1
    for handle in handles.values():
        sqs.change_message_visibility(QueueUrl=shop.dead, ReceiptHandle=handle, VisibilityTimeout=0)


@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
async def test_steps_are_redriven_one_by_one(shadowq: ShadowQ, order: tuple[int, ...]) -> None:
    shop, steps = Shop(), ["charge good", "reserve good", "ship good"]
    jobs = shop.place("good")
    await shop.drain(shadowq, 3)
    shop.broken.clear()
    for count, place in enumerate(order, 1):
        move(shop, jobs[place])
        await shop.drain(shadowq, 3 - count)
        assert shop.ran == steps[: min(set(range(4)) - set(order[:count]))]
    assert jobs[2].result() == 20


async def test_a_redrive_ends_although_its_tasks_fail_again_at_once(shadowq: ShadowQ) -> None:
    shop = Shop()
    shop.place("good")[0].cancel()
    await shop.drain(shadowq, 2)
    assert redrive(shop.dead) == 2
    await shop.drain(shadowq, 2)
    assert shop.ran == []


async def test_another_queue_runs_no_step_before_its_parents(shadowq: ShadowQ) -> None:
    shop, other = Shop(), Shop("other")
    shop.place("declined")
    shop.place("good")
    await shop.drain(shadowq, 6)
    other.broken.clear()
    await other.app.drain()
    redrive(shop.dead, "other")
    await other.drain(shadowq, 3)
    assert other.ran == ["charge good", "reserve good", "ship good"]


async def test_a_plain_queue_holds_steps_without_freeing_them(shadowq: ShadowQ) -> None:
    shop = Shop()
    shop.place("declined")
    *_, shipped = shop.place("good")
    await shop.drain(shadowq, 6)
    BlockingClient().create_queue("parked")
    redrive(shop.dead, "parked")
    assert BlockingClient().counts("parked") == (2, 0, 4)
    shop.broken.clear()
    BlockingClient().create_queue("unused", RedrivePolicy={"deadLetterTargetArn": ARN + "parked", "maxReceiveCount": 1})
    redrive("parked", "shop")
    await shop.drain(shadowq, 3)
    assert (shipped.result(), shop.ran) == (20, ["charge good", "reserve good", "ship good"])


async def test_a_step_waits_for_its_own_parent_although_that_name_was_reused(shadowq: ShadowQ) -> None:
    shop = Shop()
    charge, reserve, _ = shop.steps
    shop.broken.clear()
    for card in "declined", "good":
        charge.using(name="charge").submit(card)
        reserve.using(after=["charge"]).submit(card)
    await shop.drain(shadowq, 2)
    move(shop, reserve.job(shadowq.messages(shop.dead)[1]["MessageId"]))
    await shop.drain(shadowq, 1)
    redrive(shop.dead)
    await shop.drain(shadowq, 2)
    assert shop.ran == ["charge good", "reserve good"]


async def test_a_fifo_queue_resumes_a_diamond(shadowq: ShadowQ) -> None:
    shop = Shop("shop.fifo")
    charge, reserve, ship = (step.using(group="g") for step in shop.steps)
    paid = last = charge.using(unique_key="c").submit("good")
    for key in "ab":
        last = reserve.using(unique_key=key, after=[last.id]).submit("good")
    shipped = ship.using(unique_key="s", after=[last.id]).submit("good", paid.output)
    await shop.drain(shadowq, 4)
    shop.broken.clear()
    redrive(shop.dead)
    await shop.drain(shadowq, 0)
    assert shipped.result() == 20


async def test_a_step_keeps_its_delay_and_its_deadline(shadowq: ShadowQ) -> None:
    shop = Shop()
    charge, reserve, _ = shop.steps
    paid = charge.submit("good")
    late = reserve.using(after=[paid.id], delay=30 * DAY_S).submit("late")
    overdue = reserve.using(after=[paid.id], deadline=datetime.now(UTC) + timedelta(minutes=5)).submit("overdue")
    await shop.drain(shadowq, 3)
    shadowq.advance(3600)
    shop.broken.clear()
    redrive(shop.dead)
    await shop.drain(shadowq, 1)
    assert (late.status().state, overdue.status().reason) == ("delayed", "deadline")
    redrive(shop.dead)
    await shop.drain(shadowq, 1)
    shadowq.advance(30 * DAY_S)
    await shop.app.drain()
    assert shop.ran == ["charge good", "reserve late"]


async def test_a_step_that_came_back_first_waits_for_a_parent_that_takes_long(shadowq: ShadowQ) -> None:
    shop = Shop()
    charge, reserve, _ = shop.steps
    paid = charge.submit("good")
    reserved = reserve.using(after=[paid.id]).submit("good")
    await shop.drain(shadowq, 2)
    move(shop, reserved)
    assert reserved.status().reason == "dependencies, which must be redriven too"
    move(shop, paid)
    assert reserved.status().reason == "dependencies"
    shop.broken.clear()
    shop.snoozes = [10 * DAY_S]
    for _ in range(4):
        await shop.drain(shadowq, 0)
        shadowq.advance(4 * DAY_S - 60)
    assert shop.ran == ["charge good", "reserve good"]


async def test_redriven_runs_of_a_periodic_function_do_not_overlap(shadowq: ShadowQ) -> None:
    shop, running = Shop(), []

    @shop.queue.task(cron="@hourly", overlap=False, attempts=1)
    async def sync() -> None:
        if shop.broken:
            raise RuntimeError
        running.append((await shop.app.client.counts("shop")).in_flight)

    await shop.app.drain()
    for runs in 1, 2, 3:
        shadowq.advance(3600)
        wait_for(lambda: shadowq.messages("shop"), 30)
        await shop.drain(shadowq, runs)
    shop.broken.clear()
    redrive(shop.dead)
    await shop.drain(shadowq, 0)
    assert running == [1, 1, 1]


@pytest.mark.parametrize("name", ["shop", "shop.fifo"])
async def test_steps_that_were_sent_in_one_batch_resume(shadowq: ShadowQ, name: str) -> None:
    shop, arguments = Shop(name), {"arguments": {"card": "good"}}
    await shop.app.drain()
    tasks = [
        NewTask(arguments, metadata={"function": step}, name=step, unique_key=step, group="g", after=after)
        for step, after in [("charge", []), ("reserve", ["charge"])]
    ]
    BlockingClient().submit_many(name, tasks)
    await shop.drain(shadowq, 2)
    shop.broken.clear()
    redrive(shop.dead)
    await shop.drain(shadowq, 0)
    assert shop.ran == ["charge good", "reserve good"]


async def test_each_end_of_a_task_has_its_own_completion_event(shadowq: ShadowQ) -> None:
    shop = Shop(results_s=60)
    BlockingClient().create_queue("events")
    shop.steps[0].using(reply_to="events").submit("good")
    await shop.drain(shadowq, 1)
    shop.broken.clear()
    redrive(shop.dead)
    shadowq.advance(120)
    await shop.drain(shadowq, 0)
    wait_for(lambda: len({one["MessageId"] for one in shadowq.messages("events")}) == 2, 30)
