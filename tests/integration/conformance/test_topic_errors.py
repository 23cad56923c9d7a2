"""What SNS's operations refuse, and with which status, code and text.

Source: the answers of AWS that LocalStack has recorded in tests/aws/services/sns/, where it has the case.
"""

from __future__ import annotations

import json
from typing import Any
from uuid import uuid4

import pytest

from tests.integration.conformance.conftest import TopicBench, refusal

ABSENT = "arn:aws:sns:us-east-1:000000000000:absent"
QUEUES = "arn:aws:sqs:us-east-1:000000000000"
NO_TOPIC = (404, "NotFound", "Topic does not exist")


def invalid(call: Any, *arguments: Any, **parameters: Any) -> str:
    status, code, text = refusal(call, *arguments, **parameters)
    assert (status, code, text[:19]) == (400, "InvalidParameter", "Invalid parameter: ")
    return text[19:]


def test_missing_topics_and_subscriptions(topics: TopicBench) -> None:
    sns, entries = topics.sns, [{"Id": "a", "Message": "x"}]
    for call, parameters in (
        (sns.get_topic_attributes, {}),
        (sns.set_topic_attributes, {"AttributeName": "DisplayName"}),
        (sns.subscribe, {"Protocol": "sqs", "Endpoint": f"{QUEUES}:q"}),
        (sns.list_subscriptions_by_topic, {}),
        (sns.publish, {"Message": "x"}),
        (sns.publish_batch, {"PublishBatchRequestEntries": entries}),
    ):
        assert refusal(call, TopicArn=ABSENT, **parameters) == NO_TOPIC
        assert (
            invalid(call, TopicArn="a:b", **parameters)
            == "TopicArn Reason: An ARN must have at least 6 elements, not 2"
        )
        assert invalid(call, TopicArn=f"{QUEUES}:q", **parameters) == "TopicArn"
    for call in sns.tag_resource, sns.untag_resource, sns.list_tags_for_resource:
        assert refusal(call, ResourceArn=ABSENT) == (404, "ResourceNotFound", "Resource does not exist")
    for call in sns.get_subscription_attributes, sns.set_subscription_attributes:
        for topic in ABSENT, topics.topic():
            assert refusal(call, SubscriptionArn=f"{topic}:{uuid4()}") == (
                404,
                "NotFound",
                "Subscription does not exist",
            )
    assert invalid(sns.unsubscribe) == "SubscriptionArn Reason: no value for required parameter"
    assert invalid(sns.unsubscribe, SubscriptionArn="a").endswith("at least 6 elements, not 1")
    for arn in ABSENT, f"{ABSENT}:1":
        assert invalid(sns.unsubscribe, SubscriptionArn=arn) == "SubscriptionId"
    assert refusal(sns.delete_topic, TopicArn=topics.topic().replace("000000000000", "111122223333"))[0] == 404
    assert invalid(sns.list_topics, NextToken="?") == invalid(sns.list_subscriptions, NextToken="YQ==") == "NextToken"


def test_names_and_attributes_of_topics(topics: TopicBench) -> None:
    sns, arn = topics.sns, topics.topic()
    for name in "", "a b", "a:b", "a.fifo", "x" * 257:
        assert invalid(sns.create_topic, Name=name) == "Topic Name"
    assert invalid(sns.create_topic, Name="a", Attributes={"FifoTopic": "true"}) == "Topic Name"
    assert "FifoTopic" in invalid(sns.create_topic, Name="a", Attributes={"FifoTopic": "yes"})
    assert "does not support" in invalid(sns.create_topic, Name="a", DataProtectionPolicy="{}")
    sns.delete_topic(TopicArn=sns.create_topic(Name="x" * 256)["TopicArn"])
    for name, value, text in (
        *((name, "true", "AttributeName") for name in ("FifoTopic", "ContentBasedDeduplication", "Owner")),
        *((name, "q", "AttributeName") for name in ("CopyTo", "RedrivePolicy", "Subscription.q", "ShadowFactor")),
        ("DisplayName", "x" * 101, "DisplayName"),
        ("SignatureVersion", "3", "Must be 1 or 2"),
        ("TracingConfig", "", "Invalid tracing config value"),
        ("MaximumMessageSize", "1023", "between 1024 and 1048576"),
        ("SQSSuccessFeedbackSampleRate", "101", "between 0-100"),
        ("SQSSuccessFeedbackRoleArn", "logs", "not a valid role"),
        ("DeliveryPolicy", '{"http": 1}', "http is an object"),
        ("DeliveryPolicy", "[" * 10_000, "failed to parse JSON"),
        ("Policy", "{", "Policy Error: null"),
        ("Policy", '{"Statement": [{"Effect": "Perhaps"}]}', "Policy Error: "),
        ("ArchivePolicy", '{"MessageRetentionPeriod": "366"}', "ArchivePolicy: "),
    ):
        assert text in invalid(sns.set_topic_attributes, TopicArn=arn, AttributeName=name, AttributeValue=value)
        if name != "FifoTopic":
            assert text in invalid(sns.create_topic, Name="refused", Attributes={name: value})


def test_tags(topics: TopicBench) -> None:
    tag, arn = topics.sns.tag_resource, topics.topic()
    assert invalid(tag, ResourceArn=arn, Tags=[{"Key": "a", "Value": ""}] * 2) == "Duplicated keys are not allowed."
    for key in "", "aws:a", "shadowq:paused":
        assert invalid(tag, ResourceArn=arn, Tags=[{"Key": key, "Value": "true"}]).startswith("Tags Reason: ")
    tag(ResourceArn=arn, Tags=[{"Key": str(number), "Value": ""} for number in range(50)])
    assert refusal(tag, ResourceArn=arn, Tags=[{"Key": "more", "Value": ""}])[:2] == (400, "TagLimitExceeded")
    assert refusal(topics.sns.untag_resource, ResourceArn=arn, TagKeys=[])[1] == "ValidationError"


def test_only_queues_of_this_cluster_subscribe(topics: TopicBench) -> None:
    arn, queue = topics.topic(), topics.bench.arn(topics.bench.queue())
    for protocol, endpoint, text in (
        *((one, "x", f"does not support {one}") for one in ("http", "email", "sms", "lambda", "firehose")),
        ("pigeon", "x", "Amazon SNS does not support this protocol string: pigeon"),
        ("sqs", "x", "SQS endpoint ARN"),
        ("sqs", arn, "SQS endpoint ARN"),
        ("sqs", f"{QUEUES}:topic:{arn.rpartition(':')[2]}", "SQS endpoint ARN"),
        ("sqs", f"{QUEUES}:q.fifo", "FIFO SQS Queues can not be subscribed to standard SNS topics"),
        ("sqs", queue.replace("000000000000", "111122223333"), "queues outside this cluster"),
    ):
        assert text in invalid(topics.sns.subscribe, TopicArn=arn, Protocol=protocol, Endpoint=endpoint)
    topics.sns.subscribe(TopicArn=arn, Protocol="sqs", Endpoint=queue.replace("us-east-1", "eu-north-1"))


def test_attributes_of_subscriptions(topics: TopicBench) -> None:
    arn, url, other = topics.topic(fifo=True), topics.bench.queue(fifo=True), topics.bench.queue(fifo=True)
    made = topics.subscribe(arn, url)

    def redrive(target: object) -> str:
        return json.dumps({"deadLetterTargetArn": target})

    for name, value, text in (
        ("fallback", "q", "AttributeName"),
        ("RawMessageDelivery", "", "RawMessageDelivery: Invalid value []. Must be true or false."),
        ("FilterPolicyScope", "x", "FilterPolicyScope: Invalid value [x]. Please use either MessageBody or "),
        ("FilterPolicy", "{x}", "FilterPolicy: failed to parse JSON."),
        ("FilterPolicy", '{"a": [{"unknown": 1}]}', "FilterPolicy: "),
        ("RedrivePolicy", "{x}", "RedrivePolicy: failed to parse JSON."),
        ("RedrivePolicy", redrive(1), "RedrivePolicy: deadLetterTargetArn is an invalid arn"),
        ("RedrivePolicy", redrive(f"{QUEUES}:q"), "RedrivePolicy: must use a FIFO queue as DLQ"),
    ):
        change = {"SubscriptionArn": made, "AttributeName": name, "AttributeValue": value}
        assert invalid(topics.sns.set_subscription_attributes, **change).startswith(text)
        assert invalid(topics.subscribe, arn, other, **{name: value}).startswith(f"Attributes Reason: {text}")
    assert "has no queue" in invalid(topics.subscribe, arn, other, RedrivePolicy=redrive(f"{QUEUES}:absent.fifo"))
    for name in "DeliveryPolicy", "SubscriptionRoleArn":
        assert "does not support" in invalid(topics.subscribe, arn, other, **{name: "{}"})


def test_messages(topics: TopicBench) -> None:
    sns, standard, fifo = topics.sns, topics.topic(), topics.topic(fifo=True)
    structured = {"MessageStructure": "json"}
    for arn, parameters, text in (
        (standard, {"Message": ""}, "Empty message"),
        (standard, {"Message": "a\x00"}, "Invalid binary character '#x0'"),
        *((standard, {"Subject": subject}, "Subject") for subject in ("", "a\nb", "x" * 101, "\uffff")),
        (standard, {"MessageStructure": "xml"}, "MessageStructure"),
        (standard, {"Message": "[]", **structured}, "Message Structure - JSON message body failed to parse"),
        (standard, {"Message": '{"default": {}}', **structured}, "Message Structure - No default entry"),
        (standard, {"Message": '{"default": ""}', **structured}, "Empty message"),
        (standard, {"Message": '{"default": "\\u0001"}', **structured}, "Invalid binary character '#x1'"),
        (standard, {"MessageDeduplicationId": "d"}, "MessageDeduplicationId Reason: The request includes"),
        (standard, {"MessageGroupId": "a b"}, "Value a b for parameter MessageGroupId is invalid"),
        (fifo, {}, "The MessageGroupId parameter is required for FIFO topics"),
        (fifo, {"MessageGroupId": "g"}, "The topic should either have ContentBasedDeduplication enabled or"),
        (fifo, {"MessageGroupId": "g", "MessageDeduplicationId": ""}, "Value  for parameter MessageDeduplicationId"),
    ):
        message = {"Message": "x", **parameters}
        assert invalid(sns.publish, TopicArn=arn, **message).startswith(text)
        entries = [{"Id": "a", **message}]
        assert invalid(sns.publish_batch, TopicArn=arn, PublishBatchRequestEntries=entries).startswith(text)
    assert invalid(sns.publish, Message="x").endswith("at least 6 elements, not 1")
    assert "does not support" in invalid(sns.publish, Message="x", PhoneNumber="+15555550100")
    assert "No endpoint found" in invalid(sns.publish, Message="x", TargetArn=ABSENT.replace("absent", "endpoint/a/b"))
    largest, attribute = "ä" * 128 * 1024, {"a": {"DataType": "String", "StringValue": "b"}}
    sns.publish(TopicArn=standard, Message=largest)
    assert invalid(sns.publish, TopicArn=standard, Message=largest, MessageAttributes=attribute) == "Message too long"


def test_attributes_of_messages(topics: TopicBench) -> None:
    arn, text = topics.topic(), {"DataType": "String", "StringValue": "x"}

    def publish(attributes: dict[str, Any]) -> None:
        topics.sns.publish(TopicArn=arn, Message="x", MessageAttributes=attributes)

    for attributes, part in (
        ({"x" * 257: text}, "must be less than 256 bytes"),
        ({"": text}, "must not be empty"),
        ({".a": text}, "starting with character '.'"),
        ({"a.": text}, "ending with character '.'"),
        ({"a..b": text}, "successive '.' character"),
        ({"a^*": text}, "Invalid non-alphanumeric character '#x5E'"),
        ({"AWS.a": text}, "reserved"),
        ({"ShadowQ.ReplyTo": text}, "options of tasks"),
        ({"a": text | {"DataType": "String."}}, "invalid message attribute type"),
        ({"a": text | {"DataType": "Binary"}}, "must use field 'Binary'"),
        ({"a": {"DataType": "Number", "BinaryValue": b"1"}}, "with type 'Number' must use field 'String'"),
        ({"a": {"DataType": "String"}}, "non-empty message attribute value for message attribute type 'String'"),
        ({"a": text | {"DataType": "Number"}}, "Could not cast message attribute 'a' value to number."),
        ({"a": text | {"StringValue": "\x01"}}, "XML 1.0"),
        ({f"a{number}": text for number in range(101)}, "exceeds the maximum [100]"),
    ):
        status, code, message = refusal(publish, attributes)
        assert (status, code) == (400, "ParameterValueInvalid")
        assert part in message
    _, code, message = refusal(publish, {"a": {"StringValue": "x"}})
    assert code == "ValidationError"
    assert "Value null at 'messageAttributes.a.member.dataType'" in message
    publish({"x" * 256: text, "AWS.SNS.SMS.SenderID": text} | {f"a{number}": text for number in range(98)})


def test_batches(topics: TopicBench) -> None:
    arn = topics.topic()
    for ids, size, code in (
        ([], 1, "EmptyBatchRequest"),
        (list("abcdefghijk"), 1, "TooManyEntriesInBatchRequest"),
        (["a", "a"], 1, "BatchEntryIdsNotDistinct"),
        (["a.b"], 1, "InvalidBatchEntryId"),
        (["x" * 81], 1, "InvalidBatchEntryId"),
        (["a", "b"], 128 * 1024 + 1, "BatchRequestTooLong"),
    ):
        entries = [{"Id": one, "Message": "x" * size} for one in ids]
        assert refusal(topics.sns.publish_batch, TopicArn=arn, PublishBatchRequestEntries=entries)[:2] == (400, code)


@pytest.mark.parametrize("by_protocol", ["dev"], indirect=True)
def test_each_other_operation_of_sns_is_refused_by_name(topics: TopicBench) -> None:
    answers = {
        name: refusal_or_none(topics.sns, method) for method, name in topics.sns.meta.method_to_api_mapping.items()
    }
    unknown = {name: found[2] for name, found in answers.items() if found and found[1] == "InvalidAction"}
    assert len(answers) - len(unknown) == 16
    assert all(text.startswith(f"ShadowQ does not support the action {name} of SNS") for name, text in unknown.items())
    assert all(found[0] == 400 for found in answers.values() if found)


def refusal_or_none(sns: Any, method: str) -> tuple[int, str, str] | None:
    return None if method in ("list_topics", "list_subscriptions") else refusal(getattr(sns, method))
