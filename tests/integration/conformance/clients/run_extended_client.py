"""python run_extended_client.py ENDPOINT S3_ENDPOINT BUCKET QUEUE...: passes payloads through S3 with AWS's client."""

from __future__ import annotations

import json
import sys
from typing import Any

import boto3
import sqs_extended_client  # noqa: F401 - it replaces boto3's Session

SMALL_PAYLOADS = 30
"""The client takes receipt handles apart, so it must meet many different ones."""


def pass_payloads(sqs: Any, name: str) -> int:
    url = sqs.get_queue_url(QueueName=name)["QueueUrl"]
    payloads = ["x" * 2_000_000, *(f"payload {number}" for number in range(SMALL_PAYLOADS))]
    for number, payload in enumerate(payloads):
        fifo = {"MessageGroupId": "g", "MessageDeduplicationId": str(number)} if name.endswith(".fifo") else {}
        sqs.send_message(QueueUrl=url, MessageBody=payload, **fifo)
    received = []
    while messages := sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10).get("Messages"):
        received += [message["Body"] for message in messages]
        first, *others = (message["ReceiptHandle"] for message in messages)
        sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=first, VisibilityTimeout=600)
        sqs.delete_message(QueueUrl=url, ReceiptHandle=first)
        if others:
            entries = [{"Id": str(number), "ReceiptHandle": handle} for number, handle in enumerate(others)]
            assert "Failed" not in sqs.delete_message_batch(QueueUrl=url, Entries=entries)
    assert sorted(received) == sorted(payloads)
    return len(received)


def main() -> None:
    endpoint, s3_endpoint, bucket, *names = sys.argv[1:]
    session = boto3.Session()
    sqs = session.client("sqs", endpoint_url=endpoint)
    sqs.s3_client = session.client("s3", endpoint_url=s3_endpoint)
    sqs.large_payload_support = bucket
    sqs.always_through_s3 = sqs.delete_payload_from_s3 = True
    print(json.dumps([pass_payloads(sqs, name) for name in names]))


if __name__ == "__main__":
    main()
