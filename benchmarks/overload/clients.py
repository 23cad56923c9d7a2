"""How each system is called. Only "boto3" retries, and only "sqs" makes other calls than single sends.

Model: a client connects, and returns a function that makes one call to a queue. Connections end with the process.
"""

from __future__ import annotations

import asyncio
import base64
import random
import re
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus

from botocore.exceptions import ClientError

from benchmarks.client import CallError, SqsClient
from benchmarks.failover.cluster import SQS_PORT
from benchmarks.failover.network import ADDRESS
from benchmarks.failover.peers import NATS_PORT, amqp_url
from benchmarks.overload.calls import Load
from benchmarks.systems import SqsCaller
from shadowq_tools.drills.workload import make_client

IN_FLIGHT_MAX = 8_500
"""Each call to ShadowQ needs a connection, and a manager with 20,000 open files accepts 8,976."""
SDK_THREADS_MAX = 512
NATS_TIMEOUT_S = 3600
"""The generator ends unanswered calls, alike for all systems."""
_RESOURCE = re.compile(r"Overloaded: (.+?) is saturated")

MakeCall = Callable[[str], Awaitable[object]]
"""A consumer's call returns how many messages it has deleted."""


class Refused(Exception):
    """The server asked the client to back off. The message is the reason that it gave."""


def endpoint(site: str) -> str:
    return f"http://{ADDRESS[site]}:{SQS_PORT}"


def queue_url(site: str, queue: str) -> str:
    return f"{endpoint(site)}/000000000000/{queue}"


def _body(load: Load) -> str:
    """Random, so that no system gains by compression."""
    return base64.b64encode(random.randbytes(load.body_bytes)).decode()[: load.body_bytes]


def _raise_if_throttled(error: Exception) -> None:
    if "RequestThrottled" in (text := str(error)):
        resource = _RESOURCE.search(text)
        raise Refused(resource[1] if resource else "no resource named") from error


async def _sqs(load: Load) -> MakeCall:
    client, body = SqsClient(endpoint(load.site), IN_FLIGHT_MAX, signer=load.signer), _body(load)

    async def call(queue: str) -> int:
        url = queue_url(load.site, queue)
        try:
            if load.operation == "consume":
                return await SqsCaller(client, url).take(load.batch)
            if load.operation == "send":
                await SqsCaller(client, url).send(load.batch, body)
            elif load.operation == "receive":
                request = {"QueueUrl": url, "MaxNumberOfMessages": load.batch, "VisibilityTimeout": 0}
                await client.call("ReceiveMessage", request)
            else:
                await client.call("GetQueueAttributes", {"QueueUrl": url, "AttributeNames": ["All"]})
        except CallError as error:
            _raise_if_throttled(error)
            raise
        return 0

    return call


async def _boto3(load: Load) -> MakeCall:
    client, body = make_client(endpoint(load.site), max_pool_connections=SDK_THREADS_MAX), _body(load)
    threads = ThreadPoolExecutor(SDK_THREADS_MAX)

    async def call(queue: str) -> None:
        send = partial(client.send_message, QueueUrl=queue_url(load.site, queue), MessageBody=body)
        try:
            await asyncio.wrap_future(threads.submit(send))
        except ClientError as error:
            _raise_if_throttled(error)
            raise

    return call


async def _nats(load: Load) -> MakeCall:
    import nats  # noqa: PLC0415 - a bench-only dependency

    connection = await nats.connect(f"nats://{ADDRESS[load.site]}:{NATS_PORT}")
    context, body = connection.jetstream(timeout=NATS_TIMEOUT_S), _body(load).encode()

    async def call(queue: str) -> None:
        try:
            await context.publish(queue, body)
        except nats.js.errors.APIError as error:
            if error.code == HTTPStatus.TOO_MANY_REQUESTS:
                raise Refused(error.description) from error
            raise

    return call


async def _rabbit(load: Load) -> MakeCall:
    """RabbitMQ refuses nothing: it stops reading the connection."""
    import aio_pika  # noqa: PLC0415 - a bench-only dependency

    connection = await aio_pika.connect(amqp_url(load.site))
    exchange, body = (await connection.channel()).default_exchange, _body(load).encode()
    return lambda queue: exchange.publish(aio_pika.Message(body, delivery_mode=aio_pika.DeliveryMode.PERSISTENT), queue)


CLIENTS = {"sqs": _sqs, "boto3": _boto3, "nats": _nats, "rabbit": _rabbit}
