"""Refuses the JSON calls of a flow that is being refused anyway, without decoding them.

Model: a saturated manager may refuse more calls than it serves, so their cost decides its throughput. The refusals
of GATHERED_S are answered back to back, and counted together.
Invariant: only an authenticated call is refused here. A retry that may have been executed goes on to its lookup, unless
this manager's CPU is what is scarce.
"""

from __future__ import annotations

import asyncio
import time

from distribution_manager.core.overload.cpu_scheduler import CALL_COST
from distribution_manager.core.overload.fair_queue import FlowId
from distribution_manager.frontends.http.messages import HttpRequest, HttpResponse, Respond
from distribution_manager.frontends.sqs.json_codec import TARGETS
from distribution_manager.frontends.sqs.responses import Responses, json_refusal
from distribution_manager.queues.service import QueueService
from distribution_manager.request_log import RequestRecord
from shadowq.protocol.saturation import Bottleneck

GATHERED_S = 0.02
_Refused = list[tuple[HttpRequest, RequestRecord, Respond]]


class EarlyRefusals:
    def __init__(self, queues: QueueService, responses: Responses) -> None:
        self._driver = queues.driver
        self._core = queues.driver.core
        self._attempts = queues.refused_attempts
        self._responses = responses
        self._request_log = responses.request_log
        self._unanswered: dict[tuple[FlowId, str, bool], _Refused] = {}

    def takes(self, flow: FlowId, request: HttpRequest, record: RequestRecord, respond: Respond) -> bool:
        """Whether the request is refused. If so, it is answered within GATHERED_S."""
        shedding, headers = self._core.shedding, request.headers
        if (bottleneck := shedding.refuses_early(flow)) is None:
            return False
        is_certain = self._attempts.refuse_if_new(headers, record.key)
        if not is_certain and bottleneck is not shedding.cpu:
            return False
        alike = flow, headers["x-amz-target"], is_certain
        refused = self._unanswered.get(alike)
        if refused is None:
            refused = self._unanswered[alike] = []
            asyncio.get_running_loop().call_later(GATHERED_S, self._answer, *alike, bottleneck)
        refused.append((request, record, respond))
        return True

    def _answer(self, flow: FlowId, target: str, is_certain: bool, bottleneck: Bottleneck) -> None:
        self._driver.enter()  # the refusals end by the core's time
        refused, operation, unix_s = self._unanswered.pop((flow, target, is_certain)), TARGETS[target].name, time.time()
        (like, logged), cost = json_refusal(bottleneck, is_certain), 0
        for request, record, respond in refused:
            cost += CALL_COST + len(request.body)
            record.operation, record.queue, record.unix_s = operation, flow[1], unix_s
            record.status, record.code, record.text = like.status, logged.code, logged.text
            record.our_fault = logged.our_fault
            headers = {**like.headers, "x-amzn-RequestId": record.request_id}
            respond(request, HttpResponse(like.body, headers, like.status))
            if self._request_log is not None:
                self._request_log.add_overload(record)
        self._core.cpu_scheduler.count_refusals(bottleneck, len(refused), cost)
        self._responses.count_refused(operation, flow[1], [0.0] * len(refused))
