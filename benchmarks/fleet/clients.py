"""What the generator needs of a system's clients, and those of ShadowQ.

Model: one process has the clients of all regions, so they share a clock. A socket belongs to the network namespace in
which it was made. So a client reaches its own region's server without delay, and without work for the carrier.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol, TypeVar

import msgspec

from benchmarks.fleet.workload import BATCH, SHORT_POLL_PAUSE_S, Workload
from benchmarks.harness.client import SqsClient, _Connection
from benchmarks.harness.credentials import Credentials
from benchmarks.harness.network import ADDRESS, REGIONS, Network
from benchmarks.harness.network_cluster import SQS_PORT

CONNECT_S_MAX = 10.0
POOL_CONNECTIONS = 100
"""HTTP has one call in flight per connection. Each region has this many for sends, and as many for deletes."""
FIFO_GROUPS = 1000

P = TypeVar("P", bound=asyncio.Protocol)


class ConnectError(Exception):
    """No connection was established."""


@dataclass(frozen=True)
class Dialer:
    network: Network
    credentials: Credentials

    async def connect(self, region: str, port: int, protocol: Callable[[], P], *, greeted: bool = False) -> P:
        """Opens a TLS connection. If ``greeted``, the server first sends a line without TLS. Raises ConnectError."""
        loop, host, tls = asyncio.get_running_loop(), ADDRESS[region], self.credentials.client_tls
        with self.network.at(region):
            plain = socket.socket()
        plain.setblocking(False)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                await loop.sock_connect(plain, (host, port))
                while greeted and (await loop.sock_recv(plain, 4096))[-1:] not in (b"\n", b""):
                    pass
                return (await loop.create_connection(protocol, sock=plain, ssl=tls, server_hostname=host))[1]
        except OSError as error:
            plain.close()
            raise ConnectError(repr(error)) from error


class Consumer(Protocol):
    """A consumer's client tells the generator what happens through this."""

    region: str
    queue: str

    def waits(self) -> None:
        """It is connected, and asks for messages."""

    def answered(self) -> None:
        """A receive has ended without an error."""

    def got(self, body: bytes, delete: Awaitable[object] | None) -> None:
        """A message has arrived. The consumer goes on without waiting for ``delete``."""


class Clients(Protocol):
    """The constructor takes a Dialer and the Workload. A call that fails raises an exception, and is not retried."""

    async def open(self) -> None:
        """Connects the producers of all regions."""

    async def send(self, region: str, queue: str, body: bytes) -> None: ...

    async def consume(self, consumer: Consumer) -> None:
        """Connects, and consumes until a call fails."""


def first_wait_s(workload: Workload) -> int:
    """A consumer's first poll is shorter by chance, so that the polls of all consumers do not end in waves."""
    return random.randint(1, workload.wait_s) if workload.wait_s else 0


class _RegionalClient(SqsClient):
    def __init__(self, dialer: Dialer, region: str, connections: int) -> None:
        super().__init__(f"https://{ADDRESS[region]}:{SQS_PORT}", connections, dialer.credentials)
        self._dialer, self._region = dialer, region

    async def _connect(self) -> _Connection:
        return await self._dialer.connect(self._region, self.port, _Connection)


class SqsClients:
    """Every call is signed anew."""

    def __init__(self, dialer: Dialer, workload: Workload) -> None:
        self._dialer, self._workload = dialer, workload
        self._senders = {region: _RegionalClient(dialer, region, POOL_CONNECTIONS) for region in REGIONS}
        self._deleters = {region: _RegionalClient(dialer, region, POOL_CONNECTIONS) for region in REGIONS}

    async def open(self) -> None:
        await asyncio.gather(*(pool.connect_all() for pool in (*self._senders.values(), *self._deleters.values())))

    async def send(self, region: str, queue: str, body: bytes) -> None:
        request = {"QueueUrl": queue, "MessageBody": body.decode()}
        if self._workload.fifo:
            request["MessageGroupId"] = str(random.randrange(FIFO_GROUPS))
        await self._senders[region].call_encoded("SendMessage", msgspec.json.encode(request))

    async def consume(self, consumer: Consumer) -> None:
        queue, deleter, wait_s = consumer.queue, self._deleters[consumer.region], first_wait_s(self._workload)
        async with _RegionalClient(self._dialer, consumer.region, 1) as client:
            consumer.waits()
            if not wait_s:
                await asyncio.sleep(random.uniform(0, SHORT_POLL_PAUSE_S))
            while True:
                messages = await client.receive(queue, BATCH, wait_s)
                consumer.answered()
                for message in messages:
                    consumer.got(message["Body"].encode(), deleter.delete(queue, message["ReceiptHandle"]))
                wait_s = self._workload.wait_s
                if not (wait_s or messages):
                    await asyncio.sleep(SHORT_POLL_PAUSE_S)
