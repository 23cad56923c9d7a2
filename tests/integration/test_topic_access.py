"""Signed boto3 clients use topics, with keys of ``shadowq keys``."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from shadowq_tools import cli
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.integration.tasks.client import Queue, bodies, entry
from tests.integration.test_access import GuardedCommands, code_of, keys

DENIED = "AuthorizationError"


class User:
    def __init__(self, cluster: LocalCluster, name: str, *options: str) -> None:
        key = json.loads(keys(cluster, "create", name, "--json", *options).stdout)
        session = boto3.Session(key["AccessKeyId"], key["SecretAccessKey"], region_name="us-east-1")
        settings = {"endpoint_url": cluster.endpoints["near"], "config": Config(retries={"max_attempts": 0})}
        self.sqs: Any = session.client("sqs", **settings)
        self.sns: Any = session.client("sns", **settings)

    def subscribe(self, topic: str, queue: Queue) -> str:
        """Returns the code of the error, if any."""
        given = {"Protocol": "sqs", "Endpoint": queue.get("QueueArn"), "Attributes": {"RawMessageDelivery": "true"}}
        return code_of(self.sns.subscribe, TopicArn=topic, **given)

    def publish(self, topic: str, text: str = "x") -> str:
        return code_of(self.sns.publish, TopicArn=topic, Message=text)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    data = tmp_path_factory.mktemp("guarded")
    (data / "encryption").write_text(secrets.token_hex(32))
    with LocalCluster(data, regions=["near"], port=0, commands=GuardedCommands()) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def admin(cluster: LocalCluster) -> User:
    return User(cluster, "admin", "--full-access")


def policy(effect: str, principal: object, action: str, **conditions: object) -> str:
    statement = {"Effect": effect, "Principal": principal, "Action": action, "Resource": "*", "Condition": conditions}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def test_a_topic_and_a_queue_of_one_name_have_their_own_grants(cluster: LocalCluster, admin: User) -> None:
    topic, queue = admin.sns.create_topic(Name="orders")["TopicArn"], Queue(admin.sqs, name="orders")
    of_queue, publisher = User(cluster, "q", "--allow=*:ord*"), User(cluster, "p", "--topics=Publish:ord*")
    with pytest.raises(ClientError, match=f"sns:Publish on resource: {topic} "):
        of_queue.sns.publish(TopicArn=topic, Message="x")
    assert of_queue.subscribe(topic, queue) == code_of(of_queue.sns.create_topic, Name="orders") == DENIED
    assert admin.subscribe(topic, queue) == publisher.publish(topic) == ""
    publisher.sns.publish_batch(TopicArn=topic, PublishBatchRequestEntries=[{"Id": "1", "Message": "y"}])
    assert sorted(bodies(queue.wait_for(2))) == ["x", "y"]
    assert code_of(publisher.sns.list_topics) == code_of(publisher.sns.delete_topic, TopicArn=topic) == DENIED
    assert code_of(publisher.sqs.send_message, QueueUrl=queue.url, MessageBody="x") == "AccessDenied"
    assert "Publish:(topics ord*)" in keys(cluster, "list").stdout


def test_a_queues_policy_gives_and_ends_its_consent(cluster: LocalCluster, admin: User) -> None:
    owner, queue = User(cluster, "owner", "--topics=*:news"), Queue(admin.sqs)
    topic = owner.sns.create_topic(Name="news")["TopicArn"]
    consent = policy("Allow", {"Service": "sns.amazonaws.com"}, "sqs:SendMessage", ArnEquals={"aws:SourceArn": topic})
    assert owner.subscribe(topic, queue) == DENIED
    queue.set(Policy=consent)
    assert owner.subscribe(topic, queue) == ""
    for text, given in ("first", consent), ("skipped", ""), ("last", consent):
        queue.set(Policy=given)
        assert owner.publish(topic, text) == ""
    assert sorted(bodies(queue.wait_for(2))) == ["first", "last"]


def test_doctor_names_a_queue_that_denies_its_topic(cluster: LocalCluster, admin: User, capsys) -> None:
    topic, queue = admin.sns.create_topic(Name="unwanted")["TopicArn"], Queue(admin.sqs, name="unwilling")
    assert admin.subscribe(topic, queue) == admin.subscribe(topic, Queue(admin.sqs)) == ""
    queue.set(Policy=policy("Deny", {"Service": "sns.amazonaws.com"}, "sqs:*"))
    cli.main(["doctor", "--json", f"--data={cluster.data_dir}"])
    (finding,) = (one for one in json.loads(capsys.readouterr().out)["findings"] if one["where"] == "topic:unwanted")
    assert finding["problem"].endswith("get no copies or dead letters: unwilling")


def test_a_dead_letter_queue_is_no_way_around_a_right(cluster: LocalCluster, admin: User) -> None:
    topic, gone, dead = admin.sns.create_topic(Name="secret")["TopicArn"], Queue(admin.sqs), Queue(admin.sqs)
    assert admin.subscribe(topic, gone) == ""
    (subscription,) = admin.sns.list_subscriptions_by_topic(TopicArn=topic)["Subscriptions"]
    change = {"SubscriptionArn": subscription["SubscriptionArn"], "AttributeName": "RedrivePolicy"}
    change["AttributeValue"] = json.dumps({"deadLetterTargetArn": dead.get("QueueArn")})
    tuner = User(cluster, "tuner", "--topics=SetSubscriptionAttributes:secret", "--allow=*:*")
    assert code_of(tuner.sns.set_subscription_attributes, **change) == DENIED
    admin.sqs.delete_queue(QueueUrl=gone.url)
    admin.sns.set_subscription_attributes(**change)
    closed = policy("Deny", {"Service": "sns.amazonaws.com"}, "sqs:*")
    for text, given in ("first", ""), ("skipped", closed), ("last", ""):
        dead.set(Policy=given)
        assert admin.publish(topic, text) == ""
    assert sorted(bodies(dead.wait_for(2))) == ["first", "last"]


def test_a_topics_policy_is_enforced(cluster: LocalCluster, admin: User) -> None:
    guest, topic = User(cluster, "guest", "--allow="), admin.sns.create_topic(Name="guarded")["TopicArn"]

    def set_policy(text: str) -> None:
        admin.sns.set_topic_attributes(TopicArn=topic, AttributeName="Policy", AttributeValue=text)

    default = admin.sns.get_topic_attributes(TopicArn=topic)["Attributes"]["Policy"]
    set_policy(default.replace("__default_policy_ID", "mine"))
    assert guest.publish(topic) == DENIED
    set_policy(policy("Allow", {"AWS": "arn:aws:iam::000000000000:user/guest"}, "SNS:Publish"))
    assert guest.publish(topic) == ""
    set_policy(policy("Deny", "*", "SNS:Publish", Bool={"aws:SecureTransport": "false"}))
    assert admin.publish(topic) == DENIED
    set_policy(policy("Deny", "*", "SNS:Subscribe", StringLike={"sns:Endpoint": "*:closed"}))
    assert admin.subscribe(topic, Queue(admin.sqs, name="closed")) == DENIED
    assert admin.subscribe(topic, Queue(admin.sqs)) == ""


def test_an_operator_ends_a_lockout(cluster: LocalCluster, admin: User) -> None:
    topic = admin.sns.create_topic(Name="locked", Attributes={"Policy": policy("Deny", "*", "sns:*")})["TopicArn"]
    assert admin.publish(topic) == DENIED
    assert cli.main(["policy", "topic:locked", "--remove", f"--data={cluster.data_dir}"]) == 0
    assert admin.publish(topic) == ""


def test_no_call_of_sqs_takes_a_topic_for_a_queue(admin: User) -> None:
    topic, queue, sqs = admin.sns.create_topic(Name="hidden")["TopicArn"], Queue(admin.sqs), admin.sqs
    Queue(sqs, RedrivePolicy=queue.takes_dead_letters())
    name, own_arn = "topic:hidden", queue.get("QueueArn")
    url, arn = queue.url.replace(queue.name, name), own_arn.replace(queue.name, name)
    codes = [code_of(call, QueueName=name) for call in (sqs.create_queue, sqs.get_queue_url)]
    codes += [code_of(call, QueueUrl=url) for call in (sqs.receive_message, sqs.purge_queue, sqs.delete_queue)]
    codes.append(code_of(sqs.send_message, QueueUrl=url, MessageBody="x"))
    for target in name, url, arn, topic:
        redrive = json.dumps({"deadLetterTargetArn": target, "maxReceiveCount": 1})
        schedule = json.dumps({"cron": "* * * * *", "body": "x", "attributes": {"shadowq.reply-to": target}})
        for attributes in {"CopyTo": target}, {"RedrivePolicy": redrive}, {"Schedule.s": schedule}:
            codes.append(code_of(sqs.set_queue_attributes, QueueUrl=queue.url, Attributes=attributes))
        codes.append(code_of(sqs.send_message, QueueUrl=queue.url, **entry("x", reply_to=target)))
        codes.append(code_of(sqs.start_message_move_task, SourceArn=own_arn, DestinationArn=target))
        codes.append(code_of(sqs.start_message_move_task, SourceArn=target))
    assert not {"", "InternalError", "InternalFailure"} & set(codes)
    assert "hidden" not in str(sqs.list_queues()["QueueUrls"])
