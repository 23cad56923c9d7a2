"""The pages beside SQS, for tests in any language."""

from __future__ import annotations

import json
import re
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError

from shadowq_dev.testing import ShadowQ


def ask(shadowq: ShadowQ, method: str, path: str, **headers: str) -> tuple[int, str]:
    with closing(HTTPConnection(shadowq.url.removeprefix("http://"))) as connection:
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def test_health_time_and_reset(shadowq: ShadowQ) -> None:
    assert ask(shadowq, "GET", "/health") == (200, "ready\n")
    assert '"sqs": "available"' in ask(shadowq, "GET", "/_localstack/health")[1]
    with closing(boto3.client("sqs")) as sqs:
        queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
        sqs.send_message(QueueUrl=queue, MessageBody="later", DelaySeconds=5)
        assert ask(shadowq, "POST", "/_shadowq/advance?seconds=5") == (200, "5 seconds have passed\n")
        assert len(sqs.receive_message(QueueUrl=queue)["Messages"]) == 1
        for reset in ("/_shadowq/reset", "/_localstack/state/reset", "/moto-api/reset"):
            sqs.create_queue(QueueName="orders")
            assert ask(shadowq, "POST", reset) == (200, "only declared queues are left\n")
            assert "QueueUrls" not in sqs.list_queues()


def test_web_pages_change_nothing(shadowq: ShadowQ) -> None:
    assert ask(shadowq, "POST", "/_shadowq/reset", Origin="https://example.com")[0] == 403


@pytest.mark.parametrize("query", ["", "?seconds=", "?seconds=soon", "?seconds=-1", "?seconds=nan", "?seconds=1e99"])
def test_wrong_seconds(shadowq: ShadowQ, query: str) -> None:
    status, text = ask(shadowq, "POST", f"/_shadowq/advance{query}")
    assert status == 400
    assert text.startswith("seconds: ")


def test_long_seconds_are_not_repeated(shadowq: ShadowQ) -> None:
    status, text = ask(shadowq, "POST", "/_shadowq/advance?seconds=" + "9" * 20_000)
    assert status == 400
    assert len(text) < 300


def test_messages_as_localstack_gives_them(shadowq: ShadowQ) -> None:
    page = "/_aws/sqs/messages"
    with closing(boto3.client("sqs")) as sqs, closing(boto3.client("sqs", endpoint_url=shadowq.url + page)) as looks:
        queue = sqs.create_queue(QueueName="orders")["QueueUrl"]
        sqs.send_message(QueueUrl=queue, MessageBody="one book")
        for _ in range(2):
            (message,) = looks.receive_message(QueueUrl=queue)["Messages"]
            assert message["Body"] == "one book"
        status, text = ask(shadowq, "GET", f"{page}?QueueUrl={queue}", Accept="application/json")
    assert status == 200
    (message,) = json.loads(text)["ReceiveMessageResponse"]["ReceiveMessageResult"]["messages"]
    assert message["Body"] == "one book"


def test_pages_answer_head(shadowq: ShadowQ) -> None:
    for page in ("/health", "/_localstack/health", "/_localstack/health/"):
        assert ask(shadowq, "HEAD", page) == (200, "")


def test_the_page_shows_what_is_asked_for(shadowq: ShadowQ) -> None:
    with closing(boto3.client("sqs")) as sqs:
        sqs.create_queue(QueueName="jobs")
        for body, delay in (("taken", 0), ("waits", 0), ("later", 600)):
            sqs.send_message(QueueUrl="jobs", MessageBody=body, DelaySeconds=delay)
        sqs.receive_message(QueueUrl="jobs")
    for page in ("/_aws/sqs/messages?QueueUrl=jobs&", "/_aws/sqs/messages/us-east-1/000000000000/jobs?"):
        for query, bodies in (
            ("", ["taken", "waits", "later"]),
            ("ShowInvisible=False&ShowDelayed=False", ["waits"]),
            ("ShowInvisible=true", ["taken", "waits"]),
            ("ShowDelayed=1", ["waits", "later"]),
        ):
            assert re.findall("<Body>(.*?)<", ask(shadowq, "GET", page + query)[1]) == bodies
    delayed = re.findall("IsDelayed</Name><Value>(.*?)<", ask(shadowq, "GET", page + "ShowDelayed=true")[1])
    assert delayed == ["false", "true"]

    def in_json(query: str) -> Any:
        text = ask(shadowq, "GET", page + query, Accept="application/json")[1]
        return json.loads(text)["ReceiveMessageResponse"]["ReceiveMessageResult"]["Message"]

    assert in_json("ShowDelayed=false")["Body"] == "waits"
    taken, waits = in_json("ShowInvisible=true")
    assert {"Name": "IsVisible", "Value": "false"} in taken["Attribute"]
    assert {"Name": "IsVisible", "Value": "true"} in waits["Attribute"]


def test_sts_says_who_calls(shadowq: ShadowQ) -> None:
    with closing(boto3.client("sts", endpoint_url=shadowq.url)) as sts:
        caller = sts.get_caller_identity()
        caller.pop("ResponseMetadata")
        account = "000000000000"
        assert caller == {"Account": account, "Arn": f"arn:aws:iam::{account}:root", "UserId": account}
        with pytest.raises(ClientError, match=r"\(InvalidAction\).* only one signed action of STS: GetCallerIdentity"):
            sts.get_session_token()


def test_forms_for_sts_have_the_limits_of_those_for_sqs(shadowq: ShadowQ) -> None:
    query = "Action=GetCallerIdentity" + "&a=b" * 4_000
    status, text = ask(shadowq, "GET", f"/?{query}", Authorization="Credential=a/20300101/us-east-1/sts/aws4_request")
    assert status == 400
    assert "at most 4000 fields" in text
