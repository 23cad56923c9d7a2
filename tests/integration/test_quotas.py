"""The quota settings of a real manager, over SQS and gRPC."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import boto3
import botocore.exceptions
import pytest
from botocore.config import Config

from shadowq import Client, ClientError
from tests.integration.workers.guarded import ADMIN, LEAVER, guarded_cluster

pytestmark = pytest.mark.slow


async def test_quotas(tmp_path: Path) -> None:
    with guarded_cluster(tmp_path, "--key-bytes-per-second=100", "--default-max-bytes-per-shard=50000") as cluster:
        address, session = cluster.addresses("grpc")["one"], boto3.Session(*ADMIN, region_name="us-east-1")
        config = Config(retries={"max_attempts": 0})
        with closing(session.client("sqs", endpoint_url=cluster.endpoints["one"], config=config)) as sqs:
            url = sqs.create_queue(QueueName="q")["QueueUrl"]
            sqs.send_message(QueueUrl=url, MessageBody="x" * 100_000)
            with pytest.raises(botocore.exceptions.ClientError, match=r"RequestThrottled.*quota"):
                sqs.send_message(QueueUrl=url, MessageBody="x")
            assert (
                "MaxBytesPerShard" not in sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]
            )
            (message,) = sqs.receive_message(QueueUrl=url)["Messages"]
            for key, reason in ((ADMIN, "RESOURCE_EXHAUSTED.*quota"), (LEAVER, "The queue is full")):
                async with Client(address, key=key, patience_s=0) as client:
                    with pytest.raises(ClientError, match=reason):
                        await client.submit("q", "x")
            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
        async with Client(address, key=LEAVER) as client:
            await client.submit("q", "x")
