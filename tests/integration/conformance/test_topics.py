"""SNS's operations by boto3, against a cluster and ``shadowq dev``. test_topic_errors.py has the refusals.

In the cluster, one manager creates the topics and another one gets all further calls.
"""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256

import pytest

from tests.integration.conformance.conftest import TopicBench, refusal
from tests.waiting import wait_for_caches

RAW = {"RawMessageDelivery": "true"}
TRACE = "Root=1-3152b799-8954dae64eda91bc9a23a7e8;Parent=7fa8c0f79203be72;Sampled=1"


def test_a_new_topic_has_the_default_attributes(topics: TopicBench) -> None:
    arn = topics.topic()
    shown = topics.attributes(arn)
    (statement,) = json.loads(shown.pop("Policy"))["Statement"]
    assert (statement["Resource"], len(statement["Action"])) == (arn, 8)
    assert json.loads(shown.pop("EffectiveDeliveryPolicy"))["http"]["defaultHealthyRetryPolicy"]["numRetries"] == 3
    counts = {f"Subscriptions{state}": "0" for state in ("Confirmed", "Deleted", "Pending")}
    assert shown == {"DisplayName": "", "Owner": "000000000000", "TopicArn": arn, **counts}
    fifo = topics.attributes(topics.topic(fifo=True))
    assert (fifo["FifoTopic"], fifo["ContentBasedDeduplication"]) == ("true", "false")


def test_attributes_are_read_back_at_another_manager(topics: TopicBench) -> None:
    arn = topics.topic()
    given = {
        "DisplayName": "Bestellungen <ä>",
        "KmsMasterKeyId": "alias/aws/sns",
        "DeliveryPolicy": '{"http":{"disableSubscriptionOverrides":true}}',
        "SignatureVersion": "2",
        "TracingConfig": "Active",
        "MaximumMessageSize": "2048",
        "SQSFailureFeedbackRoleArn": "arn:aws:iam::000000000000:role/logs",
        "HTTPSuccessFeedbackSampleRate": "0",
    }
    for name, value in given.items():
        topics.owner.set_topic_attributes(TopicArn=arn, AttributeName=name, AttributeValue=value)
        assert topics.attributes(arn)[name] == value
    assert json.loads(topics.attributes(arn)["EffectiveDeliveryPolicy"])["http"]["disableSubscriptionOverrides"]
    topics.sns.set_topic_attributes(TopicArn=arn, AttributeName="DeliveryPolicy", AttributeValue='{"http":{"a":null}}')
    assert topics.attributes(arn)["DeliveryPolicy"] == '{"http":{"disableSubscriptionOverrides":false}}'
    topics.sns.set_topic_attributes(TopicArn=arn, AttributeName="KmsMasterKeyId")
    assert "KmsMasterKeyId" not in topics.attributes(arn)


def test_a_policy_is_stored_and_can_be_set_back(topics: TopicBench) -> None:
    arn = topics.topic()
    default = topics.attributes(arn)["Policy"]
    statement = {"Effect": "Allow", "Principal": "*", "Action": "sns:Publish", "Resource": arn}
    for policy in json.dumps({"Version": "2012-10-17", "Statement": [statement]}), default:
        topics.sns.set_topic_attributes(TopicArn=arn, AttributeName="Policy", AttributeValue=policy)
        assert json.loads(topics.attributes(arn)["Policy"]) == json.loads(policy)


def test_creating_and_deleting_are_idempotent(topics: TopicBench) -> None:
    sns, tags = topics.sns, [{"Key": "a", "Value": "1"}, {"Key": "b", "Value": "2"}]
    name = next(topics.bench.names)
    arn = sns.create_topic(Name=name, Attributes={"DisplayName": "x"}, Tags=tags)["TopicArn"]
    for same in {}, {"Tags": []}, {"Tags": tags[:1]}, {"Attributes": {"DisplayName": "x", "FifoTopic": "false"}}:
        assert sns.create_topic(Name=name, **same)["TopicArn"] == arn
    for other in {"DisplayName": "y"}, {"MaximumMessageSize": "1048576"}:
        assert refusal(sns.create_topic, Name=name, Attributes=other)[2].endswith("with different attributes")
    assert refusal(sns.create_topic, Name=name, Tags=[{"Key": "a", "Value": "2"}])[2].endswith("with different tags")
    subscription = topics.subscribe(arn, topics.bench.queue())
    for _ in range(2):
        sns.delete_topic(TopicArn=arn)
    sns.unsubscribe(SubscriptionArn=subscription)
    assert refusal(sns.get_topic_attributes, TopicArn=arn) == (404, "NotFound", "Topic does not exist")
    sns.create_topic(Name=name)
    assert sns.list_tags_for_resource(ResourceArn=arn)["Tags"] == []
    assert sns.list_subscriptions_by_topic(TopicArn=arn)["Subscriptions"] == []


def test_tags(topics: TopicBench) -> None:
    sns, arn = topics.sns, topics.topic()
    sns.tag_resource(ResourceArn=arn, Tags=[{"Key": "a", "Value": "1"}, {"Key": "b", "Value": ""}])
    sns.tag_resource(ResourceArn=arn, Tags=[{"Key": "c", "Value": "3"}])
    sns.untag_resource(ResourceArn=arn, TagKeys=["a", "absent"])
    assert sns.list_tags_for_resource(ResourceArn=arn)["Tags"] == [
        {"Key": "b", "Value": ""},
        {"Key": "c", "Value": "3"},
    ]


def test_a_topic_and_a_queue_of_one_name_are_listed_apart(topics: TopicBench) -> None:
    url = topics.bench.queue()
    name = url.rpartition("/")[2]
    arn = topics.sns.create_topic(Name=name)["TopicArn"]
    pages = topics.sns.get_paginator("list_topics")
    wait_for_caches(topics.bench.cluster)
    assert {"TopicArn": arn} in pages.paginate().build_full_result()["Topics"]
    assert not any("topic:" in one for one in topics.bench.sqs.list_queues()["QueueUrls"])
    assert "QueueUrls" not in topics.bench.sqs.list_queues(QueueNamePrefix="topic:")
    topics.subscribe(arn, url, **RAW)
    topics.sns.publish(TopicArn=arn, Message="x")
    assert topics.bench.received(url)["Body"] == "x"


@pytest.mark.parametrize("by_protocol", ["dev"], indirect=True)
def test_lists_have_pages_of_100(topics: TopicBench) -> None:
    sns, bench = topics.sns, topics.bench
    arns, urls = [topics.topic() for _ in range(101)], [bench.queue() for _ in range(101)]
    with ThreadPoolExecutor(8) as pool:
        made = list(pool.map(lambda url: topics.subscribe(arns[0], url), urls[:100]))
    assert "NextToken" not in sns.list_subscriptions_by_topic(TopicArn=arns[0])
    made.append(topics.subscribe(arns[0], urls[100]))
    pages = sns.get_paginator("list_subscriptions_by_topic").paginate(TopicArn=arns[0])
    assert sorted(pages.search("Subscriptions[].SubscriptionArn")) == sorted(made)
    made.append(topics.subscribe(arns[1], urls[100]))
    for operation, member, wanted in ("list_topics", "Topic", arns), ("list_subscriptions", "Subscription", made):
        pages = [page[f"{member}s"] for page in sns.get_paginator(operation).paginate()]
        listed = [one[f"{member}Arn"] for page in pages for one in page]
        assert len(pages[0]) == 100
        assert len(listed) == len(set(listed))
        assert set(wanted) <= set(listed)


def test_a_subscription_and_its_attributes(topics: TopicBench) -> None:
    sns, arn, url, dead = topics.sns, topics.topic(), topics.bench.queue(), topics.bench.queue()
    made = topics.subscribe(arn, url, RawMessageDelivery="TRUE", FilterPolicy="", FilterPolicyScope="MessageBody")
    summary = {"SubscriptionArn": made, "TopicArn": arn, "Endpoint": topics.bench.arn(url)}
    summary |= {"Owner": "000000000000", "Protocol": "sqs"}
    assert topics.owner.list_subscriptions_by_topic(TopicArn=arn)["Subscriptions"] == [summary]
    assert topics.attributes(arn)["SubscriptionsConfirmed"] == "1"

    def shown() -> dict[str, str]:
        found = topics.owner.get_subscription_attributes(SubscriptionArn=made)["Attributes"]
        assert found.pop("SubscriptionPrincipal").startswith("arn:aws:iam::000000000000:")
        return found

    plain = summary | RAW | {"ConfirmationWasAuthenticated": "true", "PendingConfirmation": "false"}
    assert shown() == plain
    given = {
        "FilterPolicy": '{"a": ["b"]}',
        "RedrivePolicy": json.dumps({"deadLetterTargetArn": topics.bench.arn(dead)}),
    }
    for name, value in given.items():
        sns.set_subscription_attributes(SubscriptionArn=made, AttributeName=name, AttributeValue=value)
    assert shown() == plain | given | {"FilterPolicyScope": "MessageBody"}
    for same in {}, RAW, {"FilterPolicy": '{"a":["b"]}'}:
        assert topics.subscribe(arn, url, **same) == made
    assert refusal(topics.subscribe, arn, url, RawMessageDelivery="false")[2].endswith("with different attributes")
    sns.set_subscription_attributes(SubscriptionArn=made, AttributeName="FilterPolicy", AttributeValue="{}")
    sns.set_subscription_attributes(SubscriptionArn=made, AttributeName="RedrivePolicy")
    assert shown() == plain
    for _ in range(2):
        sns.unsubscribe(SubscriptionArn=made)
    assert refusal(shown) == (404, "NotFound", "Subscription does not exist")


def test_a_message_arrives_raw_and_in_an_envelope(topics: TopicBench) -> None:
    bench, arn = topics.bench, topics.topic()
    raw, wrapped = bench.queue(), bench.queue()
    topics.subscribe(arn, raw, **RAW)
    topics.subscribe(arn, wrapped)
    attributes = {
        "list": {"DataType": "String.Array", "StringValue": '["a", 1]'},
        "number": {"DataType": "Number", "StringValue": "1.5"},
        "bytes": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
    }
    with topics.header("X-Amzn-Trace-Id", TRACE):
        sent = topics.sns.publish(
            TargetArn=arn, Message="<ä>\r\n", Subject="Grüße", MessageAttributes=attributes, MessageGroupId="tenant"
        )
    assert "SequenceNumber" not in sent
    message = bench.received(raw, MessageAttributeNames=["All"], AttributeNames=["All"])
    assert (message["Body"], message["MessageAttributes"]) == ("<ä>\r\n", attributes)
    assert (message["Attributes"]["AWSTraceHeader"], message["Attributes"]["MessageGroupId"]) == (TRACE, "tenant")
    envelope = json.loads((other := bench.received(wrapped))["Body"])
    assert len({sent["MessageId"], message["MessageId"], other["MessageId"]}) == 3
    wanted = {"MessageId": sent["MessageId"], "TopicArn": arn, "Subject": "Grüße", "Message": "<ä>\r\n"}
    assert wanted.items() <= envelope.items()
    assert envelope["MessageAttributes"]["bytes"] == {"Type": "Binary", "Value": "AP8="}


def test_a_raw_copy_keeps_more_attributes_than_a_send_may_have(topics: TopicBench) -> None:
    arn, url = topics.topic(), topics.bench.queue()
    topics.subscribe(arn, url, **RAW)
    attributes = {f"a{number}": {"DataType": "String", "StringValue": "x"} for number in range(100)}
    topics.sns.publish(TopicArn=arn, Message="x", MessageAttributes=attributes)
    assert topics.bench.received(url, MessageAttributeNames=["All"])["MessageAttributes"] == attributes


def test_the_filters_of_a_topic_have_a_bound_together(topics: TopicBench) -> None:
    arn, large = topics.topic(), json.dumps({"a": ["x" * 200_000]})
    for _ in range(2):
        topics.subscribe(arn, topics.bench.queue(), FilterPolicy=large)
    text = refusal(topics.subscribe, arn, topics.bench.queue(), FilterPolicy=large)[2]
    assert "A topic's attributes, subscriptions and tags have at most 524288 bytes" in text


def test_a_queue_may_be_created_after_its_subscription(topics: TopicBench) -> None:
    arn, name = topics.topic(), next(topics.bench.names)
    endpoint = f"arn:aws:sqs:us-east-1:000000000000:{name}"
    topics.sns.subscribe(TopicArn=arn, Protocol="sqs", Endpoint=endpoint, Attributes=RAW)
    url = topics.bench.sqs.create_queue(QueueName=name)["QueueUrl"]
    topics.sns.publish(TopicArn=arn, Message="x")
    assert topics.bench.received(url)["Body"] == "x"


def test_the_ids_of_a_fifo_message_reach_only_fifo_queues(topics: TopicBench) -> None:
    arn, bench = topics.topic(fifo=True, ContentBasedDeduplication="true"), topics.bench
    urls = bench.queue(fifo=True), bench.queue()
    for url in urls:
        topics.subscribe(arn, url)
    topics.sns.publish(TopicArn=arn, Message="Test", MessageGroupId="g")
    fifo, standard = (bench.received(url, AttributeNames=["All"])["Attributes"] for url in urls)
    assert (fifo["MessageGroupId"], fifo["MessageDeduplicationId"]) == ("g", sha256(b"Test").hexdigest())
    assert not standard.keys() & {"MessageGroupId", "MessageDeduplicationId"}


def test_an_error_has_no_detail(topics: TopicBench) -> None:
    with pytest.raises(topics.sns.exceptions.NotFoundException) as caught:
        topics.sns.publish(TopicArn=f"{topics.topic()}-absent", Message="x")
    assert caught.value.response["Error"].keys() == {"Code", "Message", "Type"}


def test_costly_filters_share_one_budget_in_a_batch(topics: TopicBench) -> None:
    arn, policy = topics.topic(), {"sku": [{"anything-but": {"prefix": [f"{number}-" for number in range(500)]}}]}
    options = {"FilterPolicy": json.dumps(policy), "FilterPolicyScope": "MessageBody"}
    dead = topics.bench.queue()
    redrive = json.dumps({"deadLetterTargetArn": topics.bench.arn(dead)})
    topics.subscribe(arn, topics.bench.queue(), RedrivePolicy=redrive, **options)
    body = json.dumps({"sku": [f"1-{number}" for number in range(800)]})
    topics.sns.publish(TopicArn=arn, Message=body)
    entries = [{"Id": str(number), "Message": body} for number in range(10)]
    assert len(topics.sns.publish_batch(TopicArn=arn, PublishBatchRequestEntries=entries)["Successful"]) == 10
    told = topics.bench.received(dead, MessageAttributeNames=["All"])["MessageAttributes"]["shadowq.failure"]
    assert "more than 2000000 steps" in told["StringValue"]


def test_a_batch_with_a_structure_and_a_filter(topics: TopicBench) -> None:
    arn, url = topics.topic(), topics.bench.queue()
    topics.subscribe(arn, url, FilterPolicy='{"kind": ["wanted"]}', **RAW)
    wanted = {"MessageAttributes": {"kind": {"DataType": "String", "StringValue": "wanted"}}}
    structured = wanted | {"MessageStructure": "json"}
    entries = [
        {"Id": "a", "Message": "filtered"},
        {"Id": "b", "Message": '{"default": "for others", "sqs": "own"}', **structured},
        {"Id": "c", "Message": '{"default": "default", "sqs": {}, "http": "other"}', **structured},
        {"Id": "d", "Message": "plain", **wanted},
    ]
    answer = topics.sns.publish_batch(TopicArn=arn, PublishBatchRequestEntries=entries)
    assert ([one["Id"] for one in answer["Successful"]], answer["Failed"]) == (list("abcd"), [])
    assert topics.bodies(url, 3) == ["own", "default", "plain"]


def test_a_fifo_topic_numbers_and_deduplicates(topics: TopicBench) -> None:
    sns, url = topics.sns, topics.bench.queue(fifo=True)
    arn = topics.topic(fifo=True)
    topics.subscribe(arn, url, **RAW)
    topics.owner.set_topic_attributes(TopicArn=arn, AttributeName="ContentBasedDeduplication", AttributeValue="true")
    first, again, second = (sns.publish(TopicArn=arn, Message=body, MessageGroupId="g") for body in "aab")
    assert (first["MessageId"], first["SequenceNumber"]) == (again["MessageId"], again["SequenceNumber"])
    assert first["SequenceNumber"] < second["SequenceNumber"]
    texts = '{"default": "c"}'
    entry = {"Id": "c", "Message": texts, "MessageStructure": "json", "MessageGroupId": "g"}
    (third,) = sns.publish_batch(TopicArn=arn, PublishBatchRequestEntries=[entry])["Successful"]
    by_id = {"MessageGroupId": "g", "MessageDeduplicationId": sha256(texts.encode()).hexdigest()}
    assert sns.publish(TopicArn=arn, Message="d", **by_id)["SequenceNumber"] == third["SequenceNumber"]
    assert topics.bodies(url, 3) == ["a", "b", "c"]


@pytest.mark.parametrize(("scope", "count"), [("Topic", 1), ("MessageGroup", 2)])
def test_the_scope_of_deduplication(topics: TopicBench, scope: str, count: int) -> None:
    arn = topics.topic(fifo=True, FifoThroughputScope=scope)
    sent = [
        topics.sns.publish(TopicArn=arn, Message="x", MessageGroupId=one, MessageDeduplicationId="d") for one in "ab"
    ]
    assert len({one["MessageId"] for one in sent}) == count
    assert topics.attributes(arn)["FifoThroughputScope"] == scope
    assert "DeduplicationScope" not in topics.attributes(arn)


def test_a_topic_may_take_larger_messages(topics: TopicBench) -> None:
    arn, url, size = topics.topic(MaximumMessageSize="1048576"), topics.bench.queue(), 1024 * 1024
    topics.subscribe(arn, url)
    topics.sns.publish(TopicArn=arn, Message="x" * size)
    assert len(json.loads(topics.bench.received(url)["Body"])["Message"]) == size


def test_the_dead_letter_queue_gets_the_copies_for_a_deleted_queue(topics: TopicBench) -> None:
    bench, arn = topics.bench, topics.topic()
    url, dead = bench.queue(), bench.queue()
    topics.subscribe(arn, url, RedrivePolicy=json.dumps({"deadLetterTargetArn": bench.arn(dead)}), **RAW)
    bench.sqs.delete_queue(QueueUrl=url)
    topics.sns.publish(TopicArn=arn, Message="x")
    assert bench.received(dead)["Body"] == "x"


def test_a_move_task_returns_a_subscriptions_dead_letters_to_its_queue(topics: TopicBench) -> None:
    bench, arn, dead, name = topics.bench, topics.topic(), topics.bench.queue(), next(topics.bench.names)
    options = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": bench.arn(dead)}), **RAW}
    endpoint = f"arn:aws:sqs:us-east-1:000000000000:{name}"
    topics.sns.subscribe(TopicArn=arn, Protocol="sqs", Endpoint=endpoint, Attributes=options)
    topics.sns.publish(TopicArn=arn, Message="x")
    attributes = bench.received(dead, VisibilityTimeout=0, AttributeNames=["All"])["Attributes"]
    assert attributes["DeadLetterQueueSourceArn"] == endpoint
    url = bench.sqs.create_queue(QueueName=name)["QueueUrl"]
    bench.sqs.start_message_move_task(SourceArn=bench.arn(dead))
    assert bench.received(url)["Body"] == "x"


def test_a_retry_is_published_once_unless_its_content_differs(topics: TopicBench) -> None:
    arn, url = topics.topic(), topics.bench.queue()
    topics.subscribe(arn, url, **RAW)
    with topics.header("amz-sdk-invocation-id", arn):
        first = topics.sns.publish(TopicArn=arn, Message="x")["MessageId"]
        with topics.header("amz-sdk-request", "attempt=2"):
            assert topics.owner.publish(TopicArn=arn, Message="x")["MessageId"] == first
            assert topics.owner.publish(TopicArn=arn, Message="x", Subject="other")["MessageId"] != first
    topics.sns.publish(TopicArn=arn, Message="last")
    assert topics.bodies(url, 3) == ["x", "x", "last"]


def test_a_late_first_attempt_does_not_subscribe_again(topics: TopicBench) -> None:
    arn, url = topics.topic(), topics.bench.queue()
    with topics.header("amz-sdk-invocation-id", arn), topics.header("amz-sdk-request", "attempt=2"):
        made = topics.subscribe(arn, url)
    topics.sns.unsubscribe(SubscriptionArn=made)
    with topics.header("amz-sdk-invocation-id", arn):
        assert refusal(topics.subscribe, arn, url)[0] == 503
    assert topics.sns.list_subscriptions_by_topic(TopicArn=arn)["Subscriptions"] == []
