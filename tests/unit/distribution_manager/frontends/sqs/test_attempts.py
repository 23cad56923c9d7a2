"""The attempts of a call count as one, whatever their headers and their order. Over HTTP, with a real core."""

from __future__ import annotations

import contextlib
import http.client
import json
import random
import threading
import time
import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from distribution_manager.service.retry_headers import first_attempts, invocation_of
from shadowq.protocol.commands import FIRST_ATTEMPT, UNNUMBERED
from shadowq_dev.testing import ShadowQ
from tests.simulation.cluster.faulty_etcd import FaultyCoordination, FaultyEtcd

FIRST, SECOND = {"amz-sdk-request": "attempt=1; max=3"}, {"amz-sdk-request": "attempt=2; max=3"}
LIBCURL = FIRST | {"user-agent": "aws-sdk-php/3"}
MARKS = [
    FIRST,
    SECOND,
    LIBCURL,
    {},
    {"shadowq-retry": "1"},
    {"aws-sdk-retry": "1/20"},
    {"amz-sdk-request": "attempt=0"},
]
ARN = "arn:aws:sqs:us-east-1:000000000000:"


class Call:
    def __init__(self, server: ShadowQ, action: str, **request: object) -> None:
        self._address = server.url.removeprefix("http://")
        self._body = json.dumps({"QueueUrl": "q"} | request)
        self._headers = {
            "content-type": "application/x-amz-json-1.0",
            "x-amz-target": f"AmazonSQS.{action}",
            "amz-sdk-invocation-id": str(uuid.uuid4()),
        }

    def begin(self, marks: dict[str, str]) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(self._address)
        connection.request("POST", "/", self._body, self._headers | marks)
        return connection

    def attempt(self, marks: dict[str, str]) -> tuple[int, Any]:
        with contextlib.closing(self.begin(marks)) as connection:
            response = connection.getresponse()
            return response.status, json.loads(response.read() or "{}")

    def ok(self, marks: dict[str, str] = FIRST) -> Any:
        status, answer = self.attempt(marks)
        assert status == 200, answer
        return answer


@pytest.fixture
def server() -> Iterator[ShadowQ]:
    with ShadowQ() as started:
        Call(started, "CreateQueue", QueueName="q").ok()
        yield started


def held(server: ShadowQ) -> str:
    Call(server, "SendMessage", MessageBody="x").ok()
    return str(Call(server, "ReceiveMessage", VisibilityTimeout=600).ok()["Messages"][0]["ReceiptHandle"])


def state_of(server: ShadowQ) -> object:
    if not Call(server, "ListQueues").ok().get("QueueUrls"):
        return None
    return Call(server, "GetQueueAttributes", AttributeNames=["All"]).ok(), Call(server, "ListQueueTags").ok()


@pytest.mark.parametrize(
    ("headers", "attempt"),
    [
        ({"amz-sdk-invocation-id": "a"} | FIRST, FIRST_ATTEMPT),
        ({"shadowq-invocation-id": "a"}, FIRST_ATTEMPT),
        ({"amz-sdk-invocation-id": "a", "shadowq-retry": "0"} | LIBCURL, FIRST_ATTEMPT),
        ({"amz-sdk-invocation-id": "a"} | LIBCURL, UNNUMBERED),
        ({"amz-sdk-invocation-id": "a"}, UNNUMBERED),
        ({"aws-sdk-invocation-id": "a", "aws-sdk-retry": "0/0"}, UNNUMBERED),
    ],
)
def test_only_some_clients_are_trusted_to_mark_each_resend(headers: dict[str, str], attempt: int) -> None:
    invocation = invocation_of(headers, "key", "content")
    assert invocation[1] == attempt
    assert first_attempts([invocation, invocation]) is None


def test_a_send_is_stored_once_under_the_id_of_every_200(server: ShadowQ) -> None:
    """While the queue is full, a retry stores nothing but leaves a fence."""
    chance = random.Random(1)
    calls = {str(number): Call(server, "SendMessage", MessageBody=str(number)) for number in range(40)}
    Call(server, "SetQueueAttributes", Attributes={"MaxMessagesPerShard": "10"}).ok()
    Call(server, "SendMessageBatch", Entries=[{"Id": one, "MessageBody": "x"} for one in "abcdefghij"]).ok()
    for body in chance.sample(list(calls), 20):
        assert calls[body].attempt(chance.choice(MARKS))[0] == 503
    Call(server, "SetQueueAttributes", Attributes={"MaxMessagesPerShard": ""}).ok()
    Call(server, "PurgeQueue").ok()
    answers = [(body, *calls[body].attempt(chance.choice(MARKS))) for body in chance.choices(list(calls), k=120)]
    acknowledged = {(body, answer["MessageId"]) for body, status, answer in answers if status == 200}
    assert sorted((one["Body"], one["MessageId"]) for one in server.messages("q")) == sorted(acknowledged)
    assert len(dict(acknowledged)) == len(acknowledged) > 30


def test_a_superseded_batch_fails_as_a_whole(server: ShadowQ) -> None:
    """SDKs do not retry the failed entries of a 200. An application would, as a new call."""
    entries = [{"Id": one, "MessageBody": "x"} for one in "abcdefghij"]
    Call(server, "SetQueueAttributes", Attributes={"MaxMessagesPerShard": "10"}).ok()
    Call(server, "SendMessageBatch", Entries=entries).ok()
    call = Call(server, "SendMessageBatch", Entries=entries[:2])
    call.attempt(SECOND)
    Call(server, "PurgeQueue").ok()
    assert call.attempt(FIRST)[0] == 503
    assert len(call.ok({"amz-sdk-request": "attempt=3"})["Successful"]) == len(server.messages("q")) == 2


def expiring(name: str, seconds: int) -> dict[str, object]:
    deadline = {"shadowq.expires-at": {"DataType": "Number", "StringValue": str(int(time.time()) + 600 + seconds)}}
    return {"Id": name, "MessageBody": name, "DelaySeconds": 600, "MessageAttributes": deadline}


@pytest.mark.parametrize("others", ["", "ab"])
def test_an_entry_that_has_become_invalid_is_still_reported_as_stored(server: ShadowQ, others: str) -> None:
    entries = [expiring("soon", 100), *({"Id": one, "MessageBody": one} for one in others)]
    call = Call(server, "SendMessageBatch", Entries=entries)
    first = call.ok()
    server.advance(200)
    assert call.ok(SECOND) == call.ok({}) == first
    assert len(server.messages("q")) == len(entries)


@pytest.mark.parametrize("marks", [FIRST, SECOND, {}])
@pytest.mark.parametrize("later_bytes_max", ["2500", "4000"])
def test_entries_that_have_become_valid_store_nothing_twice(
    server: ShadowQ, marks: dict[str, str], later_bytes_max: str
) -> None:
    call = Call(
        server, "SendMessageBatch", Entries=[{"Id": f"e{n}", "MessageBody": "x" * n} for n in (2000, 1, 3000, 2)]
    )
    Call(server, "SetQueueAttributes", Attributes={"MaximumMessageSize": "1024"}).ok()
    first = call.ok()
    Call(server, "SetQueueAttributes", Attributes={"MaximumMessageSize": later_bytes_max}).ok()
    again = call.ok(marks)
    assert again["Successful"] == first["Successful"]
    assert [one["Id"] for one in again["Failed"]] == ["e2000", "e3000"]
    assert len(server.messages("q")) == 2


def test_a_copy_of_a_first_attempt_that_changed_nothing_removes_no_later_tag(server: ShadowQ) -> None:
    call = Call(server, "UntagQueue", TagKeys=["a"])
    call.ok()
    Call(server, "TagQueue", Tags={"a": "1"}).ok()
    call.ok()
    assert Call(server, "ListQueueTags").ok() == {"Tags": {"a": "1"}}


@pytest.mark.parametrize("shards", ["1", "3"])
def test_a_fifo_send_is_not_stored_again_after_a_purge(server: ShadowQ, shards: str) -> None:
    attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true", "Shards": shards}
    attributes |= {"DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}
    Call(server, "CreateQueue", QueueName="q.fifo", Attributes=attributes).ok()
    entries = [{"Id": one, "MessageBody": one, "MessageGroupId": one} for one in "abcd"]
    call, new = (Call(server, "SendMessageBatch", QueueUrl="q.fifo", Entries=entries) for _ in range(2))
    first = call.ok()
    Call(server, "PurgeQueue", QueueUrl="q.fifo").ok()
    assert [call.ok(marks) for marks in MARKS] == [first] * len(MARKS)
    assert not server.messages("q.fifo")
    stored = new.ok(SECOND)["Successful"]
    assert {one["MessageId"] for one in server.messages("q.fifo")} == {one["MessageId"] for one in stored}
    assert call.ok(SECOND) == first


def test_a_late_purge_spares_a_new_queue(server: ShadowQ) -> None:
    call = Call(server, "PurgeQueue")
    call.ok(SECOND)
    Call(server, "DeleteQueue").ok()
    Call(server, "CreateQueue", QueueName="q").ok()
    Call(server, "SendMessage", MessageBody="x").ok()
    for marks in MARKS:
        call.attempt(marks)
    assert len(server.messages("q")) == 1


def test_a_move_task_starts_once(server: ShadowQ) -> None:
    policy = json.dumps({"deadLetterTargetArn": f"{ARN}q", "maxReceiveCount": 1})
    Call(server, "CreateQueue", QueueName="source", Attributes={"RedrivePolicy": policy}).ok()
    call = Call(server, "StartMessageMoveTask", SourceArn=f"{ARN}q")
    assert call.ok(SECOND) == call.ok(FIRST)


def test_a_stalled_manager_drops_a_change_whose_client_has_left(server: ShadowQ) -> None:
    call = Call(server, "ChangeMessageVisibility", ReceiptHandle=held(server), VisibilityTimeout=0)
    before, stall = state_of(server), threading.Barrier(2)
    server._loop.call_soon_threadsafe(lambda: (stall.wait(), stall.wait()))
    stall.wait()
    call.begin(FIRST).close()
    stall.wait()
    assert state_of(server) == before


@pytest.fixture
def faulty_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shadowq_dev.cluster.MemoryCoordination", FaultyCoordination)
    monkeypatch.setattr("shadowq_dev.storage.MemoryCluster", FaultyEtcd)


@pytest.mark.usefixtures("faulty_etcd")
def test_a_purge_without_etcd_spares_a_new_queue_of_the_same_name(server: ShadowQ) -> None:
    home = server._server.clusters.default
    etcd, call = home._coordination.cluster, Call(server, "PurgeQueue")
    held(server)
    etcd.available = False
    call.ok(SECOND)
    etcd.available = True
    Call(server, "DeleteQueue").ok()
    Call(server, "CreateQueue", QueueName="q").ok()
    Call(server, "SendMessage", MessageBody="x").ok()
    call.ok(FIRST)
    server._run(home.queues.record_purges())
    assert not home.queues._unrecorded_purges, "etcd alone knows it now, as for any other manager"
    call.ok(FIRST)
    assert len(server.messages("q")) == 1


def test_a_bridges_late_delete_does_not_complete_a_task(server: ShadowQ) -> None:
    Call(server, "SetQueueAttributes", Attributes={"StatusRetentionSeconds": "600"}).ok()
    status = "Status." + Call(server, "SendMessage", MessageBody="x").ok()["MessageId"]
    (loan,) = Call(server, "ReceiveMessage", MessageAttributeNames=["shadowq.loan"]).ok()["Messages"]
    server.advance(31)
    assert Call(server, "ReceiveMessage").ok()["Messages"]
    Call(server, "DeleteMessage", ReceiptHandle=loan["ReceiptHandle"]).ok()
    attributes = Call(server, "GetQueueAttributes", AttributeNames=[status]).ok()["Attributes"]
    assert json.loads(attributes[status])["state"] == "moved"


@pytest.mark.parametrize("marks", [LIBCURL, {}])
def test_an_unnumbered_resend_of_a_receive_gets_the_same_message(server: ShadowQ, marks: dict[str, str]) -> None:
    Call(server, "SendMessage", MessageBody="x").ok()
    call = Call(server, "ReceiveMessage", VisibilityTimeout=600)
    assert call.ok(marks)["Messages"] == call.ok(marks)["Messages"]


@pytest.mark.parametrize("seconds", [0, 5])
def test_a_late_unnumbered_receive_keeps_a_changed_timeout(server: ShadowQ, seconds: int) -> None:
    Call(server, "SendMessage", MessageBody="x").ok()
    call = Call(server, "ReceiveMessage", VisibilityTimeout=600)
    for _ in range(3):  # a timeout that a resend has restarted is no change
        (message,) = call.ok({})["Messages"]
        server.advance(1)
    Call(server, "ChangeMessageVisibility", ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=seconds).ok()
    call.attempt({})
    server.advance(10)
    assert Call(server, "ReceiveMessage").ok().get("Messages")


def opposites(server: ShadowQ) -> Iterator[tuple[Call, Call]]:
    """(a call, a later one that it would undo)."""

    def call(action: str, **request: object) -> Call:
        return Call(server, action, **request)

    short = {"ReceiptHandle": held(server), "VisibilityTimeout": 0}
    long = short | {"VisibilityTimeout": 900}
    yield call("ChangeMessageVisibility", **short), call("ChangeMessageVisibility", **long)
    yield call("ChangeMessageVisibilityBatch", Entries=[short | {"Id": "a"}]), call("ChangeMessageVisibility", **long)
    task = {"MessageBody": "x", "MessageAttributes": {"shadowq.name": {"DataType": "String", "StringValue": "t"}}}
    yield call("PurgeQueue"), call("SendMessage", **task)
    yield call("DeleteMessage", ReceiptHandle="cancel:t"), call("SendMessage", **task)
    delayed, prompt = (call("SetQueueAttributes", Attributes={"DelaySeconds": one}) for one in "10")
    yield delayed, prompt
    yield call("TagQueue", Tags={"a": "1"}), call("UntagQueue", TagKeys=["a"])
    yield call("UntagQueue", TagKeys=["a"]), call("TagQueue", Tags={"a": "2"})
    permission = {"Label": "p", "AWSAccountIds": ["1" * 12], "Actions": ["SendMessage"]}
    yield call("AddPermission", **permission), call("RemovePermission", Label="p")
    call("AddPermission", **permission).ok()
    yield call("RemovePermission", Label="p"), call("AddPermission", **permission)
    yield call("DeleteQueue"), call("CreateQueue", QueueName="q")
    yield call("CreateQueue", QueueName="q"), call("DeleteQueue")  # it finds the queue
    yield call("CreateQueue", QueueName="q"), call("DeleteQueue")


@pytest.mark.parametrize("acknowledged", [SECOND, {}, LIBCURL])
def test_a_late_attempt_undoes_nothing(server: ShadowQ, acknowledged: dict[str, str]) -> None:
    for place, (call, later) in enumerate(opposites(server)):
        call.ok(acknowledged)
        later.ok()
        before = state_of(server)
        for marks in MARKS:
            call.attempt(marks)
        assert state_of(server) == before, place
