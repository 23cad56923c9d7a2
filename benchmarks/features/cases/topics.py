"""Topics with many subscriptions, and many topics."""

from __future__ import annotations

import json
from typing import Any

from benchmarks.features.case import case
from benchmarks.features.cases.messages import in_threads
from benchmarks.features.queues import ARN, body, wait_until
from benchmarks.features.stage import Stage

PUBLISHES = 100
BROADCASTS = 5


def subscribe_all(sns: Any, topic: str, queues: list[str]) -> None:
    """Each queue gets the events for itself, and those for all."""

    def subscribe(queue: str) -> None:
        attributes = {"FilterPolicy": json.dumps({"for": [queue, "all"]})}
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=ARN + queue, Attributes=attributes)

    in_threads(subscribe, queues)


def subscriptions_of(sns: Any, topic: str) -> int:
    pages = sns.get_paginator("list_subscriptions_by_topic").paginate(TopicArn=topic)
    return sum(len(page["Subscriptions"]) for page in pages)


def event_bus(stage: Stage, size: int) -> tuple[Any, str, list[str]]:
    """Return an SNS client, the topic that the cases share, and its subscribers."""
    sns, queues = stage.sdk("sns"), stage.queues.idle(size)
    topic = sns.create_topic(Name="bus.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
    if subscriptions_of(sns, topic) < size:
        subscribe_all(sns, topic, queues)
    return sns, topic, queues


def publish(sns: Any, topic: str, count: int, addressee: str) -> None:
    attributes = {"for": {"DataType": "String", "StringValue": addressee}}

    def one(number: int) -> None:
        ids = {"MessageGroupId": f"kunde-{number % 37}", "MessageDeduplicationId": f"{addressee}-{number}"}
        sns.publish(TopicArn=topic, Message=body(number), MessageAttributes=attributes, **ids)

    in_threads(one, range(count))


def many_topics(stage: Stage, size: int) -> Any:
    """Make sure that so many topics exist, and return an SNS client."""
    sns = stage.sdk("sns")
    if not stage.console.get("queues", topics=1, search="events-")["matches"]:
        in_threads(lambda number: sns.create_topic(Name=f"events-{number}"), range(size))
    return sns


@case(100, "subscriptions", cluster="topics")
def subscribe_sdk(stage: Stage, size: int) -> None:
    sns, queues = stage.sdk("sns"), stage.queues.idle(size)
    topic = sns.create_topic(Name="bus.fifo", Attributes={"FifoTopic": "true"})["TopicArn"]
    with stage.timed():
        subscribe_all(sns, topic, queues)
    assert subscriptions_of(sns, topic) == size


@case(100, "subscriptions", cluster="topics")
def publish_to_one_subscriber_sdk(stage: Stage, size: int) -> None:
    sns, topic, queues = event_bus(stage, size)
    before = stage.queues.count(queues[-1])
    with stage.timed():
        publish(sns, topic, PUBLISHES, queues[-1])
        stage.queues.wait_for(queues[-1], before + PUBLISHES)


@case(100, "subscriptions", cluster="topics")
def publish_to_all_subscribers_sdk(stage: Stage, size: int) -> None:
    sns, topic, queues = event_bus(stage, size)
    before = {queue: stage.queues.count(queue) for queue in (queues[0], queues[size // 2], queues[-1])}
    with stage.timed():
        publish(sns, topic, BROADCASTS, "all")
        wait_until(lambda: stage.console.get("queues", queues="topic:bus.fifo")["queues"][0]["depth"] == 0)
    for queue, count in before.items():
        stage.queues.expect(queue, count + BROADCASTS)


@case(100, "subscriptions", cluster="topics")
def list_subscriptions_sdk(stage: Stage, size: int) -> None:
    sns, topic, _ = event_bus(stage, size)
    with stage.timed():
        assert subscriptions_of(sns, topic) == size


@case(100, "subscriptions", cluster="topics")
def show_topic_cli(stage: Stage, size: int) -> None:
    _, _, queues = event_bus(stage, size)
    with stage.timed():
        output = stage.cli("topics", "show", "bus.fifo")
    assert all(queue in output for queue in queues)


@case(100, "subscriptions", cluster="topics")
def show_topic_console(stage: Stage, size: int) -> None:
    console, (_, _, queues) = stage.console, event_bus(stage, size)
    with stage.timed():
        console.get("queues", queues="topic:bus.fifo")
        settings = console.get("queue-settings", queue="topic:bus.fifo")
        console.get("status", queue="topic:bus.fifo", consumption=1)
    assert queues[-1] in str(settings)


@case(100, "topics", cluster="topics")
def list_topics_sdk(stage: Stage, size: int) -> None:
    sns = many_topics(stage, size)
    with stage.timed():
        listed = [topic for page in sns.get_paginator("list_topics").paginate() for topic in page["Topics"]]
    assert sum("events-" in topic["TopicArn"] for topic in listed) == size


@case(100, "topics", cluster="topics")
def list_topics_cli(stage: Stage, size: int) -> None:
    many_topics(stage, size)
    with stage.timed():
        output = stage.cli("topics", "list")
    assert output.count("events-") == size
