"""AWS's extended client for Python, which keeps payloads in S3. Here that is moto's."""

from __future__ import annotations

import json

import pytest

from tests.backups import s3_server
from tests.integration.conformance.conftest import Bench

from .conftest import HERE, Clients, run

pytestmark = pytest.mark.timeout(900)


@pytest.mark.slow
def test_messages_and_their_payloads_are_deleted_together(
    clients: Clients, benches: dict[str, Bench], endpoint: str, queues: tuple[str, str]
) -> None:
    python, environment = clients.python("extended-client")
    with s3_server() as s3:
        s3.create_bucket(Bucket="payloads")
        arguments = [endpoint, s3.meta.endpoint_url, "payloads", *queues]
        environment["AWS_ENDPOINT_URL_S3"] = s3.meta.endpoint_url  # for any S3 client that it makes by itself
        assert json.loads(run([*python, str(HERE / "run_extended_client.py"), *arguments], environment)) == [31, 31]
        assert s3.list_objects_v2(Bucket="payloads")["KeyCount"] == 0
    for name in queues:
        counts = benches["json"].sqs.get_queue_attributes(QueueUrl=name, AttributeNames=["All"])["Attributes"]
        assert counts["ApproximateNumberOfMessages"] == counts["ApproximateNumberOfMessagesNotVisible"] == "0"
