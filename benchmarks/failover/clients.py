"""The client processes: ``python -m benchmarks.failover.clients KIND SITE FILE QUEUE...``.

Each sends and consumes side by side, and records everything in FILE. After the stop it goes on consuming until it is
killed. The first queue is used all the time. Any others share VISITS_PER_S.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import uvloop

from benchmarks.client import SqsClient
from benchmarks.failover.cluster import SQS_PORT
from benchmarks.failover.history import Recorder
from benchmarks.failover.network import ADDRESS
from shadowq.open_files import allow_open_files

PAUSE_S = 0.02
VISITS_PER_S = 150
"""A visit is a send, or else a receive with its delete."""
PATIENCE_S = 60.0
"""A call without an answer has failed after this time."""
BATCH = 10


async def repeat(record: Recorder, work: Callable[[], Awaitable[object]], pause_s: float = PAUSE_S) -> None:
    await asyncio.sleep(random.random() * pause_s)
    while not record.stopped:
        await work()
        await asyncio.sleep(pause_s)


async def sqs(record: Recorder, site: str, queues: list[str]) -> None:
    """Calls its own region's manager, and never retries."""
    endpoint = f"http://{ADDRESS[site]}:{SQS_PORT}"
    client = SqsClient(endpoint, len(queues) + 2)

    async def send(queue: str) -> None:
        with record.send(queue) as body:
            async with asyncio.timeout(PATIENCE_S):
                await client.send(f"{endpoint}/000000000000/{queue}", body)

    async def take(queue: str) -> int:
        url, messages = f"{endpoint}/000000000000/{queue}", []
        with record.call("receive"):
            async with asyncio.timeout(PATIENCE_S):
                messages = await client.receive(url, BATCH)
        for message in messages:
            record.received(message["Body"])
        if messages:
            with record.call("delete"):
                async with asyncio.timeout(PATIENCE_S):
                    answer = await client.delete_batch(url, [message["ReceiptHandle"] for message in messages])
                if answer.get("Failed"):
                    raise RuntimeError(answer["Failed"])
        return len(messages)

    async def visit(queue: str) -> None:
        await random.choice((send, take))(queue)

    async def empty(queue: str) -> None:
        while await take(queue) == BATCH:
            pass

    first, *others = queues
    await asyncio.gather(
        repeat(record, partial(send, first)),
        repeat(record, partial(take, first)),
        *(repeat(record, partial(visit, queue), max(PAUSE_S, len(others) / VISITS_PER_S)) for queue in others),
    )
    await asyncio.gather(*map(empty, queues))
    record.done()
    while True:
        await asyncio.gather(*map(empty, queues), asyncio.sleep(0.2))


KINDS = {"sqs": sqs}

if __name__ == "__main__":
    kind, site, file, *names = sys.argv[1:]
    allow_open_files()
    uvloop.run(KINDS[kind](Recorder(Path(file)), site, names))
