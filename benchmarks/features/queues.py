"""Inputs that nothing was tuned to, and a quick way to prepare and check queues."""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections.abc import Awaitable, Callable, Iterable
from itertools import batched
from typing import Any

from benchmarks.harness.client import Json, SqsClient
from benchmarks.harness.queue_sets import each

ARN = "arn:aws:sqs:us-east-1:000000000000:"
BATCH = 10
KINDS = 7
POLL_S = 0.2
WORDS = ("Müller", "注文を確認しました", "доставка", "📦", "naïve", '"quoted"', "line\nbreak", "invoice", "4711")
COUNTS = tuple(f"ApproximateNumberOfMessages{state}" for state in ("", "NotVisible", "Delayed"))


def text(number: int, words: int = 0) -> str:
    """Return text in several scripts, by default of 50 to 1,000 bytes. A word has about 11."""
    chance = random.Random(number)
    return " ".join(chance.choices(WORDS, k=words or chance.randrange(5, 90)))


def body(number: int, words: int = 0) -> str:
    """Half of the bodies escape what is not ASCII, as ``json.dumps`` does by default."""
    fields = {"order": order(number), "kind": kind(number), "note": text(number, words)}
    return json.dumps(fields, ensure_ascii=bool(number % 2))


def order(number: int) -> str:
    return f"order-{number:07}"


def kind(number: int) -> str:
    return f"kind-{number % KINDS}"


def entry(number: int, group: str = "", words: int = 0) -> Json:
    """Return an entry of SendMessageBatch. With a ``group``, it is for a FIFO queue."""
    fifo = {"MessageGroupId": group, "MessageDeduplicationId": str(number)} if group else {}
    attributes = {"kind": {"DataType": "String", "StringValue": kind(number)}}
    return {"Id": str(number), "MessageBody": body(number, words), "MessageAttributes": attributes, **fifo}


def wait_until(condition: Callable[[], object], pause_s: float = POLL_S) -> None:
    """The runner ends a case that takes too long."""
    while not condition():
        time.sleep(pause_s)


class Queues:
    """A queue's name serves as its URL. A FIFO queue's groups have ten messages each."""

    def __init__(self, endpoints: dict[str, str]) -> None:
        self._endpoints = endpoints

    def each(self, items: Iterable[Any], what: Callable[[SqsClient, Any], Awaitable[object]], at: str = "a") -> None:
        async def run() -> None:
            async with SqsClient(self._endpoints[at]) as client:
                await each([client], items, what)

        asyncio.run(run())

    def call(self, operation: str, **request: object) -> Json:
        answer: Json = {}

        async def ask(client: SqsClient, _: str) -> None:
            answer.update(await client.call(operation, request))

        self.each([operation], ask)
        return answer

    def create(self, name: str, **attributes: str) -> str:
        fifo = {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        self.call("CreateQueue", QueueName=name, Attributes={"VisibilityTimeout": "3600", **fifo, **attributes})
        return name

    def filled(self, name: str, count: int, words: int = 0, **attributes: str) -> str:
        self.send(self.create(name, **attributes), range(count), words=words)
        return name

    def send(self, name: str, numbers: Iterable[int], group: str = "", words: int = 0) -> None:
        async def send(client: SqsClient, batch: tuple[int, ...]) -> None:
            own_group = (group or f"gruppe-{batch[0]}") if name.endswith(".fifo") else ""
            entries = [entry(number, own_group, words) for number in batch]
            answer = await client.call("SendMessageBatch", {"QueueUrl": name, "Entries": entries})
            assert not answer.get("Failed"), answer

        self.each(batched(numbers, 1 if words else BATCH, strict=False), send)

    def consumed(self, name: str, count: int) -> str:
        """Make a queue whose messages were all received and deleted."""

        async def consume(client: SqsClient, _: int) -> None:
            while messages := await client.receive(name, BATCH):
                await client.delete_batch(name, [message["ReceiptHandle"] for message in messages])

        self.filled(name, count)
        while self.count(name):
            self.each(range(count // BATCH + 1), consume)
        return name

    def dead_letters(self, name: str, count: int) -> str:
        """Make a queue whose messages have all become dead letters. Return the name of its dead-letter queue."""

        async def fail(client: SqsClient, _: int) -> None:
            request = {"QueueUrl": name, "MaxNumberOfMessages": BATCH, "VisibilityTimeout": 0}
            while (await client.call("ReceiveMessage", request)).get("Messages"):
                pass

        dead = self.create(f"dead-{name}")
        self.filled(name, count, RedrivePolicy=json.dumps({"deadLetterTargetArn": ARN + dead, "maxReceiveCount": 1}))
        while self.count(dead) < count:
            self.each(range(count // BATCH + 1), fail)
        return dead

    def idle(self, count: int) -> list[str]:
        """Make sure that so many queues exist, each with a message, and with its primary in region b."""
        names = [f"idle-{number}{'' if number % 4 else '.fifo'}" for number in range(count)]
        found = self.call("ListQueues", QueueNamePrefix="idle-").get("QueueUrls", [])

        async def create(client: SqsClient, name: str) -> None:
            is_fifo = name.endswith(".fifo")
            await client.create_queue(name, **({"FifoQueue": "true"} if is_fifo else {}))
            await client.call("SendMessageBatch", {"QueueUrl": name, "Entries": [entry(0, "gruppe" * is_fifo)]})

        self.each([] if found else names, create, at="b")
        return names

    def count(self, name: str) -> int:
        """Count all messages, with those that are delayed or in flight."""
        attributes = self.call("GetQueueAttributes", QueueUrl=name, AttributeNames=COUNTS)["Attributes"]
        return sum(map(int, attributes.values()))

    def wait_for(self, name: str, count: int) -> None:
        wait_until(lambda: self.count(name) >= count)
        self.expect(name, count)

    def expect(self, name: str, count: int) -> None:
        assert (found := self.count(name)) == count, f"{name} has {found} messages, not {count}"
