"""An SNS and an SQS client that know topics and queues by name, for the tests of what operators do with topics."""

from __future__ import annotations

import json
from typing import Any

import boto3
from botocore.config import Config

from shadowq_tools.local_cluster.cluster import LocalCluster

QUEUE_ARN, TOPIC_ARN = (f"arn:aws:{service}:us-east-1:000000000000:" for service in ("sqs", "sns"))


class Clients:
    def __init__(self, cluster: LocalCluster, region: str) -> None:
        self._cluster = cluster
        session = boto3.Session("x", "x", region_name="us-east-1")
        options = {"endpoint_url": cluster.endpoints[region], "config": Config(proxies={})}
        self.sqs, self.sns = (session.client(service, **options) for service in ("sqs", "sns"))

    def url(self, queue: str) -> str:
        return str(self.sqs.get_queue_url(QueueName=queue)["QueueUrl"])

    def subscribe(self, topic: str, queue: str, *, only_in: str = "", **attributes: str) -> str:
        """Creates both. A queue that is ``only_in`` one region is stuck while the node there is down."""
        self.sns.create_topic(Name=topic)
        placement = {"ShadowFactor": "0", "AllowedRegions": only_in} if only_in else {}
        self.sqs.create_queue(QueueName=queue, Attributes=placement)
        where = {"TopicArn": TOPIC_ARN + topic, "Protocol": "sqs", "Endpoint": QUEUE_ARN + queue}
        return str(self.sns.subscribe(**where, Attributes=attributes)["SubscriptionArn"])

    def publish(self, topic: str, *bodies: str, **more: Any) -> None:
        for body in bodies:
            self.sns.publish(TopicArn=TOPIC_ARN + topic, Message=body, **more)

    def subscriptions(self, topic: str) -> dict[str, dict[str, str]]:
        """Their attributes, by the names of their queues."""
        found = self.sns.list_subscriptions_by_topic(TopicArn=TOPIC_ARN + topic)["Subscriptions"]
        every = (self.sns.get_subscription_attributes(SubscriptionArn=one["SubscriptionArn"]) for one in found)
        return {one["Attributes"]["Endpoint"].removeprefix(QUEUE_ARN): one["Attributes"] for one in every}

    def waiting(self, topic: str) -> dict[str, int]:
        """How many copies wait, by queue."""
        (status,) = self._cluster.admin.get("/admin/status", {"queue": f"topic:{topic}", "consumption": "1"})["queues"]
        outbox = max(status["replicas"], key=lambda replica: replica["applied_seq"] or 0).get("outbox")
        return {queue: lane["messages"] for queue, lane in outbox["lanes"].items()} if outbox else {}

    def bodies(self, queue: str) -> list[str]:
        """Of all visible messages, sorted, and taken out of their envelopes."""
        bodies, options = [], {"QueueUrl": self.url(queue), "MaxNumberOfMessages": 10, "VisibilityTimeout": 600}
        while found := self.sqs.receive_message(**options).get("Messages"):
            bodies += [one["Body"] for one in found]
        return sorted(json.loads(body)["Message"] if body.startswith("{") else body for body in bodies)
