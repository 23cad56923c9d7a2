"""Retries by invocation id, as SQS and gRPC clients make them, on ``shadowq dev``."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import aiohttp
import grpc
import pytest

from distribution_manager.service.retry_headers import invocation_of
from shadowq import Client, NewTask
from shadowq.v1 import SERVICE
from shadowq.v1 import tasks_pb2 as pb
from shadowq_dev.testing import ShadowQ

FIRST = {"amz-sdk-invocation-id": "1", "amz-sdk-request": "attempt=1; max=3"}
SECOND = {"amz-sdk-invocation-id": "1", "amz-sdk-request": "ttl=20300101T000000Z; attempt=2; max=3"}


async def call(shadowq: ShadowQ, operation: str, headers: dict[str, str], **parameters: Any) -> Any:
    headers = headers | {"x-amz-target": f"AmazonSQS.{operation}", "content-type": "application/x-amz-json-1.0"}
    async with aiohttp.request("POST", shadowq.url, json={"QueueUrl": "dead", **parameters}, headers=headers) as answer:
        return json.loads(await answer.read())


def bodies(shadowq: ShadowQ) -> list[str]:
    return sorted(message["Body"] for message in shadowq.messages("dead"))


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize(
    ("first", "retry"),
    [
        (FIRST, SECOND),
        (FIRST, FIRST | {"shadowq-retry": "1"}),
        ({"shadowq-invocation-id": "1"}, {"shadowq-invocation-id": "1", "shadowq-retry": "yes"}),
        (
            {"aws-sdk-invocation-id": "1", "aws-sdk-retry": "0/0"},
            {"aws-sdk-invocation-id": "1", "aws-sdk-retry": "1/5"},
        ),
    ],
    ids=["SDK", "proxy", "own id", "PHP"],
)
async def test_a_retry_gets_the_first_answer(shadowq: ShadowQ, first: dict[str, str], retry: dict[str, str]) -> None:
    task = {"shadowq.priority": {"DataType": "Number", "StringValue": "1"}}
    entries = [{"Id": "a", "MessageBody": "y"}, {"Id": "b", "MessageBody": "\0"}, {"Id": "c", "MessageBody": "y"}]
    for operation, parameters in (
        ("SendMessage", {"MessageBody": "x"}),
        ("SendMessageBatch", {"Entries": entries}),
        ("SendMessage", {"MessageBody": "z", "MessageAttributes": task}),
        ("ReceiveMessage", {"MaxNumberOfMessages": 10, "AttributeNames": ["All"]}),
    ):
        answer = await call(shadowq, operation, first, **parameters)
        assert await call(shadowq, operation, retry | {"x-amzn-trace-id": "Root=2"}, **parameters) == answer
    assert [one["Body"] for one in shadowq.messages("dead")] == ["x", "y", "y", "z"]
    assert len(answer["Messages"]) == 4


@pytest.mark.usefixtures("client")
async def test_other_content_or_a_later_retry_is_another_call(shadowq: ShadowQ) -> None:
    await call(shadowq, "SendMessage", FIRST, MessageBody="x")
    await call(shadowq, "SendMessage", SECOND, MessageBody="y")
    await call(shadowq, "SendMessage", SECOND, MessageBody="x", DelaySeconds=1)
    shadowq.advance(361)
    await call(shadowq, "SendMessage", SECOND, MessageBody="x")
    assert bodies(shadowq) == ["x", "x", "x", "y"]


def test_another_caller_makes_another_call() -> None:
    assert invocation_of(FIRST, "a", "x")[0] == invocation_of(SECOND, "a", "x")[0] != invocation_of(SECOND, "b", "x")[0]


def test_attempts_rise_with_the_retries_of_an_sdk_and_of_a_proxy() -> None:
    tenth = FIRST | {"amz-sdk-request": "attempt=10; max=10"}
    order = [FIRST, FIRST | {"shadowq-retry": "1"}, FIRST | {"shadowq-retry": "2"}, SECOND, tenth]
    attempts = [invocation_of(headers, "", "")[1] for headers in order]
    assert attempts == sorted(set(attempts))


@pytest.mark.usefixtures("client")
async def test_sends_at_the_same_time_are_each_stored_once(shadowq: ShadowQ) -> None:
    async def send(number: int, headers: dict[str, str]) -> Any:
        named = headers | {"amz-sdk-invocation-id": str(number)} if number % 5 else {}
        return await call(shadowq, "SendMessage", named, MessageBody="x")

    firsts = await asyncio.gather(*(send(number, FIRST) for number in range(20)))
    retried = [number for number in range(20) if number % 5]
    assert await asyncio.gather(*(send(number, SECOND) for number in retried)) == [firsts[one] for one in retried]
    assert len(bodies(shadowq)) == 20


async def test_a_submit_is_retried_as_a_whole_or_from_where_it_stopped(client: Client, shadowq: ShadowQ) -> None:
    method = client.managers.choose().methods["Submit"]

    async def submit(count: int, *retry: tuple[str, str]) -> list[str]:
        request = pb.SubmitRequest(queue="dead", tasks=[pb.NewTask(body="x")] * count)
        return list((await method(request, metadata=[("shadowq-invocation-id", "1"), *retry])).ids)

    ids = await submit(25)
    assert await submit(25, ("shadowq-retry", "1")) == ids
    assert await submit(15, ("shadowq-retry", "2")) == ids[10:]
    assert len(set(ids)) == len(bodies(shadowq)) == 25


async def test_a_retry_gets_its_id_though_the_parent_has_failed_since(client: Client) -> None:
    await client.set_attributes("q", MessageRetentionPeriod=3600)
    method, parent = client.managers.choose().methods["Submit"], await client.submit("q", "x")
    request = pb.SubmitRequest(queue="q", tasks=[pb.NewTask(body="x", after=[parent], needs_results=True)])
    first = await method(request, metadata=[("shadowq-invocation-id", "1")])
    await client.cancel("q", parent)
    assert await method(request, metadata=[("shadowq-invocation-id", "1"), ("shadowq-retry", "1")]) == first


async def test_a_recall_takes_no_new_task_and_bars_the_former_stream(client: Client) -> None:
    await client.submit_many("q", [NewTask("a"), NewTask("b")])
    former = client.managers.choose().methods["Work"]()
    await former.write(pb.WorkRequest(queues={"q": 1}, recallable=True))
    stream = (await former.read()).stream
    await former.write(pb.WorkRequest(more=1))
    while not (tasks := (await former.read()).tasks):
        pass
    recall = {"stream": stream, "asked": 1, "queues": {"q": {"first": 1}, "deleted": {"first": 1}}}
    work = client.managers.choose().methods["Work"]
    answer, call = pb.WorkResponse(), work()
    await call.write(pb.WorkRequest(stop=True, recalls=[recall]))
    while not answer.stopped:
        answer.MergeFrom(await call.read())
    call.cancel()
    assert answer.recalled
    assert [(one.receipt, one.attempt) for one in answer.tasks] == [(tasks[0].receipt, 1)]
    await former.write(pb.WorkRequest(more=1))
    await former.read()
    with pytest.raises(grpc.aio.AioRpcError, match="Another attempt"):
        await former.read()
    assert (await client.counts("q")).waiting == 1


@pytest.mark.usefixtures("client")
async def test_a_late_grpc_change_of_attributes_undoes_nothing(shadowq: ShadowQ) -> None:
    async with grpc.aio.insecure_channel(shadowq.grpc) as channel:
        for seconds in "121":
            request = pb.SetQueueAttributesRequest(queue="dead", attributes={"DelaySeconds": seconds})
            change = channel.unary_unary(f"/{SERVICE}/SetQueueAttributes")
            await change(request.SerializeToString(), metadata=[("shadowq-invocation-id", seconds)])
    found = await call(shadowq, "GetQueueAttributes", {}, AttributeNames=["DelaySeconds"])
    assert found["Attributes"] == {"DelaySeconds": "2"}
