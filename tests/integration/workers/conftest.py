from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from shadowq import Client
from shadowq_dev.testing import ShadowQ


@pytest.fixture
async def client(shadowq: ShadowQ) -> AsyncIterator[Client]:
    """Of ``shadowq dev``. The queue "q" keeps statuses, and allows three attempts before "dead"."""
    async with Client(shadowq.grpc, patience_s=0) as client:
        await client.create_queue("dead")
        redrive = {"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:dead", "maxReceiveCount": 3}
        await client.create_queue("q", StatusRetentionSeconds=86400, RedrivePolicy=redrive)
        yield client
