"""Regions and accounts with queues of their own, as tests for LocalStack, moto and SQS expect them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError

from distribution_manager.frontends.http.messages import Headers, HttpRequest
from shadowq.protocol.errors import ConfigError
from shadowq_dev import clusters
from shadowq_dev.account_region import Home, caller_home, queue_home
from shadowq_dev.queue_file import read_queue_file
from shadowq_dev.settings import ANY_PORT, Settings
from shadowq_dev.testing import ShadowQ

OURS, THEIRS = "111111111111", "222222222222"
IRELAND, VIRGINIA = "eu-west-1", "us-east-1"


@pytest.fixture
def separate() -> Iterator[ShadowQ]:
    with ShadowQ(Settings(listen=ANY_PORT, separate_regions=True)) as shadowq:
        yield shadowq


def client(shadowq: ShadowQ, region: str = VIRGINIA, key: str = "anyone", service: str = "sqs") -> Any:
    keys = {"aws_access_key_id": key, "aws_secret_access_key": "anything"}
    return closing(boto3.client(service, endpoint_url=shadowq.url, region_name=region, **keys))


def arn(sqs: Any, queue: str) -> str:
    found = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])
    return str(found["Attributes"]["QueueArn"])


def test_each_region_and_account_has_its_own_queue_of_a_name(separate: ShadowQ) -> None:
    homes = [(VIRGINIA, "anyone"), (IRELAND, "anyone"), (IRELAND, OURS), (IRELAND, THEIRS)]
    for region, key in homes:
        with client(separate, region, key) as sqs:
            assert "QueueUrls" not in sqs.list_queues()
            queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
            account = key if key.isdigit() else "000000000000"
            assert arn(sqs, queue) == f"arn:aws:sqs:{region}:{account}:orders"
            sqs.send_message(QueueUrl=queue, MessageBody=f"{region} {key}")
    for region, key in homes:
        with client(separate, region, key) as sqs:
            (queue,) = sqs.list_queues()["QueueUrls"]
            (message,) = sqs.receive_message(QueueUrl=queue)["Messages"]
            assert message["Body"] == f"{region} {key}"
    assert [message["Body"] for message in separate.messages("orders", region=IRELAND)] == [f"{IRELAND} anyone"]


def test_another_account_reaches_a_queue_by_its_url(separate: ShadowQ) -> None:
    with client(separate, key=OURS) as ours, client(separate, key=THEIRS) as theirs:
        ours.create_queue(QueueName="orders")
        with pytest.raises(ClientError, match="NonExistentQueue"):
            theirs.get_queue_url(QueueName="orders")
        queue = theirs.get_queue_url(QueueName="orders", QueueOwnerAWSAccountId=OURS)["QueueUrl"]
        assert f"/{OURS}/" in queue
        theirs.send_message(QueueUrl=queue, MessageBody="one book")
        assert [message["Body"] for message in separate.messages(queue)] == ["one book"]
        assert "QueueUrls" not in theirs.list_queues()


def test_sts_knows_the_account(separate: ShadowQ) -> None:
    with client(separate, key=OURS, service="sts") as sts:
        assert sts.get_caller_identity()["Account"] == OURS


def test_dead_letters_stay_in_their_account_and_region(separate: ShadowQ) -> None:
    with client(separate, IRELAND, OURS) as sqs, client(separate, VIRGINIA, OURS) as elsewhere:
        dead = arn(sqs, sqs.create_queue(QueueName="dead")["QueueUrl"])
        theirs = dead.replace(OURS, THEIRS).replace(IRELAND, VIRGINIA)
        queue = elsewhere.create_queue(QueueName="orders")["QueueUrl"]
        elsewhere.create_queue(QueueName="dead")
        for target, reason in ((dead, "must be in same region"), (theirs, "owner should be same")):
            policy = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": target, "maxReceiveCount": 1})}
            with pytest.raises(ClientError, match=f"Dead-letter target {reason} as the source"):
                elsewhere.set_queue_attributes(QueueUrl=queue, Attributes=policy)
        policy = {"RedrivePolicy": json.dumps({"deadLetterTargetArn": dead, "maxReceiveCount": 1})}
        queue = sqs.create_queue(QueueName="orders", Attributes=policy)["QueueUrl"]
        sqs.send_message(QueueUrl=queue, MessageBody="one book")
        for expected in (1, 0):
            assert len(sqs.receive_message(QueueUrl=queue).get("Messages", [])) == expected
            separate.advance(30)
        assert len(separate.messages("dead", region=IRELAND, account=OURS)) == 1
        assert sqs.list_message_move_tasks(SourceArn=dead).get("Results", []) == []


def test_a_reset_is_for_all(separate: ShadowQ) -> None:
    for region in (IRELAND, VIRGINIA):
        with client(separate, region) as sqs:
            sqs.create_queue(QueueName="orders")
    separate.reset()
    for region in (IRELAND, VIRGINIA):
        with client(separate, region) as sqs:
            assert "QueueUrls" not in sqs.list_queues()


def test_localstacks_page_for_messages_names_the_region(separate: ShadowQ) -> None:
    with client(separate, IRELAND, OURS) as sqs:
        sqs.send_message(QueueUrl=sqs.create_queue(QueueName="orders")["QueueUrl"], MessageBody="one book")
    with closing(HTTPConnection(separate.url.removeprefix("http://"))) as connection:
        connection.request("GET", f"/_aws/sqs/messages/{IRELAND}/{OURS}/orders")
        assert b"<Body>one book</Body>" in connection.getresponse().read()


def test_queues_in_a_file_may_name_their_home(tmp_path: Path) -> None:
    file = tmp_path / "queues.toml"
    file.write_text(f'["arn:aws:sqs:{IRELAND}:{OURS}:orders"]\nDelaySeconds = 5\n[orders]')
    queues = read_queue_file(file)
    with ShadowQ(Settings(listen=ANY_PORT, queues=queues, separate_regions=True)) as shadowq:
        for region, key, delay in ((IRELAND, OURS, "5"), (VIRGINIA, "anyone", "0")):
            with client(shadowq, region, key) as sqs:
                (queue,) = sqs.list_queues()["QueueUrls"]
                found = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["DelaySeconds"])
                assert found["Attributes"] == {"DelaySeconds": delay}
    with pytest.raises(
        ConfigError, match=f"^queues: one is in {IRELAND} of account {OURS}: this needs --separate-regions"
    ):
        ShadowQ(Settings(listen=ANY_PORT, queues=queues))


def test_what_is_on_disk_comes_back(tmp_path: Path) -> None:
    settings = Settings(listen=ANY_PORT, data=tmp_path / "apart", separate_regions=True)
    with ShadowQ(settings) as shadowq, client(shadowq, IRELAND, OURS) as sqs:
        sqs.send_message(QueueUrl=sqs.create_queue(QueueName="orders")["QueueUrl"], MessageBody="one book")
    with ShadowQ(settings) as shadowq:
        assert len(shadowq.messages("orders", region=IRELAND, account=OURS)) == 1
        shadowq.reset()
    with ShadowQ(settings) as shadowq, client(shadowq, IRELAND, OURS) as sqs:
        assert "QueueUrls" not in sqs.list_queues()
    with pytest.raises(ConfigError, match=r"^data: each region has its own queues .*: add --separate-regions"):
        ShadowQ(Settings(listen=ANY_PORT, data=tmp_path / "apart"))
    with ShadowQ(Settings(listen=ANY_PORT, data=tmp_path / "shared")):
        pass
    with pytest.raises(ConfigError, match=r"^data: all regions have the same queues .*: give another --data"):
        ShadowQ(Settings(listen=ANY_PORT, data=tmp_path / "shared", separate_regions=True))


def test_clients_that_come_to_a_new_region_at_once_find_the_same_queue(separate: ShadowQ) -> None:
    def send(number: int) -> None:
        with client(separate, IRELAND) as sqs:
            queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
            sqs.send_message(QueueUrl=queue, MessageBody=str(number))

    with ThreadPoolExecutor(4) as threads:
        for task in [threads.submit(send, number) for number in range(4)]:
            separate.advance(1)
            task.result()
    assert sorted(message["Body"] for message in separate.messages("orders", region=IRELAND)) == ["0", "1", "2", "3"]


def test_there_is_a_bound(separate: ShadowQ, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clusters, "CLUSTERS_MAX", 2)
    with client(separate, IRELAND) as sqs, client(separate, "eu-west-2") as too_many:
        sqs.list_queues()
        with pytest.raises(ClientError, match="2 accounts and regions were used already"):
            too_many.list_queues()
        sqs.list_queues()


@pytest.mark.parametrize(
    ("target", "headers", "home"),
    [
        ("/", {}, Home(OURS, IRELAND)),
        (f"/{THEIRS}/orders?Action=ReceiveMessage", {}, Home(THEIRS, IRELAND)),
        (f"/?QueueUrl=http%3A%2F%2Flocalhost%2F{THEIRS}%2Forders", {}, Home(THEIRS, IRELAND)),
        ("/?QueueUrl=orders", {}, Home(OURS, IRELAND)),
        (f"/?QueueUrl=https://sqs.ap-southeast-2.amazonaws.com/{THEIRS}/orders", {}, Home(THEIRS, "ap-southeast-2")),
        (f"/?QueueUrl=https://us-east-1.queue.amazonaws.com/{THEIRS}/orders/", {}, Home(THEIRS, VIRGINIA)),
        ("/", {"host": "sqs.us-east-1.localhost.localstack.cloud:9324"}, Home(OURS, VIRGINIA)),
        (f"/{OURS}/orders", {"host": "sqs.dev.example.org"}, Home(OURS, IRELAND)),
        ("/?QueueUrl=%ff", {}, Home(OURS, IRELAND)),
    ],
)
def test_which_home_a_request_is_for(target: str, headers: dict[str, str], home: Home) -> None:
    fields = [(name.encode(), value.encode()) for name, value in headers.items()]
    assert queue_home(HttpRequest("GET", target, Headers.of(fields)), Home(OURS, IRELAND), 1000) == home


@pytest.mark.parametrize(
    ("credential", "home"),
    [
        (f"{THEIRS}/20261221/us-east-1/sqs/aws4_request", Home(THEIRS, VIRGINIA)),
        ("AKIAIOSFODNN7EXAMPLE/20261221/us-east-1/sqs/aws4_request", Home(OURS, VIRGINIA)),
        (f"{THEIRS}0/20261221/local/sqs/aws4_request", Home(OURS, "local")),
        (f"{THEIRS}/20261221/../sqs/aws4_request", Home(OURS, IRELAND)),
    ],
)
def test_a_signature_names_the_callers_home(credential: str, home: Home) -> None:
    text = f"AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders=host, Signature=0"
    signed = HttpRequest("POST", "/", Headers.of([(b"authorization", text.encode())]))
    presigned = HttpRequest("GET", f"/?X-Amz-Credential={credential.replace('/', '%2F')}&X-Amz-Expires=60", Headers())
    assert caller_home(signed, Home(OURS, IRELAND)) == caller_home(presigned, Home(OURS, IRELAND)) == home


def test_a_topic_belongs_to_its_region_and_other_accounts_reach_it(separate: ShadowQ) -> None:
    with client(separate, IRELAND, OURS, "sns") as sns, client(separate, IRELAND, THEIRS, "sns") as other_account:
        topic = sns.create_topic(Name="orders")["TopicArn"]
        assert topic == f"arn:aws:sns:{IRELAND}:{OURS}:orders"
        assert other_account.list_topics()["Topics"] == []
        other_account.publish(TopicArn=topic, Message="x")
    with client(separate, VIRGINIA, OURS, "sns") as other_region:
        other_region.create_topic(Name="orders")
        with pytest.raises(ClientError, match="Invalid parameter: TopicArn"):
            other_region.publish(TopicArn=topic, Message="x")
