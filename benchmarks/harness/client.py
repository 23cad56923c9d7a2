"""A fast asyncio client for SQS servers, so that a benchmark measures the server and not the client.

Model: each connection has at most one call in flight. Requests use the SDKs' JSON protocol, but are built by hand.
Like theirs, each has an invocation id. If the server closes a connection, a new one is opened. Nothing is retried.
A call costs some 30 µs, compared with 500 µs in aiobotocore.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import uuid
from collections import deque
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import msgspec

from shadowq.contrib.sqs_client import _signed_headers

if TYPE_CHECKING:
    from benchmarks.harness.credentials import Credentials

Json = dict[str, Any]

SERVICE_UNAVAILABLE = 503
CREATE_TRIES_MAX = 20
CREATE_RETRY_SECONDS = 0.25

_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_CLOSES = re.compile(rb"\r\nconnection: *close", re.IGNORECASE)
_REQUEST = b"%b%012x\r\namz-sdk-request: attempt=%d\r\nContent-Length: %d\r\n\r\n"
"""A counter completes the invocation id with which the head ends: that is cheaper than a new UUID."""
WRITE_BYTES_MAX = 64 * 1024
"""A larger body is written in pieces, as the server reads. Whole copies would take much CPU time."""
new_invocation = itertools.count(1).__next__
AUTHORIZATION = (
    "AWS4-HMAC-SHA256 Credential=benchmark/20260101/us-east-1/sqs/aws4_request,"
    " SignedHeaders=host;x-amz-date, Signature=0000000000000000000000000000000000000000000000000000000000000000"
)
"""A header of the usual length with a wrong signature. Servers must not check it."""


class CallError(Exception):
    """The server answered with an error. ``args`` are the HTTP status and the body."""


class HandshakeError(ConnectionResetError):
    """No request was sent."""


class _Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self.open = True
        self._transport: asyncio.Transport | None = None
        self._answer: asyncio.Future[tuple[int, bytes]] | None = None
        self._received = b""
        self._unsent = memoryview(b"")
        self._is_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]

    def call(self, head: bytes, body: bytes) -> asyncio.Future[tuple[int, bytes]]:
        assert self._transport is not None
        self._answer = asyncio.get_running_loop().create_future()
        self._transport.write(head + body[:WRITE_BYTES_MAX])
        if len(body) > WRITE_BYTES_MAX:
            self._unsent = memoryview(body)[WRITE_BYTES_MAX:]
            self._write_pieces()
        return self._answer

    def _write_pieces(self) -> None:
        while self._unsent and self._transport is not None and self.open and not self._is_paused:
            piece, self._unsent = self._unsent[:WRITE_BYTES_MAX], self._unsent[WRITE_BYTES_MAX:]
            self._transport.write(piece)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._write_pieces()

    def data_received(self, data: bytes) -> None:
        received = self._received = self._received + data if self._received else data
        end = received.find(b"\r\n\r\n")
        if end < 0:
            return
        length = _LENGTH.search(received, 0, end + 2)
        start = end + 4
        needed = int(length[1]) if length else 0
        if len(received) - start < needed:
            return
        if self._unsent or _CLOSES.search(received, 0, end + 2):
            self.close()
        self._received = b""
        if self._answer is not None and not self._answer.done():
            self._answer.set_result((int(received[9:12]), received[start : start + needed]))

    def connection_lost(self, _: Exception | None) -> None:
        self.open = False
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(ConnectionError("the server closed the connection"))

    def close(self) -> None:
        self.open = False
        if self._transport is not None:
            self._transport.close()


class SqsClient:
    """``connections`` is the largest number of calls in flight; further calls wait. Use it with ``async with``.

    With ``credentials``, it uses TLS, and signs each request anew unless equal calls may ``share_signatures``.
    ``async with`` then opens all connections. Otherwise they are opened on demand.
    """

    def __init__(
        self,
        endpoint: str,
        connections: int = 64,
        credentials: Credentials | None = None,
        *,
        share_signatures: bool = False,
    ) -> None:
        parts = urlsplit(endpoint)
        self.host, self.port = parts.hostname or "127.0.0.1", parts.port or 80
        self.calls = 0
        self._rotates = False
        self._credentials = credentials
        self._sign = lru_cache(self._signed_head) if share_signatures else self._signed_head
        self._free: deque[_Connection | None] = deque([None] * connections)
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._headers: dict[str, bytes] = {}
        self._head_end = f"amz-sdk-invocation-id: {str(uuid.uuid4())[:-12]}"

    async def __aenter__(self) -> SqsClient:
        if self._credentials:  # handshakes must not fall into a measurement
            await self.connect_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        for connection in self._free:
            if connection is not None:
                connection.close()
        await asyncio.sleep(0)

    async def connect_all(self) -> None:
        """They are then used in turn, or the server would close the idle ones."""
        self._free, self._rotates = deque([await self._connect() for _ in self._free]), True

    # --- calls -----------------------------------------------------------------------------------------------------

    async def call(self, operation: str, body: Json) -> Json:
        """Raises CallError, ConnectionError."""
        answer = await self.call_encoded(operation, msgspec.json.encode(body))
        value: Json = msgspec.json.decode(answer) if answer else {}
        return value

    async def call_encoded(self, operation: str, body: bytes, invocation: int = 0, attempt: int = 1) -> bytes:
        """Sends an encoded body, which saves time for repeated calls. Raises CallError, ConnectionError.

        A caller that retries gives all attempts of a call the same ``invocation``, from ``new_invocation``.
        """
        if self._credentials:
            head = self._sign(operation, body)
        elif not (head := self._headers.get(operation, b"")):
            head = self._headers[operation] = self._head(operation)
        while not self._free:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(waiter)
            await waiter
        connection = self._free.popleft() if self._rotates else self._free.pop()
        try:
            if connection is None or not connection.open:
                connection = await self._connect()
            head = _REQUEST % (head, invocation or new_invocation(), attempt, len(body))
            status, answer = await connection.call(head, body)
        except BaseException:
            if connection is not None:
                connection.close()
            raise
        finally:
            self._free.append(connection)
            if self._waiting:
                self._waiting.popleft().set_result(None)
        self.calls += 1
        if status != 200:
            raise CallError(status, answer.decode(errors="replace"))
        return answer

    def _head(self, operation: str) -> bytes:
        return (
            f"POST / HTTP/1.1\r\nHost: {self.host}:{self.port}\r\nX-Amz-Target: AmazonSQS.{operation}\r\n"
            f"Content-Type: application/x-amz-json-1.0\r\nX-Amz-Date: 20260101T000000Z\r\n"
            f"Authorization: {AUTHORIZATION}\r\n{self._head_end}"
        ).encode()

    def _signed_head(self, operation: str, body: bytes) -> bytes:
        assert self._credentials is not None
        headers = _signed_headers(self._credentials.signer, f"{self.host}:{self.port}", operation, body)
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        return f"POST / HTTP/1.1\r\n{lines}{self._head_end}".encode()

    async def _connect(self) -> _Connection:
        loop = asyncio.get_running_loop()
        tls = self._credentials.client_tls if self._credentials else None
        try:
            _, connection = await loop.create_connection(_Connection, self.host, self.port, ssl=tls)
        except ConnectionResetError as error:
            raise HandshakeError("the server closed the connection before its handshake") from error
        return connection

    # --- operations ------------------------------------------------------------------------------------------------

    async def create_queue(self, name: str, **attributes: str) -> str:
        """Returns the QueueUrl. Retries after a 503, as SDKs do: a new cluster may not know all its regions yet."""
        for _ in range(CREATE_TRIES_MAX - 1):
            try:
                return await self._create_queue(name, attributes)
            except CallError as error:
                if error.args[0] != SERVICE_UNAVAILABLE:
                    raise
            await asyncio.sleep(CREATE_RETRY_SECONDS)
        return await self._create_queue(name, attributes)

    async def _create_queue(self, name: str, attributes: Json) -> str:
        answer = await self.call("CreateQueue", {"QueueName": name, "Attributes": attributes})
        return str(answer["QueueUrl"])

    async def send(self, url: str, body: str) -> Json:
        return await self.call("SendMessage", {"QueueUrl": url, "MessageBody": body})

    async def send_batch(self, url: str, bodies: list[str]) -> Json:
        return await self.call("SendMessageBatch", send_batch_body(url, bodies))

    async def receive(self, url: str, count: int = 1, wait_s: int = 0) -> list[Json]:
        answer = await self.call(
            "ReceiveMessage", {"QueueUrl": url, "MaxNumberOfMessages": count, "WaitTimeSeconds": wait_s}
        )
        return answer.get("Messages") or []

    async def delete(self, url: str, handle: str) -> None:
        await self.call("DeleteMessage", {"QueueUrl": url, "ReceiptHandle": handle})

    async def delete_batch(self, url: str, handles: list[str]) -> Json:
        entries = [{"Id": str(index), "ReceiptHandle": handle} for index, handle in enumerate(handles)]
        return await self.call("DeleteMessageBatch", {"QueueUrl": url, "Entries": entries})


def send_batch_body(url: str, bodies: list[str]) -> Json:
    entries = [{"Id": str(index), "MessageBody": body} for index, body in enumerate(bodies)]
    return {"QueueUrl": url, "Entries": entries}
