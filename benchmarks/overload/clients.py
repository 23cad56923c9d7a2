"""How each system is called. Timeouts and retries are the same for all, and are in sdk.py.

Model: a client connects, and returns a function that makes one attempt to send. Connections end with the process.
"""

from __future__ import annotations

import base64
import random
import re
from collections.abc import Awaitable, Callable
from functools import cache
from http import HTTPStatus

import msgspec

from benchmarks.harness.client import CallError, HandshakeError, SqsClient
from benchmarks.harness.network import ADDRESS
from benchmarks.harness.network_cluster import SQS_PORT
from benchmarks.harness.network_peers import NATS_PORT, amqp_url
from benchmarks.overload.calls import Load

NATS_TIMEOUT_S = 3600
"""The library's own timeout must not end an attempt before that of sdk.py does."""
_RESOURCE = re.compile(r"Overloaded: (.+?) is saturated")

MakeAttempt = Callable[[int, int], Awaitable[object]]
"""It takes the call's invocation id, and the attempt's number from 1."""


class Refused(Exception):
    """The server asked the client to back off. The message is the reason that it gave."""


class Unavailable(Exception):
    """The server answered with a 503 that is no refusal, so the attempt may have been executed."""


def endpoint(site: str) -> str:
    return f"https://{ADDRESS[site]}:{SQS_PORT}"


def queue_url(site: str, queue: str) -> str:
    return f"{endpoint(site)}/000000000000/{queue}"


@cache
def _body(size_bytes: int) -> str:
    """The text is random, so that no system gains by compression."""
    return base64.b64encode(random.randbytes(size_bytes)).decode()[:size_bytes]


async def _sqs(load: Load) -> MakeAttempt:
    client = SqsClient(endpoint(load.site), load.pool.slots, load.credentials, share_signatures=True)
    request = msgspec.json.encode({"QueueUrl": queue_url(load.site, load.queue), "MessageBody": _body(load.body_bytes)})
    if load.pool.standing:
        await client.connect_all()

    async def attempt(invocation: int, number: int) -> None:
        try:
            await client.call_encoded("SendMessage", request, invocation, number)
        except HandshakeError as error:
            raise Refused("a TLS handshake") from error
        except CallError as error:
            status, text = error.args
            if "RequestThrottled" in text or "Overloaded" in text:
                resource = _RESOURCE.search(text)
                raise Refused(resource[1] if resource else "no resource named") from error
            if status == HTTPStatus.SERVICE_UNAVAILABLE:
                raise Unavailable(text) from error
            raise

    return attempt


async def _nats(load: Load) -> MakeAttempt:
    import nats  # noqa: PLC0415 - a bench-only dependency

    connection = await nats.connect(f"nats://{ADDRESS[load.site]}:{NATS_PORT}")
    context, body = connection.jetstream(timeout=NATS_TIMEOUT_S), _body(load.body_bytes).encode()

    async def attempt(*_: int) -> None:
        try:
            await context.publish(load.queue, body)
        except nats.js.errors.APIError as error:
            if error.code == HTTPStatus.TOO_MANY_REQUESTS:
                raise Refused(error.description) from error
            raise

    return attempt


async def _rabbit(load: Load) -> MakeAttempt:
    """RabbitMQ refuses nothing: it stops reading the connection."""
    import aio_pika  # noqa: PLC0415 - a bench-only dependency

    connection = await aio_pika.connect(amqp_url(load.site))
    exchange, body = (await connection.channel()).default_exchange, _body(load.body_bytes).encode()
    persistent = aio_pika.DeliveryMode.PERSISTENT
    return lambda *_: exchange.publish(aio_pika.Message(body, delivery_mode=persistent), load.queue)


CLIENTS = {"sqs": _sqs, "nats": _nats, "rabbit": _rabbit}
