"""Single receives that reach a manager together, and are forwarded as bundles."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

import pytest

from shadowq.protocol.limits import MIB
from tests.integration.conformance.conftest import CLIENT_REGION, OWNER_REGION, Bench

CALLS = 12


@contextmanager
def receiving(bench: Bench, url: str, region: str, attempt: int = 1) -> Iterator[list[HTTPConnection]]:
    """The manager is frozen while the requests are written, so that it reads all of them in one turn."""
    body = json.dumps({"QueueUrl": url, "WaitTimeSeconds": 20, "AttributeNames": ["All"]})
    headers = {"X-Amz-Target": "AmazonSQS.ReceiveMessage", "amz-sdk-request": f"attempt={attempt}"}
    address = urlsplit(bench.cluster.endpoints[region]).netloc
    with ExitStack() as stack:
        connections = [stack.enter_context(closing(HTTPConnection(address))) for _ in range(CALLS)]
        for connection in connections:
            connection.request("GET", "/readyz")
            connection.getresponse().read()
        bench.cluster.freeze(f"manager-{region}")
        try:
            for number, connection in enumerate(connections):
                connection.request("POST", "/", body, headers | {"amz-sdk-invocation-id": f"{number}"})
        finally:
            bench.cluster.resume(f"manager-{region}")
        yield connections


def message_of(connection: HTTPConnection) -> Any:
    (message,) = json.load(connection.getresponse())["Messages"]
    return message


@pytest.mark.parametrize(
    ("ready", "body_bytes"), [(0, 1), (4, 1), (CALLS, 1), pytest.param(CALLS, MIB, marks=pytest.mark.long)]
)
def test_each_gets_a_message_and_its_retry_gets_the_same(
    benches: dict[str, Bench], ready: int, body_bytes: int
) -> None:
    bench, body = benches["json"], "x" * body_bytes
    url = bench.queue(VisibilityTimeout=600)
    sent = [bench.sent(url, body) for _ in range(ready)]
    with receiving(bench, url, CLIENT_REGION) as connections:
        sent += [bench.sent(url, body) for _ in range(CALLS - ready)]
        first = list(map(message_of, connections))
    assert {one["MessageId"] for one in first} == {one["MessageId"] for one in sent}
    with receiving(bench, url, OWNER_REGION, attempt=2) as connections:
        again = list(map(message_of, connections))
    assert [one["ReceiptHandle"] for one in again] == [one["ReceiptHandle"] for one in first]
    assert {(one["Body"], one["Attributes"]["ApproximateReceiveCount"]) for one in first + again} == {(body, "1")}
