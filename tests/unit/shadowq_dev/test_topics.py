"""SNS's clients reach the pytest fixture as SQS's do."""

from __future__ import annotations

import json
from contextlib import closing

import boto3
import pytest
from botocore.exceptions import ClientError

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


def test_a_subscription_reports_the_topics_arn_as_it_was_given(shadowq: ShadowQ) -> None:
    topic, queue = (f"arn:aws:{service}:eu-west-1:000000000000:orders" for service in ("sns", "sqs"))
    with closing(boto3.client("sns")) as sns:
        sns.create_topic(Name="orders")
        arn = sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=queue)["SubscriptionArn"]
        (listed,) = sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
        for shown in listed, sns.get_subscription_attributes(SubscriptionArn=arn)["Attributes"]:
            assert (shown["TopicArn"], shown["SubscriptionArn"]) == (topic, arn)
        itself = json.dumps({"deadLetterTargetArn": queue})
        with pytest.raises(ClientError, match="must name another queue"):
            sns.set_subscription_attributes(SubscriptionArn=arn, AttributeName="RedrivePolicy", AttributeValue=itself)


def test_a_full_batch_may_have_all_attributes(shadowq: ShadowQ) -> None:
    attributes = {f"a{number}": {"DataType": "String", "StringValue": "x"} for number in range(100)}
    message = {"Message": "m", "Subject": "s", "MessageGroupId": "g", "MessageAttributes": attributes}
    with closing(boto3.client("sns")) as sns:
        topic = sns.create_topic(Name="orders")["TopicArn"]
        entries = [{"Id": str(number), **message} for number in range(10)]
        assert len(sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=entries)["Successful"]) == 10
