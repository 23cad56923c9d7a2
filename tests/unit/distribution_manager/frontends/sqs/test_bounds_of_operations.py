"""Parameters that are too long, too many or too deep get a short refusal."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from distribution_manager.frontends.sqs import call
from tests.unit.distribution_manager.frontends.sqs.conftest import Server

MANY = [f"n{number}" for number in range(1_001)]


def ask(server: Server, operation: str, **members: Any) -> tuple[int, bytes]:
    target = {"X-Amz-Target": f"AmazonSQS.{operation}", "Content-Type": "application/x-amz-json-1.0"}
    status, _, body = server.raw(json.dumps({"QueueUrl": "q", **members}), target)
    return status, body


@pytest.mark.parametrize(
    ("operation", "members", "reason"),
    [
        ("CancelMessageMoveTask", {"TaskHandle": base64.b64encode(b'{"x":' + b"[" * 1_500).decode()}, b"TaskHandle"),
        ("ListMessageMoveTasks", {"SourceArn": "arn:aws:sqs:r:0:" + "x" * 100_000}, b"SourceArn"),
        ("ListQueues", {"NextToken": "eHh4" * 1_000}, b"next token"),
        ("GetQueueAttributes", {"AttributeNames": MANY}, b"1000"),
        ("UntagQueue", {"TagKeys": MANY}, b"1000"),
        ("AddPermission", {"Label": "l", "AWSAccountIds": ["0" * 12] * 1_001, "Actions": ["*"]}, b"1000"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_refused(server: Server, operation: str, members: dict[str, Any], reason: bytes) -> None:
    ask(server, "CreateQueue", QueueName="q")
    status, body = ask(server, operation, **members)
    assert (status, reason in body, len(body) < 500) == (400, True, True), body


def test_only_the_latest_names_are_recent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call, "RECENT_MAX", 2)
    recent = call.Recent(60)
    for name in "abac":
        recent.note(name, 0)
    assert [recent.holds(name, 0) for name in "abc"] == [True, False, True]
