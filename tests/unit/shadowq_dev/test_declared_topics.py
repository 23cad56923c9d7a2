"""Topics and subscriptions that exist from the start. The file is the one of docs/dev.md."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import boto3
import pytest

from shadowq.protocol.errors import ConfigError
from shadowq_dev.queue_file import read_queue_file
from shadowq_dev.settings import ANY_PORT, Settings
from shadowq_dev.testing import ShadowQ
from tests.waiting import wait_for

FILE = "".join(re.findall(r"^```toml\n(.*?)^```", (Path(__file__).parents[3] / "docs/dev.md").read_text(), re.S | re.M))
EVENTS, PAYMENTS = (f"arn:aws:sns:us-east-1:000000000000:{name}" for name in ("events", "payments.fifo"))
QUEUES = "arn:aws:sqs:us-east-1:000000000000:"
FILTER = ', FilterPolicy = { kind = ["order"] }'


@contextmanager
def started(folder: Path, text: str, region: str = "us-east-1", **settings: Any) -> Iterator[tuple[ShadowQ, Any]]:
    (file := folder / "queues.toml").write_text(text)
    key = {"aws_access_key_id": "anyone", "aws_secret_access_key": "anything", "region_name": region}
    with (
        ShadowQ(Settings(listen=ANY_PORT, queues=read_queue_file(file), **settings)) as shadowq,
        closing(boto3.client("sns", endpoint_url=shadowq.url, **key)) as sns,
    ):
        yield shadowq, sns


def publish(sns: Any, *kinds: str) -> None:
    for kind in kinds:
        attributes = {"kind": {"DataType": "String", "StringValue": kind}}
        sns.publish(TopicArn=EVENTS, Message=kind, MessageAttributes=attributes)


def records(shadowq: ShadowQ) -> dict[str, Any]:
    directory = shadowq._server.clusters.default.manager.directory
    return {name: directory.queue(name) for name in directory.names}


def bodies(shadowq: ShadowQ, queue: str, count: int = 1) -> list[str]:
    wait_for(lambda: len(shadowq.messages(queue)) >= count, 60, "the topic's copies")
    return [message["Body"] for message in shadowq.messages(queue)]


def test_they_deliver_also_after_a_reset(tmp_path: Path) -> None:
    with started(tmp_path, FILE.replace("DisplayName", 'tags = { team = "ü & <b>" }\nDisplayName')) as (shadowq, sns):
        for _ in range(2):
            assert sns.get_topic_attributes(TopicArn=EVENTS)["Attributes"]["DisplayName"] == "Shop events"
            assert sns.list_tags_for_resource(ResourceArn=EVENTS)["Tags"] == [{"Key": "team", "Value": "ü & <b>"}]
            publish(sns, "refund", "order")
            sns.publish(TopicArn=PAYMENTS, Message="paid", MessageGroupId="ann")
            assert bodies(shadowq, "orders") == ["order"]
            assert [json.loads(body)["Message"] for body in bodies(shadowq, "invoices.fifo")] == ["paid"]
            shadowq.reset()


def test_a_restart_changes_only_what_the_file_has_changed_and_a_wrong_file_nothing(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with started(tmp_path, FILE, data=data) as (shadowq, sns):
        first = records(shadowq)
        publish(sns, "order")
    wrong = FILE.replace('["order"]', '"order"').replace("Shop events", "Other")
    with pytest.raises(ConfigError, match="FilterPolicy"), started(tmp_path, wrong, data=data):
        pass
    with started(tmp_path, FILE, data=data) as (shadowq, sns):
        assert records(shadowq) == first
    with started(tmp_path, FILE.replace(FILTER, ""), data=data) as (shadowq, sns):
        assert [name for name, record in records(shadowq).items() if record != first[name]] == ["topic:events"]
        publish(sns, "refund")
        assert bodies(shadowq, "orders", 2) == ["order", "refund"]


def test_a_restart_changes_and_removes_a_queues_attribute(tmp_path: Path) -> None:
    for value in ("audit", "log", ""):
        policy = value and json.dumps({"deadLetterTargetArn": f"{QUEUES}{value}", "maxReceiveCount": 3})
        with started(tmp_path, f"[audit]\n[log]\n[a]\nRedrivePolicy = '{policy}'", data=tmp_path / "data") as (one, _):
            assert json.loads(records(one)["a"].attributes.get("RedrivePolicy", "0")) == json.loads(policy or "0")


def test_an_arn_places_a_topic(tmp_path: Path) -> None:
    topic, queue = (f"arn:aws:{service}:eu-west-1:000000000000:a" for service in ("sns", "sqs"))
    text = f'["{queue}"]\n["{topic}"]\nsubscriptions.a = {{}}'
    with started(tmp_path, text, "eu-west-1", separate_regions=True) as (_, sns):
        assert [(one["TopicArn"], one["Endpoint"]) for one in sns.list_subscriptions()["Subscriptions"]] == [
            (topic, queue)
        ]


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("[events]\nsubscriptions.a = {}", 'events is a queue: a topic is written ["topic:NAME"]'),
        ('["topic:my events"]', "'my events' is not a topic name"),
        ('["topic:t".fifo]', '[topic:t.fifo] needs quotes: ["topic:t.fifo"]'),
        ('["topic:t"]\nFifoTopic = true', "topic:t: Invalid parameter: Topic Name"),
        ('["topic:t"]\nDelaySeconds = 1', "topic:t: DelaySeconds: Invalid parameter: AttributeName"),
        ('["topic:t"]\nsubscriptions = ["a"]', "topic:t: write a line such as subscriptions.orders = {}"),
        ('["topic:t"]\nsubscriptions.b = {}', "topic:t: subscriptions.b: no such queue is declared"),
        ('["topic:t"]\nsubscriptions.a.fifo = {}', "topic:t: subscriptions.a.fifo needs quotes"),
        ('["topic:t"]\nsubscriptions."a.fifo" = {}', "FIFO SQS Queues can not be subscribed to standard SNS topics"),
        ('["topic:t"]\nsubscriptions.a.Filterpolicy = {}', "did you mean FilterPolicy"),
        ('["topic:t"]\nsubscriptions.a.RawMessageDelivery = 1', "Must be true or false"),
        ('["topic:t"]\nsubscriptions.a.FilterPolicy.n = [{ numeric = ["~", 1] }]', "subscriptions.a: Invalid param"),
        ("[b]\nDelaySeconds = -1", "b: Invalid value for the parameter DelaySeconds"),
    ],
)
def test_a_mistake_is_named_with_its_file(tmp_path: Path, text: str, what: str) -> None:
    message = f"^queues: {re.escape(str(tmp_path / 'queues.toml'))}: .*{re.escape(what)}"
    with pytest.raises(ConfigError, match=message), started(tmp_path, f'[a]\n["a.fifo"]\n{text}'):
        pass
