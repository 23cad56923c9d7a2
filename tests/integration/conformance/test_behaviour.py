"""Operations together, across managers: time, order, deduplication, dead letters, counts.

No test asserts how long something took. Tests wait for a message that must come. A message that must not come yet has a
very long timeout.
"""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from botocore.exceptions import ClientError

from tests.waiting import wait_for_caches

from . import model
from .conftest import Bench, eventually
from .examples import ATTRIBUTES, TRACE

pytestmark = pytest.mark.timeout(300)

DELAYED = "ApproximateNumberOfMessagesDelayed"
IN_FLIGHT = "ApproximateNumberOfMessagesNotVisible"
VISIBLE = "ApproximateNumberOfMessages"


def counts(bench: Bench, url: str) -> tuple[int, int, int]:
    """(visible, in flight, delayed). Both managers must return the same counts."""
    names = [VISIBLE, IN_FLIGHT, DELAYED]
    here = bench.attributes(url, *names)
    there = bench.owner.get_queue_attributes(QueueUrl=url, AttributeNames=names)["Attributes"]
    assert here == there
    visible, in_flight, delayed = (int(here[name]) for name in names)
    return visible, in_flight, delayed


def test_one_message_through_its_life(bench: Bench) -> None:
    """In ShadowQ the counts are exact. In SQS they are approximate."""
    url = bench.queue(VisibilityTimeout=600)
    bench.sent(url, DelaySeconds=900)
    bench.sent(url, "one")
    bench.sent(url, "two")
    assert counts(bench, url) == (2, 0, 1)
    message = bench.received(url)
    assert counts(bench, url) == (1, 1, 1)
    bench.owner.change_message_visibility(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=0)
    assert counts(bench, url) == (2, 0, 1)
    for _ in range(2):
        bench.owner.delete_message(QueueUrl=url, ReceiptHandle=bench.received(url)["ReceiptHandle"])
    assert counts(bench, url) == (0, 0, 1)
    bench.sqs.purge_queue(QueueUrl=url)
    assert counts(bench, url) == (0, 0, 0)


def test_handles_and_protocols_are_interchangeable(by_protocol: dict[str, Bench]) -> None:
    one, other = by_protocol["json"], by_protocol["query"]
    url = one.queue()
    sent = one.sent(url, "é", MessageAttributes=ATTRIBUTES, MessageSystemAttributes=TRACE)
    message = other.received(url, MessageAttributeNames=["All"], MessageSystemAttributeNames=["All"])
    assert (message["MessageId"], message["Body"], message["MessageAttributes"]) == (sent["MessageId"], "é", ATTRIBUTES)
    assert message["MD5OfBody"] == sent["MD5OfMessageBody"]
    assert message["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"]
    assert message["Attributes"]["AWSTraceHeader"] == TRACE["AWSTraceHeader"]["StringValue"]
    one.owner.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    assert counts(one, url) == (0, 0, 0)


def test_a_send_ends_a_long_poll(bench: Bench) -> None:
    url = bench.queue(ReceiveMessageWaitTimeSeconds=20)
    timer = threading.Timer(0.5, lambda: bench.owner.send_message(QueueUrl=url, MessageBody="x"))
    timer.start()
    try:
        assert bench.received(url)["Body"] == "x"
    finally:
        timer.join()
    assert "Messages" not in bench.sqs.receive_message(QueueUrl=url, WaitTimeSeconds=1)


def test_a_delayed_message_becomes_visible(bench: Bench) -> None:
    url = bench.queue(DelaySeconds=900)
    bench.sent(url, "the queue's delay")
    bench.sent(url, "its own", DelaySeconds=1)
    assert bench.received(url)["Body"] == "its own"
    assert counts(bench, url) == (0, 1, 1)


def test_a_message_comes_again_after_its_visibility_timeout(bench: Bench) -> None:
    url = bench.queue(VisibilityTimeout=1)
    bench.sent(url)
    first = bench.received(url)
    again = bench.received(url, VisibilityTimeout=600, MessageSystemAttributeNames=["ApproximateReceiveCount"])
    assert again["MessageId"] == first["MessageId"]
    assert again["ReceiptHandle"] != first["ReceiptHandle"]
    assert again["Attributes"] == {"ApproximateReceiveCount": "2"}
    bench.sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=0)
    assert "Messages" not in bench.sqs.receive_message(QueueUrl=url), "the second consumer has it"
    bench.sqs.delete_message(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"])
    with pytest.raises(ClientError, match=r"InvalidParameterValue.*does not exist"):
        bench.sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=60)


def test_fifo_order_within_groups(bench: Bench) -> None:
    """https://docs.aws.amazon.com/AWSSimpleQueueService/latest/SQSDeveloperGuide/FIFO-queues-understanding-logic.html"""
    url = bench.queue(fifo=True, VisibilityTimeout=600)
    numbers = [bench.sent(url, body, MessageGroupId=body[0])["SequenceNumber"] for body in ("a1", "b1", "a2", "b2")]
    assert numbers == sorted(numbers)
    first = bench.received(url)
    assert first["Body"] == "a1"
    assert bench.received(url)["Body"] == "b1"  # a2 must wait for a1
    assert "Messages" not in bench.sqs.receive_message(QueueUrl=url)
    bench.sqs.delete_message(QueueUrl=url, ReceiptHandle=first["ReceiptHandle"])
    assert bench.received(url)["Body"] == "a2"


def test_fifo_duplicates(bench: Bench) -> None:
    """A duplicate is recognised within five minutes, at every manager, even after the first message was deleted."""
    url = bench.queue(fifo=True, ContentBasedDeduplication="true")
    first = bench.sqs.send_message(QueueUrl=url, MessageBody="x", MessageGroupId="g")
    again = bench.owner.send_message(QueueUrl=url, MessageBody="x", MessageGroupId="h")
    assert [again[name] for name in ("MessageId", "SequenceNumber")] == [
        first[name] for name in ("MessageId", "SequenceNumber")
    ]
    bench.sqs.delete_message(QueueUrl=url, ReceiptHandle=bench.received(url)["ReceiptHandle"])
    bench.sqs.send_message(QueueUrl=url, MessageBody="x", MessageGroupId="g")
    assert counts(bench, url) == (0, 0, 0)
    bench.sqs.send_message(QueueUrl=url, MessageBody="x", MessageGroupId="g", MessageDeduplicationId="other")
    assert counts(bench, url) == (1, 0, 0)


def test_fifo_duplicates_by_group(bench: Bench) -> None:
    url = bench.queue(fifo=True, DeduplicationScope="messageGroup")
    for group in ("g", "h", "g"):
        bench.sent(url, MessageGroupId=group, MessageDeduplicationId="d")
    assert counts(bench, url) == (2, 0, 0)


def test_fifo_receive_attempts(bench: Bench) -> None:
    """A repeated attempt gets the same messages, also at another manager."""
    url = bench.queue(fifo=True, VisibilityTimeout=600)
    bench.sent(url)
    first = bench.received(url, ReceiveRequestAttemptId="attempt")
    again = bench.owner.receive_message(QueueUrl=url, ReceiveRequestAttemptId="attempt")["Messages"]
    assert [message["MessageId"] for message in again] == [first["MessageId"]]
    assert "Messages" not in bench.sqs.receive_message(QueueUrl=url, ReceiveRequestAttemptId="other")


@pytest.mark.parametrize("fifo", [False, True])
def test_dead_letters(bench: Bench, fifo: bool) -> None:
    """A dead letter arrives in another shard once. It keeps its id and has every system attribute of the model."""
    dead = bench.queue(fifo=fifo)
    policy = json.dumps({"deadLetterTargetArn": bench.arn(dead), "maxReceiveCount": 2})
    url = bench.queue(fifo=fifo, RedrivePolicy=policy)
    sent = bench.sent(url, "poison", MessageAttributes=ATTRIBUTES, MessageSystemAttributes=TRACE)
    for _ in range(2):
        bench.received(url, VisibilityTimeout=0)
    assert "Messages" not in bench.sqs.receive_message(QueueUrl=url)
    message = bench.received(dead, MessageSystemAttributeNames=["All"], MessageAttributeNames=["All"])
    assert (message["MessageId"], message["Body"]) == (sent["MessageId"], "poison")
    assert message["MessageAttributes"] == ATTRIBUTES
    held = message["Attributes"]
    expected = set(model.enumeration("MessageSystemAttributeName")) - {"All"}
    if not fifo:
        expected -= {"MessageDeduplicationId", "MessageGroupId", "SequenceNumber"}
    assert held.keys() == expected
    assert held["DeadLetterQueueSourceArn"] == bench.arn(url)
    assert counts(bench, dead) == (0, 1, 0)
    assert counts(bench, url) == (0, 0, 0)


def test_a_short_poll_looks_behind_dead_letters(bench: Bench) -> None:
    policy = json.dumps({"deadLetterTargetArn": bench.arn(bench.queue(fifo=True)), "maxReceiveCount": 1})
    url = bench.queue(fifo=True, RedrivePolicy=policy)
    bench.sent(url, "poison", MessageGroupId="g")
    bench.sent(url, "next", MessageGroupId="g")
    assert bench.received(url, VisibilityTimeout=0)["Body"] == "poison"
    (message,) = bench.sqs.receive_message(QueueUrl=url)["Messages"]
    assert message["Body"] == "next"


def test_each_system_attribute_alone(bench: Bench) -> None:
    url = bench.queue(fifo=True)
    bench.sent(url, MessageSystemAttributes=TRACE)
    for name in model.enumeration("MessageSystemAttributeName"):
        if name not in ("All", "DeadLetterQueueSourceArn"):
            message = bench.received(url, VisibilityTimeout=0, MessageSystemAttributeNames=[name])
            assert message["Attributes"].keys() == {name}


def test_a_deleted_queue_is_gone_everywhere(bench: Bench) -> None:
    url = bench.queue()
    handle = bench.handle(url)
    name = url.rpartition("/")[2]
    bench.sqs.delete_queue(QueueUrl=url)
    calls: list[tuple[Any, dict[str, Any]]] = [
        (bench.sqs.send_message, {"QueueUrl": url, "MessageBody": "x"}),
        (bench.owner.receive_message, {"QueueUrl": url}),
        (bench.sqs.get_queue_url, {"QueueName": name}),
        (bench.sqs.delete_queue, {"QueueUrl": url}),
    ]
    for call, parameters in calls:
        with pytest.raises(ClientError, match="NonExistentQueue"):
            call(**parameters)
    wait_for_caches(bench.cluster)
    assert "QueueUrls" not in bench.owner.list_queues(QueueNamePrefix=name)
    bench.owner.create_queue(QueueName=name)
    bench.sqs.send_message(QueueUrl=url, MessageBody="in the new queue")
    with pytest.raises(ClientError, match="ReceiptHandleIsInvalid"):
        bench.sqs.delete_message(QueueUrl=url, ReceiptHandle=handle)
    assert bench.received(url)["Body"] == "in the new queue"


def test_changed_attributes_apply_to_messages_at_once(bench: Bench) -> None:
    """In SQS this takes up to 60 seconds. In ShadowQ they apply when SetQueueAttributes returns."""
    url = bench.queue(VisibilityTimeout=600)
    bench.sqs.set_queue_attributes(QueueUrl=url, Attributes={"VisibilityTimeout": "0", "DelaySeconds": "0"})
    bench.sent(url)
    assert bench.received(url)["MessageId"] == bench.received(url)["MessageId"]


def test_other_managers_see_tags_and_permissions(bench: Bench) -> None:
    url = bench.queue(tags={"a": "1", "b": "2"})
    bench.sqs.tag_queue(QueueUrl=url, Tags={"b": "3", "c": ""})
    bench.sqs.untag_queue(QueueUrl=url, TagKeys=["a", "none"])
    assert bench.sqs.list_queue_tags(QueueUrl=url)["Tags"] == {"b": "3", "c": ""}
    wait_for_caches(bench.cluster)
    assert bench.owner.list_queue_tags(QueueUrl=url)["Tags"] == {"b": "3", "c": ""}
    bench.sqs.add_permission(QueueUrl=url, Label="l", AWSAccountIds=["123456789012"], Actions=["SendMessage"])
    (statement,) = json.loads(bench.attributes(url, "Policy")["Policy"])["Statement"]
    assert statement == {
        "Sid": "l",
        "Effect": "Allow",
        "Principal": {"AWS": "arn:aws:iam::123456789012:root"},
        "Action": "SQS:SendMessage",
        "Resource": bench.arn(url),
    }
    bench.sqs.remove_permission(QueueUrl=url, Label="l")
    assert bench.attributes(url, "Policy") == {}


def test_dead_letters_go_back(bench: Bench) -> None:
    """Without a destination, each message goes back to its source queue. The manager that is called owns no queue."""
    dead = bench.queue()
    policy = json.dumps({"deadLetterTargetArn": bench.arn(dead), "maxReceiveCount": 1})
    urls = [bench.queue(RedrivePolicy=policy) for _ in range(2)]
    for url in urls:
        bench.sent(url, url)
        bench.received(url, VisibilityTimeout=0)
        assert "Messages" not in bench.sqs.receive_message(QueueUrl=url)
    eventually(lambda: bench.attributes(dead, VISIBLE)[VISIBLE] == "2")
    assert counts(bench, dead) == (2, 0, 0), "both managers agree after the last message has arrived"
    arn = bench.arn(dead)
    bench.sqs.start_message_move_task(SourceArn=arn)
    assert [bench.received(url)["Body"] for url in urls] == urls
    eventually(lambda: bench.owner.list_message_move_tasks(SourceArn=arn)["Results"][0]["Status"] == "COMPLETED")
    (task,) = bench.sqs.list_message_move_tasks(SourceArn=arn)["Results"]
    assert (task["SourceArn"], task["ApproximateNumberOfMessagesMoved"]) == (arn, 2)
    assert counts(bench, dead) == (0, 0, 0)


def test_permissions_added_at_the_same_time_stay(bench: Bench) -> None:
    """A manager reads the whole policy, changes it and writes it back. No concurrent change may be lost."""
    url = bench.queue()

    def add(number: int) -> None:
        at = bench.sqs if number % 2 else bench.owner
        at.add_permission(QueueUrl=url, Label=f"l{number}", AWSAccountIds=["123456789012"], Actions=["SendMessage"])

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(8)))

    def found() -> set[str]:
        policy = json.loads(bench.attributes(url, "Policy").get("Policy", '{"Statement": []}'))
        return {statement["Sid"] for statement in policy["Statement"]}

    eventually(lambda: found() == {f"l{number}" for number in range(8)})


def test_a_long_poll_ends_when_its_queue_is_deleted(bench: Bench) -> None:
    url = bench.queue()
    timer = threading.Timer(0.5, lambda: bench.owner.delete_queue(QueueUrl=url))
    timer.start()
    try:
        with pytest.raises(ClientError, match="NonExistentQueue"):
            bench.sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)
    finally:
        timer.join()


def test_created_at_both_managers_at_once(bench: Bench) -> None:
    """Concurrent calls of CreateQueue create one queue."""
    name = f"{bench.queue().rpartition('/')[2]}-raced"
    with ThreadPoolExecutor(4) as pool:
        clients = [bench.sqs, bench.owner] * 2
        futures = [pool.submit(client.create_queue, QueueName=name) for client in clients]
        assert {future.result()["QueueUrl"].rpartition("/")[2] for future in futures} == {name}
    url = bench.sqs.get_queue_url(QueueName=name)["QueueUrl"]
    sent = bench.owner.send_message(QueueUrl=url, MessageBody="x")
    assert bench.received(url)["MessageId"] == sent["MessageId"]


@pytest.mark.parametrize("fifo", [False, True])
def test_dead_letters_whose_queue_was_deleted(bench: Bench, fifo: bool) -> None:
    """Dead letters are not lost when their queue is deleted.

    They return to a standard queue. Those of a FIFO queue are in no count, and wait for a new queue of that name.
    """
    dead = bench.queue(fifo=fifo)
    policy = json.dumps({"deadLetterTargetArn": bench.arn(dead), "maxReceiveCount": 1})
    url = bench.queue(fifo=fifo, RedrivePolicy=policy)
    bench.sqs.delete_queue(QueueUrl=dead)
    sent = bench.sent(url)
    bench.received(url, VisibilityTimeout=0)
    assert "Messages" not in bench.sqs.receive_message(QueueUrl=url)
    if not fifo:
        assert bench.received(url)["MessageId"] == sent["MessageId"]
        return
    assert counts(bench, url) == (0, 0, 0)
    bench.owner.create_queue(QueueName=dead.rpartition("/")[2], Attributes={"FifoQueue": "true"})
    assert bench.received(dead)["MessageId"] == sent["MessageId"]
