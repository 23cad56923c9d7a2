"""Refuses the JSON calls of a flow that is being refused anyway, without parsing, verifying or decoding them.

Model: a saturated manager may refuse more calls than it serves, so their cost decides its throughput. The refusals
of GATHERED_S are answered back to back, and counted together. A call that is not taken here takes the usual way.
Invariants: a call is refused here only if it names the access key that has last signed on its connection. It spends
nothing of that key's share or quotas. Where signatures are required, no flow is without a key.
A retry goes on to its lookup, unless this manager's CPU is what is scarce.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from functools import lru_cache

from msgspec import Struct
from msgspec.structs import replace

from distribution_manager.core.overload.cpu_scheduler import CALL_COST
from distribution_manager.core.overload.fair_queue import FlowId
from distribution_manager.frontends.http.client_connection import HttpConnection
from distribution_manager.frontends.http.head_shapes import SHAPES_MAX, HeadShape
from distribution_manager.frontends.sqs.admission import TARGET_PRIORITIES, peeked_name
from distribution_manager.frontends.sqs.json_codec import TARGETS
from distribution_manager.frontends.sqs.responses import Responses, json_refusal, refusal_delay_s
from distribution_manager.queues.retry_headers import ATTEMPT_HEADERS, ID_HEADERS, invocation_of
from distribution_manager.queues.service import QueueService
from distribution_manager.request_log import TEXT_CHARACTERS_MAX
from shadowq.protocol.commands import FIRST_ATTEMPT
from shadowq.protocol.saturation import Bottleneck

GATHERED_S = 0.03
ANSWERS_MAX = 16
"""In an iteration of the event loop. Each lets its client call again, so with more, iterations keep growing."""
KINDS_MAX = 1024
_SHARED_HEADERS = ("x-amz-target", *ATTEMPT_HEADERS)

_Refused = tuple[HttpConnection, bytes, bytes]
"""With its invocation id, and its X-Forwarded-For."""


class _Kind(Struct, eq=False):
    """What many calls have in common. ``credential``: a part of their Authorization header."""

    flow: FlowId
    operation: str
    attempt: int
    credential: bytes


class EarlyRefusals:
    def __init__(self, queues: QueueService, responses: Responses, new_request_id: Callable[[], str]) -> None:
        self._driver = queues.driver
        self._env = queues.driver.core.env
        self._shedding = queues.driver.core.shedding
        self._attempts = queues.refused_attempts
        self._responses = responses
        self._new_request_id = new_request_id
        self._unanswered: deque[tuple[_Kind, Bottleneck, _Refused]] = deque()
        self._cost = 0

    def takes(self, connection: HttpConnection, shape: HeadShape, data: bytes) -> bool:
        """An ``http.client_connection.Screen``. It answers after GATHERED_S, or ``refusal_delay_s``."""
        if self._env.now.monotonic_ms >= self._shedding.refuses_until_ms or (found := shape.skim(data)) is None:
            return False
        id_header, shared, own = _places(shape)
        kind = _kind_of(connection.caller or "", peeked_name(data, found.end()), id_header, found.group(*shared))
        if kind is None or (bottleneck := self._shedding.refuses_early(kind.flow)) is None:
            return False
        authorization, invocation_id, forwarded_for = found.group(*own)
        needs_lookup = kind.attempt != FIRST_ATTEMPT and bottleneck is not self._shedding.cpu
        if needs_lookup or kind.credential not in authorization:
            return False
        self._cost += CALL_COST + len(data)
        refused = connection, invocation_id, forwarded_for
        if delay_s := refusal_delay_s(len(data)):
            asyncio.get_running_loop().call_later(delay_s - GATHERED_S, self._gather, kind, bottleneck, refused)
        else:
            self._gather(kind, bottleneck, refused)
        return True

    def _gather(self, kind: _Kind, bottleneck: Bottleneck, refused: _Refused) -> None:
        if not self._unanswered:
            asyncio.get_running_loop().call_later(GATHERED_S, self._answer_some)
        self._unanswered.append((kind, bottleneck, refused))

    def _answer_some(self) -> None:
        self._driver.enter()  # the refusals end by the core's time
        self._driver.core.cpu_scheduler.credit_refusals(self._cost)
        self._cost = 0
        by_kind: dict[_Kind, tuple[Bottleneck, list[_Refused]]] = {}
        for _ in range(min(len(self._unanswered), ANSWERS_MAX)):
            kind, bottleneck, one = self._unanswered.popleft()
            by_kind.setdefault(kind, (bottleneck, []))[1].append(one)
        if self._unanswered:
            asyncio.get_running_loop().call_soon(self._answer_some)
        for kind, (bottleneck, refused) in by_kind.items():
            by_certainty: dict[bool, list[_Refused]] = {}
            for one in refused:
                is_certain = self._attempts.refuse_if_new(kind.flow[0], one[1].decode(), kind.attempt)
                by_certainty.setdefault(is_certain, []).append(one)
            for is_certain, some in by_certainty.items():
                self._answer(kind, some, bottleneck, is_certain)

    def _answer(self, kind: _Kind, refused: list[_Refused], bottleneck: Bottleneck, is_certain: bool) -> None:
        (key, queue, _), (response, logged) = kind.flow, json_refusal(bottleneck, is_certain)
        response = replace(response, headers=dict(response.headers))
        logged = replace(logged, unix_s=time.time(), operation=kind.operation, queue=queue, key=key)
        records = [
            replace(
                logged,
                request_id=self._new_request_id(),
                client=connection.remote,
                forwarded_for=forwarded_for[-TEXT_CHARACTERS_MAX:].decode(),
            )
            for connection, _, forwarded_for in refused
        ]
        for (connection, _, _), record in zip(refused, records, strict=True):
            response.headers["x-amzn-RequestId"] = record.request_id
            connection.answer_screened(response)
        if (request_log := self._responses.request_log) is not None:
            for record in records:
                request_log.add_overload(record)
        self._shedding.count_refusal(bottleneck, len(refused))
        self._responses.count_refused(kind.operation, queue, [0.0] * len(refused))


@lru_cache(SHAPES_MAX)
def _places(shape: HeadShape) -> tuple[str, tuple[int, ...], tuple[int, ...]]:
    """The header with the invocation id, or ""; the groups of _SHARED_HEADERS; those that differ between calls."""
    id_header = next((name for name in ID_HEADERS if name in shape.names), "")
    return id_header, shape.groups(*_SHARED_HEADERS), shape.groups("authorization", id_header, "x-forwarded-for")


@lru_cache(KINDS_MAX)
def _kind_of(key: str, queue: bytes | None, id_header: str, shared: tuple[bytes, ...]) -> _Kind | None:
    headers = {name: value.decode() for name, value in zip(_SHARED_HEADERS, shared, strict=True) if value}
    target = headers.get("x-amz-target", "")
    if queue is None or target not in TARGET_PRIORITIES:
        return None
    _, attempt = invocation_of(headers | {id_header: "any"}, key, "")
    credential = f" Credential={key}/".encode() if key else b""
    return _Kind((key, queue.decode(), TARGET_PRIORITIES[target]), TARGETS[target].name, attempt, credential)
