"""Unmodified SDKs lose the answers to their first attempts, and retry at the manager of another region."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Any

import boto3
import botocore.session
import pytest

from tests.integration.conformance.conftest import OWNER_REGION, PROTOCOLS, Bench
from tests.integration.conformance.lost_answers import losing_answers
from tests.unit.distribution_manager.frontends.sqs.query_model import write_query_model

from .conftest import Clients, run


def check(bench: Bench, url: str, answers: list[Any], lost: list[str]) -> None:
    single, batch, received = answers
    ids = [single["MessageId"], *(entry["MessageId"] for entry in batch["Successful"])]
    assert len(lost) == 3
    assert all(one in lost[0] + lost[1] for one in ids)
    assert [message["MessageId"] for message in received["Messages"]] == ids
    for message in received["Messages"]:
        assert message["ReceiptHandle"] in lost[2]
        assert message["Attributes"]["ApproximateReceiveCount"] == "1"
    counts = bench.attributes(url)
    assert (counts["ApproximateNumberOfMessages"], counts["ApproximateNumberOfMessagesNotVisible"]) == ("0", "3")


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_boto3(benches: dict[str, Bench], protocol: str, tmp_path: Path) -> None:
    bench, session = benches[protocol], botocore.session.Session()
    if protocol == "query":
        write_query_model(tmp_path)
        session.set_config_variable("data_path", str(tmp_path))
    url = bench.queue()
    with losing_answers(bench.cluster.endpoints[OWNER_REGION], bench.endpoint) as (endpoint, lost):
        keys = {"aws_access_key_id": "conformance", "aws_secret_access_key": "conformance"}
        client = boto3.Session(botocore_session=session).client("sqs", "us-east-1", endpoint_url=endpoint, **keys)
        with contextlib.closing(client) as sqs:
            answers = [
                sqs.send_message(QueueUrl=url, MessageBody="x"),
                sqs.send_message_batch(QueueUrl=url, Entries=[{"Id": one, "MessageBody": "x"} for one in "ab"]),
                sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, AttributeNames=["All"]),
            ]
    check(bench, url, answers, lost)


@pytest.mark.timeout(900)
def test_javascript(clients: Clients, benches: dict[str, Bench]) -> None:
    bench, folder = benches["json"], clients.javascript()
    url = bench.queue(VisibilityTimeout=600)
    with losing_answers(bench.cluster.endpoints[OWNER_REGION], bench.endpoint) as (endpoint, lost):
        answers = json.loads(run(["node", "retries.mjs", endpoint, url], clients.environment(), folder))
    check(bench, url, answers, lost)
