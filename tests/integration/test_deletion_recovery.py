"""If the manager that began to delete a queue gives up, the queue's owner finishes the deletion."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from shadowq_tools.local_cluster.cluster import LocalCluster
from tests.waiting import wait_for

pytestmark = pytest.mark.slow
WAIT_S = 60.0


def client(endpoint: str, timeout_s: float) -> Any:
    config = Config(retries={"total_max_attempts": 1}, read_timeout=timeout_s)
    return boto3.client(
        "sqs",
        endpoint_url=endpoint,
        region_name="us-east-1",
        aws_access_key_id="x",
        aws_secret_access_key="x",
        config=config,
    )


def test_a_deletion_that_began_without_etcd_is_finished_when_etcd_is_back(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, regions=["near", "far"], port=0) as cluster:
        sqs, hasty = client(cluster.endpoints["near"], WAIT_S), client(cluster.endpoints["near"], 3)
        attributes = {"ShadowFactor": "1"}
        url = sqs.create_queue(QueueName="abandoned", Attributes=attributes)["QueueUrl"]
        sqs.send_message(QueueUrl=url, MessageBody="old")
        cluster.freeze("etcd")
        with pytest.raises((BotoCoreError, ClientError)):
            hasty.delete_queue(QueueUrl=url)
        with contextlib.suppress(BotoCoreError), pytest.raises(hasty.exceptions.QueueDoesNotExist):
            hasty.send_message(QueueUrl=url, MessageBody="sealed")
        cluster.resume("etcd")

        wait_for(lambda: "QueueUrls" not in sqs.list_queues(), WAIT_S, "the queue is gone")

        url = sqs.create_queue(QueueName="abandoned", Attributes=attributes)["QueueUrl"]
        sqs.send_message(QueueUrl=url, MessageBody="new")
        (message,) = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=5)["Messages"]
        assert message["Body"] == "new"
