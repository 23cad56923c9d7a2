"""Sends, receives and deletes."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import batched
from typing import Any

from benchmarks.features.case import case
from benchmarks.features.queues import BATCH, body, entry, kind, order, wait_until
from benchmarks.features.stage import THREADS, Stage

LARGE_WORDS = 10_000
SCHEDULES_PER_QUEUE = 10


def in_threads[T](call: Callable[[Any], T], items: Iterable[Any]) -> list[T]:
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(call, items))


def consume(sqs: Any, queue: str) -> list[Any]:
    """Receive and delete until the queue gives nothing more. Return the messages in the order of their arrival."""
    taken = []

    def consumer(_: int) -> None:
        request = {"QueueUrl": queue, "MaxNumberOfMessages": BATCH, "MessageAttributeNames": ["All"]}
        while messages := sqs.receive_message(**request).get("Messages"):
            taken.extend(messages)
            entries = [{"Id": one["MessageId"], "ReceiptHandle": one["ReceiptHandle"]} for one in messages]
            sqs.delete_message_batch(QueueUrl=queue, Entries=entries)

    in_threads(consumer, range(THREADS))
    return taken


def orders_of(messages: list[Any]) -> list[str]:
    return [json.loads(message["Body"])["order"] for message in messages]


def with_gaps(stage: Stage, size: int) -> tuple[str, list[int]]:
    """Make a FIFO queue from whose groups an operator has deleted some messages. Return it and the others' numbers."""
    queue = stage.queues.filled(f"{stage.name}.fifo", size)
    list(stage.console.steps("POST", "messages", queue=queue, act="delete", job="gaps", bodies=1, body=kind(1)))
    return queue, [number for number in range(size) if kind(number) != kind(1)]


@case(100, "messages")
def send_sdk(stage: Stage, size: int) -> None:
    sqs, queue, bodies = stage.sdk(), stage.queues.create(stage.name), list(map(body, range(size)))
    with stage.timed():
        in_threads(lambda one: sqs.send_message(QueueUrl=queue, MessageBody=one), bodies)
    stage.queues.expect(queue, size)


@case(500, "messages")
def send_batch_sdk(stage: Stage, size: int) -> None:
    sqs, queue, entries = stage.sdk(), stage.queues.create(stage.name), list(map(entry, range(size)))
    with stage.timed():
        in_threads(
            lambda some: sqs.send_message_batch(QueueUrl=queue, Entries=some), batched(entries, BATCH, strict=False)
        )
    stage.queues.expect(queue, size)


@case()
def send_cli(stage: Stage, _: int) -> None:
    queue = stage.queues.create(stage.name)
    with stage.timed():
        stage.cli("messages", "send", queue, body(0))
    stage.queues.expect(queue, 1)


@case()
def send_console(stage: Stage, _: int) -> None:
    console, queue = stage.console, stage.queues.create(stage.name)
    with stage.timed():
        console.post("messages/send", {"body": body(0)}, queue=queue, job=stage.name)
    stage.queues.expect(queue, 1)


@case(500, "messages")
def receive_and_delete_sdk(stage: Stage, size: int) -> None:
    sqs, queue = stage.sdk(), stage.queues.filled(stage.name, size)
    with stage.timed():
        messages = consume(sqs, queue)
    assert sorted(orders_of(messages)) == list(map(order, range(size)))
    stage.queues.expect(queue, 0)


@case(30, "messages")
def large_bodies_sdk(stage: Stage, size: int) -> None:
    sqs, queue = stage.sdk(), stage.queues.create(stage.name)
    bodies = [body(number, LARGE_WORDS) for number in range(size)]
    with stage.timed():
        in_threads(lambda one: sqs.send_message(QueueUrl=queue, MessageBody=one), bodies)
        messages = consume(sqs, queue)
    assert sorted(message["Body"] for message in messages) == bodies


@case(500, "messages")
def fifo_send_sdk(stage: Stage, size: int) -> None:
    sqs, queue = stage.sdk(), stage.queues.create(f"{stage.name}.fifo")
    entries = [entry(number, f"kunde-{number % 37}") for number in range(size)]
    with stage.timed():
        in_threads(
            lambda some: sqs.send_message_batch(QueueUrl=queue, Entries=some), batched(entries, BATCH, strict=False)
        )
    stage.queues.expect(queue, size)


@case(500, "messages")
def fifo_with_gaps_sdk(stage: Stage, size: int) -> None:
    sqs, (queue, left) = stage.sdk(), with_gaps(stage, size)
    with stage.timed():
        messages = consume(sqs, queue)
    by_group = sorted(orders_of(messages), key=lambda one: one[:-1])  # a group's orders differ in their last digit
    assert by_group == list(map(order, left))


@case(500, "messages")
def fifo_behind_a_blocked_group_sdk(stage: Stage, size: int) -> None:
    sqs, queue = stage.sdk(), stage.queues.create(f"{stage.name}.fifo")
    stage.queues.send(queue, range(size, 2 * size), group="blocked")
    assert sqs.receive_message(QueueUrl=queue)["Messages"]
    stage.queues.send(queue, range(size))
    with stage.timed():
        messages = consume(sqs, queue)
    assert sorted(orders_of(messages)) == list(map(order, range(size)))


@case(20, "schedules")
def schedules_sdk(stage: Stage, size: int) -> None:
    """The schedules are set, and all fire in the same second."""
    groups = batched(range(size), SCHEDULES_PER_QUEUE, strict=False)
    sqs, queues = stage.sdk(), {stage.queues.create(f"{stage.name}-{some[0]}"): some for some in groups}
    with stage.timed():
        due = time.gmtime(due_s := int(time.time()) + 3)
        schedule = json.dumps({"cron": f"{due.tm_sec} {due.tm_min} * * * *", "body": body(0)})

        def set_schedules(queue: str) -> None:
            sqs.set_queue_attributes(QueueUrl=queue, Attributes={f"Schedule.s{n}": schedule for n in queues[queue]})

        in_threads(set_schedules, queues)
        assert time.time() < due_s, "the schedules were set too late"
        time.sleep(due_s - time.time())
        wait_until(lambda: stage.queues.count(max(queues)))
    for queue, some in queues.items():
        stage.queues.wait_for(queue, len(some))
