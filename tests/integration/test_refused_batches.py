"""SDKs retry a failed call, but not the failed entries of a 200. So a batch of which nothing is stored must fail."""

from __future__ import annotations

from contextlib import closing

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from shadowq_tools.local_cluster.cluster import LocalCluster

FIFO = {"FifoQueue": "true", "DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}


def test_a_full_fifo_queue_refuses_a_batch_as_a_whole_with_any_number_of_shards(tmp_path):
    def fill(url):
        for batch in range(11):
            fixed = {"MessageBody": "x", "MessageDeduplicationId": str(batch)}
            entries = [fixed | {"Id": group, "MessageGroupId": group} for group in "0123456789"]
            assert sqs.send_message_batch(QueueUrl=url, Entries=entries).get("Successful")

    session, once = boto3.Session("x", "x", region_name="us-east-1"), Config(retries={"total_max_attempts": 1})
    with (
        LocalCluster(tmp_path, regions=["a"], port=0) as cluster,
        closing(session.client("sqs", endpoint_url=cluster.endpoints["a"], config=once)) as sqs,
    ):
        for shards in "14":
            attributes = FIFO | {"Shards": shards, "MaxMessagesPerShard": "10"}
            with pytest.raises(ClientError, match=r"ServiceUnavailable.*The queue is full"):
                fill(sqs.create_queue(QueueName=f"q{shards}.fifo", Attributes=attributes)["QueueUrl"])
