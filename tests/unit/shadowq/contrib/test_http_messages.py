"""Responses as managers, proxies and wrong ports give them."""

from __future__ import annotations

import io
from types import SimpleNamespace
from typing import Any

import pytest

from shadowq.contrib.http_messages import HEAD_BYTES_MAX, READ_BYTES, encode_request, receive_response

OK = b"HTTP/1.1 200 OK\r\n"
SIZED = OK + b"Content-Length: 2\r\n\r\n{}"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\n{\r\n1\r\n}\r\n0\r\n\r\n"


def giving(data: bytes, step_bytes: int = READ_BYTES) -> Any:
    stream = io.BytesIO(data)
    return SimpleNamespace(recv=lambda _: stream.read(step_bytes))


@pytest.mark.parametrize("step_bytes", [1, READ_BYTES])
@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (SIZED, (200, b"{}", True)),
        (CHUNKED, (200, b"{}", True)),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + SIZED, (200, b"{}", True)),
        (OK + b"Connection: close\r\nContent-Length: 2\r\n\r\n{}", (200, b"{}", False)),
        (b"HTTP/1.0 503 Service Unavailable\r\n\r\nno server", (503, b"no server", False)),
        (b"HTTP/1.1 204 No Content\r\n\r\n", (204, b"", True)),
    ],
)
def test_a_response_is_read_whole(data: bytes, expected: object, step_bytes: int) -> None:
    assert receive_response(giving(data, step_bytes))[:3] == expected


@pytest.mark.parametrize("data", [SIZED, CHUNKED])
def test_a_response_that_is_cut_anywhere_is_an_error(data: bytes) -> None:
    for length in range(len(data)):
        with pytest.raises(ConnectionError, match="without a complete response"):
            receive_response(giving(data[:length]))


@pytest.mark.parametrize("data", [b"AMQP\0\0\t\1", b"-ERR unknown command\r\n", SIZED + SIZED])
def test_another_protocol_is_an_error(data: bytes) -> None:
    with pytest.raises(ConnectionError, match="not HTTP"):
        receive_response(giving(data))


def test_headers_are_bounded() -> None:
    with pytest.raises(ConnectionError, match="bytes of headers"):
        receive_response(giving(OK + b"a: " + b"x" * HEAD_BYTES_MAX))


def test_a_header_cannot_add_another() -> None:
    with pytest.raises(ValueError, match="control character") as caught:
        encode_request("POST", "/", {"authorization": "hush\r\nother: 1"}, b"")
    assert "hush" not in str(caught.value)
