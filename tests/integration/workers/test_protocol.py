"""The gRPC API and the WebSocket, on ``shadowq dev``."""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import aiohttp
import boto3
import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from distribution_manager.frontends.grpc.flow_control import Demand, Source
from shadowq import Client, ClientError, NewTask
from shadowq.v1 import SERVICE
from shadowq_dev.testing import ShadowQ
from tests.integration.workers.streams import ABORTED, INVALID_ARGUMENT, OK, exchange, report, take


@pytest.mark.parametrize("queue", ["q", "plain", "q.fifo"])
async def test_a_task_belongs_to_its_worker_for_three_heartbeats(client: Client, shadowq: ShadowQ, queue: str) -> None:
    await client.create_queue(queue)
    await client.submit(queue, "x", **({"group": "g", "unique_key": "k"} if "." in queue else {}))
    first = await take(client, queue)
    for progress in ("", "half", ""):
        shadowq.advance(10)
        assert await client.counts(queue) == (0, 1, 0)
        assert await report(client, first, working={"progress": progress}) == OK
    shadowq.advance(15)
    second = await take(client, queue)
    assert (second.id, second.attempt, second.progress) == (first.id, 2, "half")
    for outcome in ("working", "retry", "failed"):
        assert await report(client, first, **{outcome: {}}) == ABORTED
    assert await client.counts(queue) == (0, 1, 0)
    assert [await report(client, second, done={}) for _ in "12"] == [OK, OK]
    assert await client.counts(queue) == (0, 0, 0)


async def test_a_late_heartbeat_does_not_end_the_wait_for_a_retry(client: Client, shadowq: ShadowQ) -> None:
    await client.submit("dead", "a plain message")
    task = await take(client, "dead")
    assert await report(client, task, retry={"delay": {"seconds": 100}}) == OK
    assert await report(client, task, working={}) == ABORTED
    shadowq.advance(60)
    assert await client.counts("dead") == (0, 0, 1)


async def test_a_bad_report_harms_no_other(client: Client) -> None:
    await client.submit_many("q", [NewTask("a"), NewTask("b")])
    a, b = (await exchange(client, more=2)).tasks
    given = {a.receipt: "x" * (256 * 1024 + 1), b.receipt: "fine", "nonsense": ""}
    reports = [{"queue": "q", "receipt": receipt, "done": {"result": text}} for receipt, text in given.items()]
    codes = {answer.receipt: answer.code for answer in (await exchange(client, reports=reports)).answers}
    assert codes == {a.receipt: INVALID_ARGUMENT, b.receipt: OK, "nonsense": INVALID_ARGUMENT}
    assert await client.counts("q") == (0, 1, 0)


@pytest.mark.parametrize(
    ("request_", "text"),
    [
        ({"queues": {}}, "queues: Must be 1 to 100 queues, not 0"),
        ({"queues": {"q": 0}}, r"queues\[q\]: Must be 1 to 100, not 0"),
        ({"queues": {"other": 1}}, "There is no queue other"),
        ({"more": 1001}, "more: Must be 0 to 1000 tasks"),
        ({"heartbeat": {"nanos": 5}}, "heartbeat: Must be 0.5 to 600 seconds"),
    ],
)
async def test_bad_streams(client: Client, request_: dict[str, Any], text: str) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match=text):
        await exchange(client, **request_)


@pytest.mark.parametrize(
    ("task", "text"),
    [
        (NewTask(""), "body must not be empty"),
        (NewTask("\0"), "Invalid binary character"),
        (NewTask("x", priority=0), "Value 0 for priority is invalid.*from 1 .* to 5"),
        (NewTask("x", delay=-1), "for delay is invalid"),
        (NewTask("x", deadline=datetime(1980, 1, 1, tzinfo=UTC)), "for deadline is invalid"),
        (NewTask("x", group="a b"), "for group is invalid"),
        (NewTask("x", name="n", after="n"), "earlier ones only"),
        (NewTask("x", after=["a,b"]), "one id or name"),
        (NewTask("x", after=["a"] * 101), "after: Must be 0 to 100 ids or names, not 101"),
        (NewTask("x", metadata=dict.fromkeys("abcdefghijk", "x")), "metadata: Must be 0 to 10 entries, not 11"),
        (NewTask("x", reply_to="nowhere"), "for reply_to is invalid"),
        (NewTask("x", metadata={"shadowq.priority": "5"}), "must not begin with shadowq."),
        (NewTask("x", metadata={"k": ""}), "Metadata 'k' must contain a non-empty value"),
    ],
)
async def test_one_bad_task_stores_none(client: Client, task: NewTask, text: str) -> None:
    with pytest.raises(ClientError, match=rf"^INVALID_ARGUMENT: tasks\[25\].*{text}"):
        await client.submit_many("q", [NewTask("good")] * 25 + [task])
    assert await client.counts("q") == (0, 0, 0)


async def test_codes(client: Client) -> None:
    await client.submit("q", "x", name="taken")
    await take(client)
    await client.cancel("q", cancelled := await client.submit("q", "x"))
    assert [one.state async for one in client.watch("q", cancelled, "never")] == ["cancelled", "unknown"]
    for call, code in [
        (client.submit("other", "x"), "NOT_FOUND"),
        (client.submit("a b", "x"), "INVALID_ARGUMENT"),
        (client.cancel("q", "never"), "NOT_FOUND"),
        (client.cancel("q", "taken"), "FAILED_PRECONDITION"),
        (client.status("dead", "any"), "FAILED_PRECONDITION"),
        (client.create_queue("q", DelaySeconds=1), "ALREADY_EXISTS"),
        (client.create_queue("r", DelaySeconds=-1), "INVALID_ARGUMENT"),
    ]:
        with pytest.raises(ClientError, match=f"^{code}") as caught:
            await call
        assert caught.value.request_id


async def test_sqs_clients_share_the_queues(client: Client) -> None:
    sqs = boto3.client("sqs")
    url = sqs.get_queue_url(QueueName="q")["QueueUrl"]
    sent = await client.submit("q", "ü", metadata={"text": "t", "bytes": b"\0"}, name="n", group="g")
    (message,) = sqs.receive_message(QueueUrl=url, MessageAttributeNames=["All"])["Messages"]
    assert message["MessageId"] == sent
    sqs.send_message(QueueUrl=url, MessageBody=message["Body"], MessageAttributes=message["MessageAttributes"])
    task = await take(client)
    assert (task.body, task.name, task.metadata, task.binary_metadata) == ("ü", "n", {"text": "t"}, {"bytes": b"\0"})


async def test_the_largest_tasks_fit_the_default_limits(client: Client) -> None:
    await client.submit_many("q", [NewTask("x" * 2**20)] * 10)
    assert len((await exchange(client, more=10)).tasks) == 10


def test_health_and_reflection(shadowq: ShadowQ) -> None:
    with grpc.insecure_channel(shadowq.grpc) as channel:
        health = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(service=SERVICE))
        assert health.status == health.SERVING
        reflected = ProtoReflectionDescriptorDatabase(channel)
        assert SERVICE in reflected.get_services()
        assert "Work" in [one.name for one in reflected.FindFileContainingSymbol(SERVICE).service[0].method]


@pytest.mark.parametrize("path", ["shadowq/v1/tasks", "distribution_manager/frontends/grpc/orca"])
def test_compiled_protos_are_current(pytestconfig: pytest.Config, path: str) -> None:
    stem = pytestconfig.rootpath / path
    digest = hashlib.sha256(Path(f"{stem}.proto").read_bytes()).hexdigest()
    assert digest in Path(f"{stem}_pb2.py").read_text(), "run: make proto"


async def test_a_page_watches_a_task_and_a_queue(client: Client, shadowq: ShadowQ) -> None:
    await client.submit("q", "x", name="n")
    async with aiohttp.ClientSession(f"http://{shadowq.websocket}") as http:
        tasks, counts, missing = [await http.ws_connect(f"/v1/queues/{path}") for path in ("q?task=n", "q", "other")]
        assert (await tasks.receive_json())["state"] == "waiting"
        assert await counts.receive_json() == {"waiting": 1, "inFlight": 0, "delayed": 0}
        await report(client, await take(client), retry={"failure": {"error": "private"}})
        await report(client, await take(client), done={"result": "42"})
        last = [message.json() async for message in tasks][-1]
        assert (last["task"], last["state"], last["result"], tasks.close_code) == ("n", "done", "42", 1000)
        assert not last.keys() & {"consumer", "failures"}
        assert (await counts.receive_json())["waiting"] == 0
        assert ([one.json()["error"] async for one in missing], missing.close_code) == (["NOT_FOUND"], 1008)
        await counts.close()
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await http.ws_connect("/v1/queues/q", origin="http://localhost.example.org")


@pytest.mark.parametrize("slots", [1, 3, 64])
@pytest.mark.parametrize("weights", [{"a": 1}, {"a": 3, "b": 1, "rare": 50}])
def test_demand_keeps_weights_and_bounds(slots: int, weights: dict[str, int]) -> None:
    chance, demand = random.Random(slots), Demand([Source(name, weight, 10) for name, weight in weights.items()])
    demand.wanted, under_way, given = slots, [], Counter[str]()
    for _ in range(5000):
        demand.wanted += chance.randint(0, slots - demand.wanted)
        under_way += demand.receives()
        assert under_way or demand.wanted <= 0
        if under_way:
            receive = under_way.pop(chance.randrange(len(under_way)))
            tasks = int(chance.random() < 0.1) if receive.source.queue == "rare" else receive.tasks
            demand.ended(receive, tasks)
            given[receive.source.queue] += tasks
            assert demand.wanted >= (0 if len(weights) == 1 else -len(weights))
    assert "b" not in weights or given["a"] / given["b"] == pytest.approx(3, rel=0.05)
