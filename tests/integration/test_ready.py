"""When a manager says that it is ready."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.waiting import wait_for

pytestmark = pytest.mark.slow


def test_a_starting_manager_waits_some_time_for_the_node_of_its_region(tmp_path: Path) -> None:
    """Otherwise a new queue could not have its primary in the region of the client that creates it."""
    with LocalCluster(tmp_path, regions=["near", "far", "farther"], port=0) as cluster:
        url = f"http://127.0.0.1:{cluster.member('manager-near').ports['link']}/readyz"
        cluster.kill("manager-near")
        cluster.freeze("node-near")
        cluster.launch("manager-near")
        answers = set()
        while True:
            try:
                with urllib.request.urlopen(url) as answer:
                    assert answer.read() == b"ready\n"
                break
            except urllib.error.HTTPError as error:
                with error:
                    answers.add(error.read().decode())
            except urllib.error.URLError:
                pass  # the manager does not listen yet
        assert "not ready: this manager is starting: 2 of 3 nodes linked, 0 of this region's 1\n" in answers


def serves(channel: grpc.Channel) -> bool:
    return bool(HealthStub(channel).Check(HealthCheckRequest(), timeout=30).status == HealthCheckResponse.SERVING)


@pytest.mark.long
def test_an_isolated_region_turns_clients_away_until_it_is_back(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, regions=["near", "far", "farther"], port=0, streams=True) as cluster:
        ports = cluster.member("manager-near").ports
        others = [name for name in cluster.names if not name.endswith("-near")]
        idle, busy = (HTTPConnection("127.0.0.1", ports["client"], timeout=30) for _ in range(2))

        def call(connection: HTTPConnection, operation: str, **parameters: object) -> tuple[int, bool, str]:
            """(status, whether the connection stays, body)"""
            headers = {"X-Amz-Target": f"AmazonSQS.{operation}", "Content-Type": "application/x-amz-json-1.0"}
            connection.request("POST", "/", json.dumps(parameters), headers)
            answer = connection.getresponse()
            return answer.status, not answer.will_close, answer.read().decode()

        def readiness() -> int:
            with closing(HTTPConnection("127.0.0.1", ports["link"], timeout=30)) as connection:
                connection.request("GET", "/readyz")
                return connection.getresponse().status

        with closing(idle), closing(busy), grpc.insecure_channel(f"127.0.0.1:{ports['grpc']}") as channel:
            assert call(idle, "CreateQueue", QueueName="everywhere")[0] == 200
            assert call(idle, "CreateQueue", QueueName="here", Attributes={"ShadowFactor": "0"})[0] == 200
            for queue in ("everywhere", "here"):
                assert call(busy, "SendMessage", QueueUrl=queue, MessageBody="before", DelaySeconds=900)[0] == 200
            cluster.freeze(*others)
            status, stays, body = call(busy, "ReceiveMessage", QueueUrl="everywhere", WaitTimeSeconds=20)
            assert (status, stays, "this manager is cut off" in body) == (503, False, True)
            assert readiness() == 503
            assert idle.sock.recv(1) == b""
            assert call(busy, "SendMessage", QueueUrl="here", MessageBody="during")[:2] == (200, True)
            wait_for(lambda: not serves(channel), within_s=30)
            wait_for(lambda: "this manager is cut off" in call(busy, "CreateQueue", QueueName="new")[2], within_s=30)
            cluster.resume(*others)
            wait_for(lambda: readiness() == 200 and serves(channel), within_s=30)
            assert call(busy, "SendMessage", QueueUrl="everywhere", MessageBody="after")[:2] == (200, True)
