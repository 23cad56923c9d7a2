"""ShadowQ's own queue attributes, which SQS does not have. They are set as attributes or as tags."""

from __future__ import annotations

from typing import Any

import pytest
from botocore.exceptions import ClientError

from distribution_manager.core.queue_config.pause_attributes import PAUSE_SETTINGS
from distribution_manager.core.queue_config.queue_attributes import SHADOW_FACTOR, TAGS
from distribution_manager.core.queue_config.shard_layout import SHARD_ATTRIBUTES
from distribution_manager.core.queue_config.task_attributes import TASK_ATTRIBUTES
from shadowq.v1 import DECLARATIONS, FUNCTIONS
from tests.waiting import wait_for_caches

from .conftest import Bench, eventually

pytestmark = pytest.mark.timeout(300)

OWN = {
    "ShadowFactor": ("1", "2"),
    "AllowedRegions": ("ap-southeast-1,eu-west-1,us-east-1", "eu-west-1,us-east-1"),
    "AllowedExports": ("audit,replies-*", "audit"),
    "PreferredPrimaryRegion": ("eu-west-1", "us-east-1"),
    "Failback": ("true", "false"),
    "HistorySeconds": ("86400", "0"),
    "PromotionMessageRate": ("300", "0"),
    "PromotionAckLatencyMs": ("150", "0"),
    "PromotionCpuPercent": ("60", "0"),
    "PromotionDiskFreePercent": ("20", "0"),
}
"""For each attribute: its value when the queue is created, and its value after a change."""
FIRST = {name: first for name, (first, _) in OWN.items()}
SECOND = {name: second for name, (_, second) in OWN.items() if name not in {"ShadowFactor", "AllowedRegions"}}
AFTER_REMOVAL = {"ShadowFactor": "1", "Failback": "false"}
"""The attributes after all others were removed. Failback has its default."""


def tags(attributes: dict[str, str]) -> dict[str, str]:
    return {tag: attributes[name] for tag, name in TAGS.items() if name in attributes}


def own(client: Any, url: str) -> dict[str, str]:
    found = client.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
    return {name: value for name, value in found.items() if name in OWN}


def test_no_attribute_is_left_out() -> None:
    tested_elsewhere = TASK_ATTRIBUTES | {*SHARD_ATTRIBUTES, *PAUSE_SETTINGS}
    assert set(TAGS.values()) == (set(OWN) | tested_elsewhere) - {FUNCTIONS, DECLARATIONS}  # only workers set these


def test_as_attributes(bench: Bench) -> None:
    url = bench.queue(**FIRST)
    assert own(bench.sqs, url) == FIRST
    bench.sqs.set_queue_attributes(QueueUrl=url, Attributes=SECOND)
    assert own(bench.sqs, url) == FIRST | SECOND
    wait_for_caches(bench.cluster)
    assert own(bench.owner, url) == FIRST | SECOND
    removed = {name: "" for name in OWN if name not in {SHADOW_FACTOR, "Failback"}}
    bench.sqs.set_queue_attributes(QueueUrl=url, Attributes=removed)
    assert own(bench.sqs, url) == AFTER_REMOVAL


def test_as_tags(bench: Bench) -> None:
    url = bench.queue(tags=tags(FIRST))
    assert own(bench.sqs, url) == FIRST
    assert bench.sqs.list_queue_tags(QueueUrl=url)["Tags"] == tags(FIRST)
    bench.sqs.tag_queue(QueueUrl=url, Tags=tags(SECOND))
    assert own(bench.sqs, url) == FIRST | SECOND
    wait_for_caches(bench.cluster)
    assert own(bench.owner, url) == FIRST | SECOND
    bench.sqs.untag_queue(QueueUrl=url, TagKeys=list(TAGS))
    grown = {} if bench.is_dev else {"ShadowFactor": "2"}  # It grows with the cluster again.
    eventually(lambda: own(bench.sqs, url) == AFTER_REMOVAL | grown)


@pytest.mark.parametrize(
    ("tag", "value"),
    [
        (tag, "x y z" if "region" in tag else "many")
        for tag in TAGS
        if tag != "shadowq:pause-reason" and "exports" not in tag
    ]
    + [("shadowq:shadowfactor", "2"), ("shadowq:allowed-exports", "a/b")],  # a reason may be any text
)
def test_bad_tags(bench: Bench, tag: str, value: str) -> None:
    url = bench.queue()
    if bench.is_dev and tag == "shadowq:allowed-regions":
        bench.sqs.tag_queue(QueueUrl=url, Tags={tag: value})
        return
    needs_cluster = tag in {"shadowq:allowed-regions", "shadowq:copy-to", "shadowq:paused-schedules"}
    with pytest.raises(ClientError, match=TAGS[tag] if needs_cluster else tag):
        bench.sqs.tag_queue(QueueUrl=url, Tags={tag: value})
    assert "Tags" not in bench.sqs.list_queue_tags(QueueUrl=url)
