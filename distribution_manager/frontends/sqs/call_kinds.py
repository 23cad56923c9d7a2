"""What JSON calls claim to be, by one pattern match each. Nothing is verified or decoded.

A flood can bring more of these calls than are served, so ``sort`` avoids Python function calls.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Protocol, TypeVar

from msgspec import Struct

from distribution_manager.core.overload.fair_queue import FlowId
from distribution_manager.frontends.http.head_shapes import ANY_VALUE, SHAPE_HEAD_BYTES_MAX, SHAPES_MAX, HeadShape
from distribution_manager.frontends.sqs.admission import TARGET_PRIORITIES, peeked_name
from distribution_manager.frontends.sqs.json_codec import TARGETS
from distribution_manager.queues.retry_headers import ATTEMPT_HEADERS, ID_HEADERS, invocation_of
from distribution_manager.request_log import TEXT_CHARACTERS_MAX

KINDS_MAX = 1024
_SHARED_HEADERS = ("x-amz-target", *ATTEMPT_HEADERS)
_KEY = r"AWS4-HMAC-SHA256 Credential=(?P<key>\w{1,128}+)/.*"
_OWN_VALUES = {
    "content-length": "(?P<length>[0-9]{1,9})",
    "x-forwarded-for": f"(?P<forwarded>[ -~]{{1,{TEXT_CHARACTERS_MAX}}}+)",
}
_URL_FIRST = r'(?P<url>\{"QueueUrl": ?"[^"]{1,400}+")?'


class CallKind(Struct, eq=False):
    """What many calls have in common."""

    key: str
    flow: FlowId
    operation: str
    attempt: int
    shape: HeadShape


class Caller(Protocol):
    remote: str
    caller: str | None


C = TypeVar("C", bound=Caller)
Skimmed = tuple[C, CallKind, bytes, bytes]
"""A call: its connection, kind, invocation id and X-Forwarded-For."""


class Skimmer:
    """For the requests of one shape. ``has_keys``: whether flows belong to the access keys that calls name."""

    def __init__(self, shape: HeadShape, has_keys: bool) -> None:
        self._shape = shape
        values = {name: f"(?P<shared{place}>.*)" for place, name in enumerate(_SHARED_HEADERS)}
        values |= _OWN_VALUES | {_id_header(shape): f"(?P<id>{ANY_VALUE})"}
        if has_keys:
            values["authorization"] = _KEY
        pattern = re.compile(f"{shape.loose_pattern(values)}(?P<empty>)(?={_URL_FIRST})".encode("latin-1"))

        def places(*names: str) -> tuple[int, ...]:
            return tuple(pattern.groupindex.get(name, pattern.groupindex["empty"]) for name in names)

        self._matches_nothing = has_keys and "authorization" not in shape.names
        self._match = pattern.match
        self._shared = places("url", "key", *(f"shared{place}" for place in range(len(_SHARED_HEADERS))))
        self._own = places("length", "id", "forwarded")

    def sort(self, requests: Iterable[tuple[C, bytes]], by_kind: dict[CallKind, list[Skimmed[C]]]) -> list[C]:
        """Adds those that are exactly one send, receive, delete or visibility change. Returns the others.

        A call that names another key than the last to sign on its connection is among the others.
        """
        if self._matches_nothing:
            return [connection for connection, _ in requests]
        others, match, shared = [], self._match, self._shared
        length, invocation_id, forwarded_for = self._own
        kind, last_values = None, None
        for connection, data in requests:
            found = match(data, 0, SHAPE_HEAD_BYTES_MAX)
            if found is not None and len(data) - found.end() == int(found[length]):
                if (values := found.group(*shared)) != last_values or not values[0]:
                    kind = _kind_of(values[0] or peeked_name(data, found.end()), self._shape, values[1:])
                    last_values = values
                if kind is not None and (not connection.caller or connection.caller == kind.key):
                    by_kind[kind].append((connection, kind, found[invocation_id], found[forwarded_for]))
                    continue
            others.append(connection)
        return others

    def missing_bytes(self, data: bytes) -> int:
        """Of a JSON call whose head has come. Otherwise 0."""
        found = None if self._matches_nothing else self._match(data, 0, SHAPE_HEAD_BYTES_MAX)
        if found is None or "x-amz-target" not in self._shape.names:
            return 0
        return max(0, found.end() + int(found["length"]) - len(data))


skimmer_of = lru_cache(2 * SHAPES_MAX)(Skimmer)


@lru_cache(KINDS_MAX)
def _kind_of(queue: bytes | None, shape: HeadShape, shared: tuple[bytes | None, ...]) -> CallKind | None:
    """``queue``: its name, or a body up to the end of its URL."""
    if queue is not None and queue.startswith(b"{"):
        queue = peeked_name(queue, 0)
    key, *values = ((value or b"").decode("latin-1").strip(" \t") for value in shared)
    headers = {name: value for name, value in zip(_SHARED_HEADERS, values, strict=True) if value}
    target = headers.get("x-amz-target", "")
    if queue is None or target not in TARGET_PRIORITIES:
        return None
    _, attempt = invocation_of(headers | {_id_header(shape): "any"}, key, "")
    return CallKind(key, (key, queue.decode(), TARGET_PRIORITIES[target]), TARGETS[target].name, attempt, shape)


def _id_header(shape: HeadShape) -> str:
    return next((name for name in ID_HEADERS if name in shape.names), "")
