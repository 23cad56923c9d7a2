"""SNS's clients reach the pytest fixture as SQS's do."""

from __future__ import annotations

from contextlib import closing

import boto3
import pytest

from shadowq_dev.testing import ShadowQ


@pytest.mark.parametrize("endpoint", [None, "own"], ids=["by the environment", "redirected"])
def test_a_client_publishes_and_a_reset_removes_its_topic(shadowq: ShadowQ, endpoint: str | None) -> None:
    endpoint = endpoint and f"{shadowq.url}/health"  # This page would not answer as SNS does.
    with closing(boto3.client("sns", endpoint_url=endpoint)) as sns, closing(boto3.client("sqs")) as sqs:
        assert sns.meta.endpoint_url == (endpoint or shadowq.url)
        url = sqs.create_queue(QueueName="orders")["QueueUrl"]
        topic = sns.create_topic(Name="orders")["TopicArn"]
        raw = {"RawMessageDelivery": "true"}
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=topic.replace(":sns:", ":sqs:"), Attributes=raw)
        sns.publish(TopicArn=topic, Message="one book")
        assert sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"][0]["Body"] == "one book"
        shadowq.reset()
        assert (sns.list_topics()["Topics"], sns.list_subscriptions()["Subscriptions"]) == ([], [])
