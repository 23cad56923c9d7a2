"""SNS's ArchivePolicy and ReplayPolicy by boto3, against a cluster and ``shadowq dev``."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from tests.histories import moment
from tests.integration.conformance.conftest import eventually, refusal

ARCHIVE = '{"MessageRetentionPeriod":"7"}'
RAW = {"RawMessageDelivery": "true"}


def policy(start, end=None):
    return json.dumps({"PointType": "Timestamp", "StartingPoint": start} | ({"EndingPoint": end} if end else {}))


def publish(topics, arn, body, kind="paid"):
    order = {"MessageGroupId": "g", "MessageDeduplicationId": body} if arn.endswith(".fifo") else {}
    attributes = {"kind": {"DataType": "String", "StringValue": kind}}
    return topics.sns.publish(TopicArn=arn, Message=body, MessageAttributes=attributes, **order)["MessageId"]


def status(topics, subscription):
    return topics.sns.get_subscription_attributes(SubscriptionArn=subscription)["Attributes"].get("ReplayStatus")


def set_policy(topics, subscription, text):
    change = {"SubscriptionArn": subscription, "AttributeName": "ReplayPolicy", "AttributeValue": text}
    topics.sns.set_subscription_attributes(**change)


def is_empty(topics, url):
    return "Messages" not in topics.bench.sqs.receive_message(QueueUrl=url)


def test_a_new_subscriber_gets_earlier_events_with_its_filter_and_envelope(topics):
    arn, url = topics.topic(ArchivePolicy=ARCHIVE), topics.bench.queue()
    publish(topics, arn, "too early")
    start, identity = moment(), publish(topics, arn, "wanted")
    publish(topics, arn, "unwanted", "placed")
    made = topics.subscribe(arn, url, FilterPolicy='{"kind":["paid"]}', ReplayPolicy=policy(start))
    eventually(lambda: status(topics, made) == "Completed")
    publish(topics, arn, "live")
    replayed, live = map(json.loads, topics.bodies(url, 2))
    assert (replayed["Message"], replayed["MessageId"], replayed["TopicArn"]) == ("wanted", identity, arn)
    assert (replayed["Replayed"], live["Message"], "Replayed" in live) == ("true", "live", False)
    assert start < replayed["Timestamp"] < live["Timestamp"]
    assert is_empty(topics, url)


@pytest.mark.parametrize("fifo", [False, True])
def test_a_replay_meets_live_publishes_without_a_gap_or_an_overlap(topics, fifo):
    arn, url = topics.topic(fifo=fifo, ArchivePolicy=ARCHIVE), topics.bench.queue(fifo=fifo)
    start, sent, ended = moment(), [], threading.Event()

    def keep_publishing():
        for body in map(str, count()):
            publish(topics, arn, body)
            sent.append(body)
            if ended.wait(0.01):
                return

    with ThreadPoolExecutor() as pool:
        publishing = pool.submit(keep_publishing)
        try:
            eventually(lambda: len(sent) > 10)
            made = topics.subscribe(arn, url, ReplayPolicy=policy(start), **RAW)
            eventually(lambda: status(topics, made) == "Completed")
        finally:
            ended.set()
    publishing.result()
    found = topics.bodies(url, len(sent))
    assert (found if fifo else sorted(found, key=int)) == sent
    assert is_empty(topics, url)


@pytest.mark.parametrize("fifo", [False, True])
def test_stopping_a_replay_at_once_drops_no_later_publish(topics, fifo):
    arn, url = topics.topic(fifo=fifo, ArchivePolicy=ARCHIVE), topics.bench.queue(fifo=fifo)
    made = topics.subscribe(arn, url, ReplayPolicy=policy(moment()), **RAW)
    assert status(topics, made) != "Pending"
    publish(topics, arn, "meanwhile")
    set_policy(topics, made, "{}")
    assert topics.bodies(url, 1) == ["meanwhile"]


def test_a_replay_with_an_end_pauses_the_subscription_until_its_next_policy(topics):
    arn, url = topics.topic(ArchivePolicy=ARCHIVE), topics.bench.queue()
    start = moment()
    publish(topics, arn, "first")
    end = moment()
    publish(topics, arn, "second")
    made = topics.subscribe(arn, url, ReplayPolicy=policy(start, end), **RAW)
    eventually(lambda: status(topics, made) == "Completed")
    publish(topics, arn, "third")
    assert topics.bodies(url, 1) == ["first"]
    assert is_empty(topics, url)
    set_policy(topics, made, policy(end))
    assert topics.bodies(url, 2) == ["second", "third"]


def test_only_what_an_archive_covers_can_be_replayed(topics):
    arn, url = topics.topic(), topics.bench.queue()
    made, start = topics.subscribe(arn, url, **RAW), moment()
    publish(topics, arn, "before the archive")
    assert topics.bodies(url, 1) == ["before the archive"]
    assert "no ArchivePolicy" in refusal(set_policy, topics, made, policy(start))[2]
    moment()
    topics.sns.set_topic_attributes(TopicArn=arn, AttributeName="ArchivePolicy", AttributeValue=ARCHIVE)
    shown = topics.attributes(arn)
    assert (shown["ArchivePolicy"], shown["BeginningArchiveTime"] > start) == (ARCHIVE, True)
    assert shown["BeginningArchiveTime"] in refusal(set_policy, topics, made, policy("2020-01-01T00:00:00Z"))[2]
    set_policy(topics, made, policy(start))
    eventually(lambda: status(topics, made) == "Completed")
    assert is_empty(topics, url)
    for wrong in '{"PointType":"Timestamp"}', policy("yesterday"), policy("2999-01-01T00:00:00Z"), "[]":
        assert refusal(set_policy, topics, made, wrong)[:2] == (400, "InvalidParameter")


def test_a_topic_with_an_archive_cannot_be_deleted(topics):
    arn = topics.topic(ArchivePolicy=ARCHIVE)
    assert refusal(topics.sns.delete_topic, TopicArn=arn)[:2] == (400, "InvalidState")
    topics.sns.set_topic_attributes(TopicArn=arn, AttributeName="ArchivePolicy", AttributeValue="{}")
    assert "BeginningArchiveTime" not in topics.attributes(arn)
    topics.sns.delete_topic(TopicArn=arn)


def test_a_live_subscription_misses_nothing_if_its_replay_is_stopped(topics):
    arn, url = topics.topic(ArchivePolicy=ARCHIVE), topics.bench.queue()
    made = topics.subscribe(arn, url, **RAW)
    set_policy(topics, made, policy(moment()))
    publish(topics, arn, "meanwhile")
    set_policy(topics, made, "{}")
    assert topics.bodies(url, 1) == ["meanwhile"]
    assert is_empty(topics, url)
