"""A real manager with little memory refuses what is over a limit, and another queue's calls go on meanwhile."""

from __future__ import annotations

import contextlib
import gzip
import http.client
import json
import resource
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import grpc
import jwt
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from shadowq import v1
from shadowq.protocol.limits import MIB
from shadowq.v1.token_key import token_key
from tests.integration.workers.guarded import ADMIN, guarded_cluster

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit and /proc")]

SPARE_BYTES = 160 * MIB
MUCH = 7 * MIB
ARN = "arn:aws:sqs:us-east-1:000000000000:"


def post(url: str, body: bytes, headers: dict[str, str]) -> tuple[int, bytes]:
    """Signed, unless ``headers`` has a signature."""
    request = AWSRequest("POST", url + "/", headers, body)
    if "Authorization" not in headers:
        SigV4Auth(Credentials(*ADMIN), "sqs", "us-east-1").add_auth(request)
    with contextlib.closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request("POST", "/", body, dict(request.headers.items()))
        response = connection.getresponse()
        return response.status, response.read()


def call(operation: str, **members: Any) -> tuple[bytes, dict[str, str]]:
    return json.dumps(members).encode(), {"X-Amz-Target": f"AmazonSQS.{operation}"}


def over_limit_requests() -> Iterator[tuple[bytes, dict[str, str]]]:
    def send(name: str, data_type: str, value: str) -> tuple[bytes, dict[str, str]]:
        attributes = {name: {"DataType": data_type, "StringValue": value}}
        return call("SendMessage", QueueUrl="q", MessageBody="x", MessageAttributes=attributes)

    def change(name: str, value: str) -> tuple[bytes, dict[str, str]]:
        return call("SetQueueAttributes", QueueUrl="q", Attributes={name: value})

    batch = call("SendMessageBatch")[1]
    yield b" " * 9 * MIB, batch
    yield b'{"Entries":[' + b"{}," * (MUCH // 3) + b'{"DelaySeconds":1.0}]}', batch
    yield b'{"a":' + b"[" * MUCH, batch
    yield b'{"a":["\\ud800",' + b'"",' * (MUCH // 3) + b"1]}", batch
    yield b"Action=ListQueues&a=" + b"%" * MUCH, {}
    yield b"Action=" + b"%00" * (MUCH // 3), {}
    yield b"a=&" * (MUCH // 3), {}
    yield call("SendMessage", QueueUrl="q", MessageBody="x" * MUCH)
    yield call("SendMessage", QueueUrl="q" * MUCH, MessageBody="x")
    yield call("ReceiveMessage", QueueUrl="q", MessageAttributeNames=["a" * MUCH], WaitTimeSeconds=20)
    yield call("DeleteMessage", QueueUrl="q", ReceiptHandle="A" * MUCH)
    yield call("CancelMessageMoveTask", TaskHandle="W1tb" * (MUCH // 4))
    yield call("TagQueue", QueueUrl="q", Tags={"a": "a" * MUCH})
    yield send("a", "Number", "1" * (MIB - 100) + "x")
    yield send("shadowq.after", "String", "a," * (MIB // 3))
    yield change("Policy", "[" * MUCH)
    yield change(
        "RedriveAllowPolicy", json.dumps({"redrivePermission": "byQueue", "sourceQueueArns": [ARN + "a" * MIB]})
    )
    yield change("Schedule.a", json.dumps({"cron": "1," * MIB, "body": "x"}))


def refusals(url: str, grpc_address: str) -> Iterator[tuple[bool, bytes]]:
    """For each request: whether it was refused as the client's mistake, and the answer."""
    for body, headers in over_limit_requests():
        status, answer = post(url, gzip.compress(body, 1), headers | {"Content-Encoding": "gzip"})
        yield 400 <= status < 500, answer
    for number in range(300):
        credential = f"Credential=a{number}/20300101/r/sqs/aws4_request"
        signature = f"AWS4-HMAC-SHA256 {credential}, SignedHeaders={'ab;' * 10_000}host, Signature={'0' * 64}"
        status, answer = post(url, b"", {"Authorization": signature})
        yield 400 <= status < 500, answer
    claims = {"aud": v1.GRPC_AUDIENCE, "exp": time.time() + 600}
    token = jwt.encode(claims, token_key(ADMIN[1]), v1.TOKEN_ALGORITHM, {"kid": ADMIN[0]})
    empty_tasks = b"\x0a\x01q" + b"\x12\0" * 2_000_000
    with grpc.insecure_channel(grpc_address) as channel, pytest.raises(grpc.RpcError) as refused:
        channel.unary_unary(f"/{v1.SERVICE}/Submit")(empty_tasks, metadata=[("authorization", f"Bearer {token}")])
    yield refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT, refused.value.details().encode()


def memory_bytes(pid: int, kind: str) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{kind}:")[2].split()[0]) * 1024


@pytest.mark.timeout(180)
def test_each_is_refused_while_another_queue_is_served(tmp_path: Path) -> None:
    with guarded_cluster(tmp_path) as cluster, ThreadPoolExecutor(1) as pool:
        url, pids = cluster.endpoints["one"], cluster.pids
        (manager,) = (pid for name, pid in pids.items() if cluster.member(name).kind == "manager")
        for name in ("q", "other"):
            assert post(url, *call("CreateQueue", QueueName=name))[0] == 200
        before_bytes = memory_bytes(manager, "VmHWM")
        cap_bytes = memory_bytes(manager, "VmData") + 2 * SPARE_BYTES  # new threads reserve more than they use
        resource.prlimit(manager, resource.RLIMIT_DATA, (cap_bytes, cap_bytes))

        asking, statuses = pool.submit(list, refusals(url, cluster.addresses("grpc")["one"])), []
        while not wait([asking], timeout=0.02).done:
            statuses.append(post(url, *call("SendMessage", QueueUrl="other", MessageBody="x"))[0])

        assert [answer[:200] for refused, answer in asking.result() if not refused or len(answer) > 2_000] == []
        assert set(statuses) == {200}
        assert cluster.pids == pids
        assert memory_bytes(manager, "VmHWM") - before_bytes < SPARE_BYTES
