"""The client processes: ``python -m benchmarks.failover.clients KIND[:BODY_BYTES] PLACE FILE QUEUE...``.

PLACE is the client's site, or for boto3 its endpoint. Each client sends and consumes side by side, and records
everything in FILE. After the stop it goes on consuming until it is killed.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

import shadowq
from benchmarks.failover import peer_clients
from benchmarks.failover.history import Recorder
from benchmarks.failover.load import BATCH, PATIENCE_S, PAUSE_S, repeat
from benchmarks.harness.client import SqsClient
from benchmarks.harness.network import ADDRESS
from benchmarks.harness.network_cluster import GRPC_PORT, SQS_PORT, addresses
from shadowq.runtime.open_files import allow_open_files

VISITS_PER_S = 150
"""A visit is a send, or else a receive with its delete."""
EMPTYING_PAUSE_S = 0.2
EMPTYING_AT_ONCE = 64


async def sqs(record: Recorder, site: str, *queues: str) -> None:
    """Calls its own region's manager, and never retries.

    The first queue is used all the time. The others share VISITS_PER_S in turn, each with one visit at a time.
    """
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
        visited.remove(queue)

    async def visit_others() -> None:
        began_s = time.monotonic()
        async with asyncio.TaskGroup() as visits:
            for number, queue in enumerate(itertools.cycle(random.sample(others, len(others)))):
                await asyncio.sleep(began_s + number / VISITS_PER_S - time.monotonic())
                if record.stopped:
                    break
                if queue not in visited:
                    visited.add(queue)
                    visits.create_task(visit(queue))

    async def empty(queue: str) -> None:
        async with emptying:
            while await take(queue) == BATCH:
                pass

    first, *others = queues
    visited, emptying = set[str](), asyncio.Semaphore(EMPTYING_AT_ONCE)
    await asyncio.gather(repeat(record, partial(send, first)), repeat(record, partial(take, first)), visit_others())
    await asyncio.gather(*map(empty, queues))
    record.done()
    while True:
        await asyncio.gather(*map(empty, queues), asyncio.sleep(EMPTYING_PAUSE_S))


async def boto3(record: Recorder, endpoint: str, queue: str) -> None:
    from boto3 import client  # noqa: PLC0415 - a bench-only dependency

    sdk = client("sqs", "us-east-1", endpoint_url=endpoint, aws_access_key_id="bench", aws_secret_access_key="bench")
    url = f"{endpoint}/000000000000/{queue}"

    def send() -> None:
        with record.send(queue) as body:
            sdk.send_message(QueueUrl=url, MessageBody=body)

    def take() -> None:
        messages = []
        with record.call("receive"):
            messages = sdk.receive_message(QueueUrl=url, MaxNumberOfMessages=BATCH).get("Messages", [])
        for message in messages:
            record.received(message["Body"])
        if entries := [{"Id": str(n), "ReceiptHandle": one["ReceiptHandle"]} for n, one in enumerate(messages)]:
            with record.call("delete"):
                if failed := sdk.delete_message_batch(QueueUrl=url, Entries=entries).get("Failed"):
                    raise RuntimeError(failed)

    await asyncio.gather(*(repeat(record, partial(asyncio.to_thread, work)) for work in (send, take)))
    record.done()
    while True:
        await asyncio.to_thread(take)
        await asyncio.sleep(PAUSE_S)


async def worker(record: Recorder, _site: str, queue: str) -> None:
    app = shadowq.Worker(concurrency=BATCH)

    @app.task(queue)
    async def handle(task: shadowq.Task) -> None:
        record.received(task.body)

    async def send() -> None:
        with record.send(queue) as body:
            await client.submit(queue, body)

    async def produce() -> None:
        await repeat(record, send)
        record.done()

    async with shadowq.Client(addresses(GRPC_PORT)) as client:
        await asyncio.gather(app.run(client), produce())


def _celery_app(queue: str) -> Any:
    from celery import Celery  # noqa: PLC0415 - a bench-only dependency

    app = Celery(broker=";".join(f"shadowq://{address}" for address in addresses(SQS_PORT)))
    app.conf.update(task_default_queue=queue, task_acks_late=True, worker_prefetch_multiplier=BATCH)
    return app


async def celery(record: Recorder, _site: str, queue: str) -> None:
    app = _celery_app(queue)

    def send() -> None:
        with record.send(queue) as body:
            app.send_task("handle", [body])

    await repeat(record, partial(asyncio.to_thread, send))
    record.done()
    await asyncio.Event().wait()


def celery_worker(record: Recorder, _site: str, queue: str) -> None:
    app = _celery_app(queue)

    @app.task(name="handle")
    def handle(body: str) -> None:
        record.received(body)

    app.worker_main(["worker", "--pool=solo", "--without-gossip", "--without-mingle", "--without-heartbeat"])


def main(kind: str, place: str, file: str, *queues: str) -> None:
    allow_open_files()
    kind, _, body_bytes = kind.partition(":")
    record = Recorder(Path(file), int(body_bytes or 0))
    if kind == "celery-worker":
        celery_worker(record, place, *queues)
    else:
        clients = sqs, boto3, worker, celery, peer_clients.nats, peer_clients.rabbit
        kinds = {one.__name__: one for one in clients}
        uvloop.run(kinds[kind](record, place, *queues))


if __name__ == "__main__":
    main(*sys.argv[1:])
