"""Whatever a shape reads, llhttp reads in the same way."""

from __future__ import annotations

import pytest
from msgspec.structs import astuple

from distribution_manager.frontends.http import head_shapes
from distribution_manager.frontends.http.request_parser import HEAD_BYTES_MAX, RequestReader

USUAL = b"POST /0/q HTTP/1.1\r\nHost: x\r\nConnection: keep-alive\r\nX-A: b c\r\nContent-Length: 4\r\n\r\nbody"


@pytest.fixture(autouse=True)
def _no_shapes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(head_shapes, "_shapes", {})


def after(data: bytes) -> RequestReader:
    reader = RequestReader(1_000)
    reader.feed(data)
    return reader


def whole(reader, data):
    return None if (shape := reader.shape_for(data)) is None else shape.read(data)


def test_every_change_of_one_byte() -> None:
    reader, taken = after(USUAL), 0
    for place in range(len(USUAL) + 1):
        for new in [b"", b"\r\n", b"\r\n\r\n", *(bytes([byte]) for byte in range(256))]:
            for data in (USUAL[:place] + new + USUAL[place:], USUAL[:place] + new + USUAL[place + 1 :]):
                if (request := whole(reader, data)) is not None:
                    taken += 1
                    assert [astuple(request)] == [astuple(one) for one in after(data).complete], data
    assert taken > 1_000


@pytest.mark.parametrize("before", [USUAL + b"P", USUAL + USUAL[:-1], USUAL.replace(b"keep-alive", b"close")])
def test_only_where_a_request_may_begin(before: bytes) -> None:
    assert whole(after(before), USUAL) is None


@pytest.mark.parametrize("field", [b"Expect: 100-continue", b"Upgrade: h2c", b"x-a: again", b"Proxy-Connection: a"])
def test_heads_without_a_shape(field: bytes) -> None:
    data = USUAL.replace(b"X-A", field + b"\r\nX-A")
    assert whole(after(data), data) is None


def test_empty_lines_between_requests_do_not_add_up_to_a_long_head() -> None:
    reader = after(USUAL)
    for data in [b"\r\n" * (HEAD_BYTES_MAX // 4), USUAL] * 3:
        if whole(reader, data) is None:
            reader.feed(data)
    assert whole(reader, USUAL) is not None


def test_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(head_shapes, "SHAPES_MAX", 1)
    assert whole(after(USUAL), USUAL.replace(b": 4", b": 1001") + bytes(997)) is None
    other = USUAL.replace(b"X-A", b"X-B")
    assert whole(after(other), other) is None
