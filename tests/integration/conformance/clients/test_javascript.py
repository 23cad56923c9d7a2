"""The AWS SDK for JavaScript, version 3, from npm."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from tests.integration.conformance.conftest import Bench
from tests.proxies import Relay, running_proxy

from .conftest import Clients, run

pytestmark = pytest.mark.timeout(900)


def test_javascript(clients: Clients, endpoint: str, queues: tuple[str, str]) -> None:
    folder = clients.javascript()
    report = json.loads(run(["node", "client.mjs", endpoint, *queues], clients.environment(), folder))
    assert report["version"].startswith("3.")
    assert report["calls"] > 25


def test_topics(clients: Clients, endpoint: str, queues: tuple[str, str]) -> None:
    report = json.loads(run(["node", "topics.mjs", endpoint, *queues], clients.environment(), clients.javascript()))
    assert report["operations"] == 16


def test_javascript_through_the_proxy(clients: Clients, benches: dict[str, Bench], tmp_path: Path) -> None:
    """The SDK makes one attempt of each call. The manager stores the second send, but its answer never comes."""
    bench, folder, pipe = benches["json"], clients.javascript(), subprocess.PIPE
    name, owner = bench.queue().rpartition("/")[2], bench.owner.meta.endpoint_url
    with Relay(bench.endpoint) as relay, running_proxy(tmp_path, "--endpoints", f"{relay.url},{owner}") as proxy:
        command = ["node", "relay.mjs", proxy.url]
        with subprocess.Popen(command, env=clients.environment(), cwd=folder, stdin=pipe, stdout=pipe) as node:

            def call(operation: str, **parameters: object) -> dict:
                node.stdin.write(json.dumps([operation, parameters]).encode() + b"\n")
                node.stdin.flush()
                return json.loads(node.stdout.readline())

            url = call("GetQueueUrl", QueueName=name)["QueueUrl"]
            assert url.startswith(f"{proxy.url}/")
            call("SendMessage", QueueUrl=url, MessageBody="before")
            relay.mute = True
            call("SendMessage", QueueUrl=url, MessageBody="after")
            messages = call("ReceiveMessage", QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=20)["Messages"]
        assert sorted(message["Body"] for message in messages) == ["after", "before"]
        assert f"calls now go to {owner}" in proxy.log.read_text()
