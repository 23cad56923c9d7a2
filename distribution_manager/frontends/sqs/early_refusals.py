"""Refuses the JSON calls of a flow that is being refused anyway, without parsing, verifying or decoding them.

Model: a saturated manager may refuse more calls than it serves, so their cost decides its throughput. They are logged
and counted in bulk. If the CPU is scarce, the connection is parked where that is possible (connection_admission.py).
Otherwise the refusals of GATHERED_S are answered back to back.
Invariants: ``takes`` refuses a call only if it names the access key that has last signed on its connection. That spends
nothing of the key's share or quotas.
A retry goes on to its lookup, unless this manager's CPU is what is scarce.
"""

from __future__ import annotations

import asyncio
import time
from array import array
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from functools import lru_cache, partial
from itertools import islice
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from distribution_manager.core.cluster.manager_messages import request_id_of
from distribution_manager.core.overload.cpu_scheduler import CALL_COST
from distribution_manager.frontends.http.client_connection import HttpConnection
from distribution_manager.frontends.http.head_shapes import HeadShape
from distribution_manager.frontends.http.messages import HttpResponse
from distribution_manager.frontends.sqs.call_kinds import C, CallKind, Skimmed, skimmer_of
from distribution_manager.frontends.sqs.responses import Responses, json_refusal, refusal_delay_s
from distribution_manager.queues.service import QueueService
from distribution_manager.request_log import RequestRecord
from shadowq.protocol.commands import FIRST_ATTEMPT
from shadowq.protocol.saturation import Bottleneck

GATHERED_S = 0.03
ANSWERS_MAX = 16
"""In an iteration of the event loop. Each lets its client call again, so with more, iterations keep growing."""


class EarlyRefusals:
    def __init__(self, queues: QueueService, responses: Responses, request_prefix: str, numbers: Iterator[int]) -> None:
        self._driver = queues.driver
        self._env = queues.driver.core.env
        self._shedding = queues.driver.core.shedding
        self._attempts = queues.refused_attempts
        self._responses = responses
        self._request_prefix, self._numbers = request_prefix, numbers
        self._unanswered: deque[tuple[Skimmed[HttpConnection], Bottleneck]] = deque()
        self._cost = 0

    def takes(self, connection: HttpConnection, shape: HeadShape, data: bytes) -> bool:
        """An ``http.client_connection.Screen``."""
        shedding = self._shedding
        if self._env.now.monotonic_ms >= shedding.refuses_until_ms or connection.waited_s is not None:
            return False
        by_kind: dict[CallKind, list[Skimmed[HttpConnection]]] = defaultdict(list)
        if skimmer_of(shape, bool(connection.caller)).sort([(connection, data)], by_kind):
            return False
        kind, (call,) = by_kind.popitem()
        bottleneck = shedding.refuses_early(kind.flow)
        if bottleneck is None or (kind.attempt != FIRST_ATTEMPT and bottleneck is not shedding.cpu):
            return False
        if bottleneck is shedding.cpu and connection.park(data):
            return True
        self._cost += CALL_COST + len(data)
        if delay_s := refusal_delay_s(len(data)):
            asyncio.get_running_loop().call_later(delay_s - GATHERED_S, self._gather, call, bottleneck)
        else:
            self._gather(call, bottleneck)
        return True

    def _gather(self, call: Skimmed[HttpConnection], bottleneck: Bottleneck) -> None:
        if not self._unanswered:
            asyncio.get_running_loop().call_later(GATHERED_S, self._answer_some)
        self._unanswered.append((call, bottleneck))

    def _answer_some(self) -> None:
        self._driver.enter()  # the refusals end by the core's time
        self._driver.core.cpu_scheduler.credit_refusals(self._cost)
        self._cost = 0
        by_bottleneck: dict[Bottleneck, list[Skimmed[HttpConnection]]] = defaultdict(list)
        for _ in range(min(len(self._unanswered), ANSWERS_MAX)):
            call, bottleneck = self._unanswered.popleft()
            by_bottleneck[bottleneck].append(call)
        if self._unanswered:
            asyncio.get_running_loop().call_soon(self._answer_some)
        for bottleneck, calls in by_bottleneck.items():
            self._shedding.count_refusal(bottleneck, len(calls))
            for call, (is_certain, number) in zip(calls, self._record(calls, bottleneck), strict=True):
                call[0].answer_screened(_response(bottleneck, is_certain, request_id_of(self._request_prefix, number)))

    def encoded(self, calls: list[Skimmed[C]], bottleneck: Bottleneck, server_lines: str) -> list[bytes]:
        """Logs the calls as refused, and returns their answers."""
        formats = _formats(bottleneck, self._request_prefix, server_lines)
        return [formats[is_certain] % number for is_certain, number in self._record(calls, bottleneck)]

    def _record(self, calls: list[Skimmed[C]], bottleneck: Bottleneck) -> Iterator[tuple[bool, int]]:
        """Returns whether each refusal is certain, and the number of its request."""
        connections, kinds, invocation_ids, forwarded_for = zip(*calls, strict=True)
        attempts = zip(map(attrgetter("key"), kinds), invocation_ids, map(attrgetter("attempt"), kinds), strict=True)
        certain, numbers = self._attempts.refuse_all(attempts), array("Q", islice(self._numbers, len(calls)))
        if (request_log := self._responses.request_log) is not None:
            remotes, keys = [one.remote for one in connections], [one.caller for one in connections]
            columns = certain, numbers, kinds, remotes, keys, forwarded_for
            logged = partial(self._logged, bottleneck, time.time())
            request_log.add_overloads(len(calls), lambda: map(logged, *columns))
        for kind, count in Counter(kinds).items():
            self._responses.count_refused(kind.operation, kind.flow[1], [0.0] * count)
        return zip(certain, numbers, strict=True)

    def _logged(self, bottleneck: Bottleneck, unix_s: float, *call: Any) -> RequestRecord:
        is_certain, number, kind, client, key, forwarded_for = call
        _, logged = json_refusal(bottleneck, is_certain)
        return replace(
            logged,
            text=f"{logged.text} Unverified key: {kind.key}" if kind.key and not key else logged.text,
            request_id=request_id_of(self._request_prefix, number),
            client=client,
            unix_s=unix_s,
            operation=kind.operation,
            queue=kind.flow[1],
            key=key or "",
            forwarded_for=forwarded_for.decode(),
        )


def _response(bottleneck: Bottleneck, is_certain: bool, request_id: str) -> HttpResponse:
    like, _ = json_refusal(bottleneck, is_certain)
    return HttpResponse(like.body, like.headers | {"x-amzn-RequestId": request_id}, like.status)


@lru_cache
def _formats(bottleneck: Bottleneck, request_prefix: str, server_lines: str) -> list[bytes]:
    """Of an uncertain refusal and of a certain one. They take the number that ends the request id."""
    responses = (_response(bottleneck, is_certain, f"{request_prefix}\0") for is_certain in (False, True))
    return [one.encode("POST", server_lines).replace(b"%", b"%%").replace(b"\0", b"%012x") for one in responses]
