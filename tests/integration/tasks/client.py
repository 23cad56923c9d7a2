"""A short way to use tasks through any SQS client that has boto3's method names."""

from __future__ import annotations

import json
import time
import uuid
from typing import Any

ARRIVAL_TIMEOUT_S = 90
Message = dict[str, Any]


def asks(**options: object) -> dict[str, dict[str, str]]:
    return {
        "shadowq." + name.replace("_", "-"): {"DataType": "String", "StringValue": str(value)}
        for name, value in options.items()
    }


def entry(body: str, group: str = "", **options: object) -> dict[str, Any]:
    return {"MessageBody": body, "MessageAttributes": asks(**options)} | ({"MessageGroupId": group} if group else {})


def bodies(messages: list[Message]) -> list[str]:
    return [message["Body"] for message in messages]


def attribute(message: Message, name: str) -> str:
    return str(message["MessageAttributes"][name]["StringValue"])


def texts(attributes: dict[str, object]) -> dict[str, str]:
    return {name: value if isinstance(value, str) else json.dumps(value) for name, value in attributes.items()}


class Queue:
    """``creator``: the client that makes it, if that is another one."""

    def __init__(
        self, sqs: Any, creator: Any = None, /, *, fifo: bool = False, name: str = "", **attributes: object
    ) -> None:
        self.sqs = sqs
        self.name = (name or uuid.uuid4().hex) + ".fifo" * fifo
        kind = {"FifoQueue": True, "ContentBasedDeduplication": True} if fifo else {}
        given = texts({"VisibilityTimeout": 600, **kind, **attributes})
        (creator or sqs).create_queue(QueueName=self.name, Attributes=given)
        self.url = sqs.get_queue_url(QueueName=self.name)["QueueUrl"]

    def takes_dead_letters(self, receives: int = 1) -> dict[str, object]:
        return {"deadLetterTargetArn": self.get("QueueArn"), "maxReceiveCount": receives}

    def set(self, **attributes: object) -> None:
        self.sqs.set_queue_attributes(QueueUrl=self.url, Attributes=texts(attributes))

    def get(self, name: str) -> str:
        return str(self.sqs.get_queue_attributes(QueueUrl=self.url, AttributeNames=[name])["Attributes"][name])

    def status(self, reference: str) -> dict[str, Any]:
        return dict(json.loads(self.get(f"Status.{reference}")))

    def send(self, body: str, group: str = "", **options: object) -> str:
        return str(self.sqs.send_message(QueueUrl=self.url, **entry(body, group, **options))["MessageId"])

    def send_batch(self, *entries: dict[str, Any]) -> dict[int, str]:
        """Why each failed entry has failed."""
        numbered = [{"Id": str(place), **one} for place, one in enumerate(entries)]
        failed = self.sqs.send_message_batch(QueueUrl=self.url, Entries=numbered).get("Failed", [])
        return {int(one["Id"]): one["Message"] for one in failed}

    def receive(self, count: int = 10, wait_s: int = 0) -> list[Message]:
        everything = {"MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"]}
        answer = self.sqs.receive_message(
            QueueUrl=self.url, MaxNumberOfMessages=count, WaitTimeSeconds=wait_s, **everything
        )
        return list(answer.get("Messages", []))

    def wait_for(self, count: int) -> list[Message]:
        deadline = time.monotonic() + ARRIVAL_TIMEOUT_S
        messages: list[Message] = []
        while len(messages) < count:
            assert time.monotonic() < deadline, f"only {bodies(messages)} came"
            messages += self.receive(min(10, count - len(messages)), 5)
        return messages

    def delete(self, message: Message, suffix: str = "") -> None:
        self.sqs.delete_message(QueueUrl=self.url, ReceiptHandle=message["ReceiptHandle"] + suffix)

    def keep(self, message: Message, seconds: int, suffix: str = "") -> None:
        handle = message["ReceiptHandle"] + suffix
        self.sqs.change_message_visibility(QueueUrl=self.url, ReceiptHandle=handle, VisibilityTimeout=seconds)

    def cancel(self, reference: str) -> None:
        self.sqs.delete_message(QueueUrl=self.url, ReceiptHandle=f"cancel:{reference}")
