"""ShadowQ's message attributes count in any letter case."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError

from distribution_manager.core.queue_config.schedule_attributes import decode_schedule
from shadowq_dev.testing import ShadowQ


@pytest.fixture
def sqs(shadowq: ShadowQ) -> Iterator[Any]:
    with closing(boto3.client("sqs")) as client:
        client.create_queue(QueueName="jobs")
        yield client


def send(sqs: Any, attributes: dict[str, str]) -> None:
    typed = {name: {"DataType": "String", "StringValue": text} for name, text in attributes.items()}
    sqs.send_message(QueueUrl="jobs", MessageBody="x", MessageAttributes=typed)


def test_a_delay_is_obeyed_and_keeps_its_name(shadowq: ShadowQ, sqs: Any) -> None:
    names = {"ShadowQ.delay-seconds", "shadowq.Delay-Seconds", "SHADOWQ.DELAY-SECONDS"}
    for name in names:
        send(sqs, {name: "3600"})
    assert "Messages" not in sqs.receive_message(QueueUrl="jobs")
    shadowq.advance(3600)
    got = sqs.receive_message(QueueUrl="jobs", MaxNumberOfMessages=10, MessageAttributeNames=["All"])["Messages"]
    assert {name for message in got for name in message["MessageAttributes"]} == names


def test_mistakes_are_refused(sqs: Any) -> None:
    for attributes, what in (
        ({"shadowq.Delay": "1"}, "no such attribute"),
        ({"ShadowQ.priority": "1", "shadowq.priority": "2"}, "given twice"),
        ({"ShadowQ.reply-to": "nowhere"}, "a queue that exists"),
    ):
        with pytest.raises(ClientError, match=what):
            send(sqs, attributes)


def test_a_new_schedule_obeys_it_and_a_stored_one_keeps_its_meaning(sqs: Any) -> None:
    text = json.dumps({"cron": "0 9 * * *", "body": "x", "attributes": {"ShadowQ.Delay-Seconds": "5", "Own": "1"}})
    sqs.set_queue_attributes(QueueUrl="jobs", Attributes={"Schedule.daily": text})
    stored = sqs.get_queue_attributes(QueueUrl="jobs", AttributeNames=["All"])["Attributes"]["Schedule.daily"]
    assert json.loads(stored)["attributes"] == {"shadowq.delay-seconds": "5", "Own": "1"}
    assert decode_schedule(text.replace("Delay-Seconds", "unknown")).message("daily", 0, fifo=False).task is None


def test_other_names_with_another_spelling_of_the_prefix_stay_the_sender_s(sqs: Any) -> None:
    url = sqs.create_queue(QueueName="own")["QueueUrl"]
    attributes = {"ShadowQ.Origin": {"DataType": "String", "StringValue": "mine"}}
    sqs.send_message(QueueUrl=url, MessageBody="x", MessageAttributes=attributes)
    (message,) = sqs.receive_message(QueueUrl=url, MessageAttributeNames=["All"])["Messages"]
    assert message["MessageAttributes"] == attributes
