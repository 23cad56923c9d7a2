"""A queue or topic that is restored under another name, without some of its targets, has attributes that fit."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from distribution_manager.access.policy import AccessRequest, Decision, read_policy
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.queue_attributes import redrive_policy
from distribution_manager.core.queue_config.schedule_attributes import running_schedules
from distribution_manager.core.queue_config.shard_layout import conflict
from distribution_manager.core.queue_config.topic_attributes import Subscription, subscriptions_of
from distribution_manager.service.task_attribute_validation import check_combination
from shadowq_tools.backup.new_records import renamed
from tests.simulation.cluster.virtual_cluster import World

POLICY = json.dumps({"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:dead", "maxReceiveCount": 3})


@pytest.mark.parametrize(
    ("attributes", "policy"),
    [
        ({}, None),
        ({"OnFull": "dead-letter", "MaxMessagesPerShard": "10"}, None),
        ({"OnDeadline": "dead-letter"}, ("old", 3)),
        ({"OnFailedDependency": "dead-letter"}, ("old", 3)),
        ({"CopyTo": "other", "KeepOriginals": "false"}, None),
    ],
)
def test_it_keeps_its_failed_tasks_and_can_be_changed(attributes: dict[str, str], policy: object) -> None:
    queue = renamed(replace(World().queue, attributes=attributes | {"RedrivePolicy": POLICY}), {"q": "old"})
    check_combination(queue.name, queue.attributes, 0)
    assert conflict(queue) == ""
    assert redrive_policy(queue.attributes.get("RedrivePolicy", "")) == policy


@pytest.mark.parametrize(("name", "running"), [("q", ["a"]), ("old", [])])
def test_only_a_queue_under_its_own_name_runs_its_schedules(name: str, running: list[str]) -> None:
    schedule = json.dumps({"cron": "@daily", "body": "x"})
    attributes = {"Schedule.a": schedule, "Schedule.b": schedule, "PausedSchedules": "b"}
    queue = renamed(replace(World().queue, attributes=attributes), {"q": name})
    check_combination(queue.name, queue.attributes, 0)
    assert [one for one, _ in running_schedules(queue.attributes).values()] == running


def subscription(queue: str, fallback: str = "") -> Subscription:
    policy = fallback and json.dumps({"deadLetterTargetArn": f"arn:aws:sqs:r:1:{fallback}"})
    return Subscription("id", queue, f"arn:aws:sqs:r:1:{queue}", True, '{"a":["a"]}', "", policy, fallback)


def test_a_topic_keeps_only_subscriptions_and_fallbacks_within_the_restore() -> None:
    """The new name of the first queue is the former name of the second."""
    former = [subscription("a", "a2"), subscription("a2", "outside"), subscription("outside", "a")]
    attributes = {name: text for one in former for name, text in one.as_attribute().items()}
    names = {"topic:t": "topic:t2", "a": "a2", "a2": "a22"}
    topic = renamed(replace(World().queue, name="topic:t", attributes=attributes), names)
    assert (topic.name, len(topic.attributes)) == ("topic:t2", 2)
    assert subscriptions_of(topic.attributes) == [subscription("a2", "a22"), subscription("a22")]


@pytest.mark.parametrize(("names", "topic"), [({"q": "new"}, "q"), ({"q": "new", "topic:q": "topic:other"}, "other")])
def test_a_policy_tells_a_topic_from_a_queue_of_the_same_name(names: dict[str, str], topic: str) -> None:
    policy = '{{"Resource": "arn:aws:sqs:r:1:{}", "aws:SourceArn": "arn:aws:sns:r:1:{}"}}'
    queue = renamed(replace(World().queue, attributes={"Policy": policy.format("q", "q")}), names)
    assert queue.attributes == {"Policy": policy.format("new", topic)}


@pytest.mark.parametrize("element", ["Resource", "NotResource"])
@pytest.mark.parametrize("pattern", ["arn:aws:sqs:*:*:pay*", "*roll", "arn:aws:sqs:*:payroll", "*-old", "*", "*:x"])
def test_a_policy_says_of_the_copy_what_it_said_of_the_original(element: str, pattern: str) -> None:
    def decision(queue: QueueMetadata) -> Decision:
        request = AccessRequest("ann", "1", "ReceiveMessage", f"arn:aws:sqs:r:1:{queue.name}")
        return read_policy(queue.attributes["Policy"]).decide(request, dict)

    deny = {"Effect": "Deny", "Principal": "*", "Action": "sqs:*", element: pattern}
    queue = QueueMetadata("1", "payroll", {"Policy": json.dumps({"Statement": deny})})
    assert decision(renamed(queue, {"payroll": "wages-old"})) is decision(queue)


def test_the_consent_to_an_export_covers_the_targets_new_name() -> None:
    queue = QueueMetadata("1", "q", {"RedrivePolicy": POLICY, "AllowedExports": "dead"})
    assert renamed(queue, {"q": "q2", "dead": "dead2"}).attributes["AllowedExports"] == "dead,dead2"
