"""Reads a request in one step if its head has the *shape* of the one before: the same fields in the same order.

Model: an SDK changes only the values from call to call. So a head that llhttp has accepted becomes a regular expression
with a group for each value. That saves the parser's calls into Python, which are a dozen and more for each request.
Invariant: a shape matches only requests that reader.py would read in just the same way. Only POSTs with one
Content-Length, on a connection that stays open, have a shape.
"""

from __future__ import annotations

import re

from distribution_manager.frontends.http.messages import Headers, HttpRequest

SHAPES_MAX = 256
"""Of a process. None is ever replaced: making one takes a millisecond, which strangers must not get again and again."""
SHAPE_FIELDS_MAX = 32
SHAPE_HEAD_BYTES_MAX = 4096
NAMES_BYTES_MAX = 512
_CHANGE_THE_READING = frozenset({"transfer-encoding", "upgrade", "expect", "proxy-connection"})
_VALUES = {"content-length": "[0-9]{1,9}", "connection": "[Kk]eep-[Aa]live"}
_ANY_VALUE = "(?! )[^\r]++(?<! )"
_PRINTABLE = bytes(range(ord(" "), ord("~") + 1))
"""``translate`` checks the values' characters much quicker than the expression could."""


class HeadShape:
    def __init__(self, spellings: tuple[bytes, ...]) -> None:
        names = [spelling.decode("latin-1") for spelling in spellings]
        fields = "".join(f"{re.escape(name)}: ({_VALUES.get(name.lower(), _ANY_VALUE)})\r\n" for name in names)
        self._match = re.compile(rf"POST (/[\w./-]*+) HTTP/1\.1\r\n{fields}\r\n", re.ASCII).match
        self._names = [name.lower() for name in names]
        self._line_ends = b"\r\n" * (len(names) + 2)

    def read(self, data: bytes) -> HttpRequest | None:
        """None unless the data is exactly one request of this shape."""
        found = self._match(data[:SHAPE_HEAD_BYTES_MAX].decode("latin-1"))
        if found is None or data[: found.end()].translate(None, _PRINTABLE) != self._line_ends:
            return None
        path, *values = found.groups()
        headers = Headers(zip(self._names, values))  # noqa: B905 - as many groups as names, and ``strict`` is slow
        body = data[found.end() :]
        return HttpRequest("POST", path, headers, body) if len(body) == int(headers["content-length"]) else None


_shapes: dict[tuple[bytes, ...], HeadShape] = {}


def shape_of(request: HttpRequest, fields: list[tuple[bytes, bytes]]) -> HeadShape | None:
    """``request``: was accepted with these fields."""
    spellings, headers = tuple([name for name, _ in fields]), request.headers
    if (
        spellings not in _shapes
        and len(_shapes) < SHAPES_MAX
        and len(headers) == len(fields) <= SHAPE_FIELDS_MAX
        and sum(map(len, spellings)) <= NAMES_BYTES_MAX
        and headers.keys() >= {"host", "content-length"}
        and _CHANGE_THE_READING.isdisjoint(headers)
    ):
        _shapes[spellings] = HeadShape(spellings)
    return _shapes.get(spellings)
