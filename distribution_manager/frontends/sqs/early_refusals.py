"""Refuses the JSON calls of a flow that is being refused anyway, without decoding them.

Model: a saturated manager may refuse more calls than it serves, so their cost decides its throughput. The refusals
of one round of the event loop are answered back to back, and counted together.
Invariant: only an authenticated call is refused here, and only if no earlier attempt of it can have been executed.
"""

from __future__ import annotations

import asyncio
import re
import time

from distribution_manager.core.overload.cpu_scheduler import CALL_COST
from distribution_manager.core.overload.fair_queue import FlowId
from distribution_manager.frontends.http.messages import HttpRequest, HttpResponse, Respond
from distribution_manager.frontends.sqs.admission import PRIORITIES
from distribution_manager.frontends.sqs.json_codec import TARGETS
from distribution_manager.frontends.sqs.responses import Observe, json_refusal
from distribution_manager.queues.service import QueueService
from distribution_manager.request_log import RequestLog, RequestRecord
from shadowq.admin.checkup import OVERLOADED
from shadowq.protocol.saturation import Bottleneck

PEEKED_BYTES_MAX = 512
"""SDKs write the queue's URL near the beginning or the end of a request."""
_find_name = re.compile(rb'"QueueUrl": ?"(?:[^"]*/)?([\w.-]+)"').search
_PRIORITIES = {target: PRIORITIES[one.action] for target, one in TARGETS.items() if one.action in PRIORITIES}

_Refused = list[tuple[HttpRequest, RequestRecord, Respond]]


class EarlyRefusals:
    def __init__(self, queues: QueueService, observe: Observe, request_log: RequestLog | None) -> None:
        self._core = queues.driver.core
        self._attempts = queues.refused_attempts
        self._observe = observe
        self._request_log = request_log
        self._unanswered: dict[tuple[FlowId, str], _Refused] = {}

    def takes(self, request: HttpRequest, record: RequestRecord, respond: Respond) -> bool:
        """Whether the request is refused. If so, it is answered in the next round."""
        target, body = request.headers.get("x-amz-target", ""), request.body
        found = _find_name(body, 0, PEEKED_BYTES_MAX) or _find_name(body, len(body) - PEEKED_BYTES_MAX)
        if found is None or target not in _PRIORITIES:
            return False
        flow = record.key, found[1].decode(), _PRIORITIES[target]
        bottleneck = self._core.shedding.refuses_early(flow)
        if bottleneck is None or not self._attempts.refuse_if_new(request.headers, record.key):
            return False
        refused = self._unanswered.get((flow, target))
        if refused is None:
            refused = self._unanswered[flow, target] = []
            asyncio.get_running_loop().call_soon(self._answer, flow, target, bottleneck)
        refused.append((request, record, respond))
        return True

    def _answer(self, flow: FlowId, target: str, bottleneck: Bottleneck) -> None:
        refused, operation, unix_s = self._unanswered.pop((flow, target)), TARGETS[target].name, time.time()
        (like, logged), cost = json_refusal(bottleneck, is_certain=True), 0
        for request, record, respond in refused:
            cost += CALL_COST + len(request.body)
            record.operation, record.queue, record.unix_s = operation, flow[1], unix_s
            record.status, record.code, record.text = like.status, logged.code, logged.text
            headers = {**like.headers, "x-amzn-RequestId": record.request_id}
            respond(request, HttpResponse(like.body, headers, like.status))
            if self._request_log is not None:
                self._request_log.add_overload(record)
        self._core.cpu_scheduler.count_refusals(bottleneck, len(refused), cost)
        self._observe(operation, OVERLOADED, [0.0] * len(refused), "")
