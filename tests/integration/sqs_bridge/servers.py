"""SQS endpoints on loopback, and a client for them that shares no code with the bridge."""

from __future__ import annotations

import json
import secrets
import subprocess
import sys
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from itertools import count
from pathlib import Path
from typing import Any

from shadowq_tools.local_cluster.ports import free_ports
from tests.waiting import wait_for

WAIT_S = 120
SHADOWQ = [sys.executable, "-c", "from shadowq_tools.cli import main; raise SystemExit(main())"]
Json = dict[str, Any]


@dataclass
class Sqs:
    """``retries``: False makes every failed call fail the test."""

    url: str
    retries: bool = True

    def call(self, action: str, **parameters: Any) -> Json:
        headers = {
            "X-Amz-Target": f"AmazonSQS.{action}",
            "Content-Type": "application/x-amz-json-1.0",
            "amz-sdk-invocation-id": secrets.token_hex(),
        }
        until_s = time.monotonic() + WAIT_S
        for attempt in count(1):
            headers["amz-sdk-request"] = f"attempt={attempt}"
            with suppress(OSError, HTTPException), closing(HTTPConnection(self.url[7:], timeout=WAIT_S)) as connection:
                connection.request("POST", "/", json.dumps(parameters).encode(), headers)
                response = connection.getresponse()
                body = response.read()
                if response.status != 503:
                    assert response.status == 200, body
                    return json.loads(body or "{}")
            if not self.retries or time.monotonic() > until_s:
                break
            time.sleep(0.2)
        raise AssertionError(f"{action} has failed at {self.url}")

    def create(self, name: str = "", *, fifo: bool = False, **attributes: str) -> Queue:
        name = (name or secrets.token_hex(4)) + ".fifo" * fifo
        self.call("CreateQueue", QueueName=name, Attributes=attributes | ({"FifoQueue": "true"} if fifo else {}))
        return self.queue(name)

    def queue(self, name: str) -> Queue:
        return Queue(self, name, self.call("GetQueueUrl", QueueName=name)["QueueUrl"])


@dataclass
class Queue:
    sqs: Sqs
    name: str
    url: str

    @property
    def fifo(self) -> bool:
        return self.name.endswith(".fifo")

    def call(self, action: str, **parameters: Any) -> Json:
        return self.sqs.call(action, QueueUrl=self.url, **parameters)

    def attributes(self) -> dict[str, str]:
        return self.call("GetQueueAttributes", AttributeNames=["All"])["Attributes"]

    def redrive_policy(self, receives: int) -> str:
        """For another queue, of which this is to be the dead-letter queue."""
        return json.dumps({"deadLetterTargetArn": self.attributes()["QueueArn"], "maxReceiveCount": receives})

    def depth(self) -> int:
        return sum(int(value) for name, value in self.attributes().items() if name.startswith("Approximate"))

    def holds(self, messages: int) -> None:
        wait_for(lambda: self.depth() == messages, WAIT_S, f"{self.name} has {messages} messages")

    def send(self, *bodies: object, group: object = "g", **more: Any) -> None:
        entries = [{"Id": str(place), "MessageBody": str(body), **more} for place, body in enumerate(bodies)]
        for entry in entries if self.fifo else ():
            own = group(entry["MessageBody"]) if callable(group) else group
            entry |= {"MessageGroupId": str(own), "MessageDeduplicationId": secrets.token_hex(8)}
        for start in range(0, len(entries), 10):
            assert not self.call("SendMessageBatch", Entries=entries[start : start + 10]).get("Failed")

    def consume(self) -> list[Json]:
        every = {"AttributeNames": ["All"], "MessageAttributeNames": ["All"]}
        messages = self.call("ReceiveMessage", MaxNumberOfMessages=10, WaitTimeSeconds=1, **every).get("Messages", [])
        if entries := [{"Id": str(place), "ReceiptHandle": one["ReceiptHandle"]} for place, one in enumerate(messages)]:
            assert not self.call("DeleteMessageBatch", Entries=entries).get("Failed") or self.sqs.retries
        return messages

    def take(self, messages: int) -> list[Json]:
        taken: list[Json] = []
        wait_for(lambda: taken.extend(self.consume()) or len(taken) >= messages, WAIT_S, f"{messages} messages")
        return taken

    def bodies(self, messages: int) -> list[str]:
        return [message["Body"] for message in self.take(messages)]


class Server(Sqs):
    """``kind``: "moto" or "shadowq". ``folder``: where its messages outlive it; moto can do without."""

    def __init__(self, kind: str, folder: Path | None = None) -> None:
        (port,) = free_ports(1)
        super().__init__(f"http://127.0.0.1:{port}")
        self.kind = kind
        self._command = [
            sys.executable,
            "-m",
            "tests.integration.sqs_bridge.moto_server",
            str(port),
            *([folder] if folder else []),
        ]
        if kind == "shadowq":
            self._command = [
                *SHADOWQ,
                "dev",
                f"--listen=127.0.0.1:{port}",
                f"--data={folder}",
                "--arn-region=eu-west-1",
            ]
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen(self._command, cwd=Path(__file__).parents[3], stdout=subprocess.DEVNULL)

    def close(self) -> None:
        with self.process:
            self.process.kill()

    def faults(self, *faults: tuple[str, str] | tuple[str, str, int]) -> None:
        """Of moto: see moto_server.py."""
        self.call("Faults", faults=faults)
