"""A queue that is restored under another name, without its dead-letter queue, has attributes that fit together."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from distribution_manager.core.queue_config.queue_attributes import redrive_policy
from distribution_manager.core.queue_config.shard_layout import conflict
from distribution_manager.queues.task_attribute_validation import check_combination
from shadowq.protocol.versions import NEWEST
from shadowq_tools.backup.new_records import renamed
from tests.cluster.virtual_cluster import World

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
    check_combination(queue.name, queue.attributes, 0, NEWEST)
    assert conflict(queue) == ""
    assert redrive_policy(queue.attributes.get("RedrivePolicy", "")) == policy
