"""The SQS endpoint: reads HTTP requests, executes them on the queue service, and answers as SQS does.

The content type of a request says which of SQS's two protocols it uses. Invalid requests get SQS's errors. Only a bug
in this program gives status 500, and the log then has the request's id.
Invariant: every request gets an id and one record in the request log, also if it is unreadable or its client hangs up.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Protocol
from urllib.parse import unquote

from distribution_manager.access.principals import Principal
from distribution_manager.access.rate_limits import ThrottledError
from distribution_manager.core.cluster.manager_messages import Origin, request_id_of
from distribution_manager.driver import ORIGIN
from distribution_manager.frontends.http.messages import HttpRequest, HttpResponse, Problem, Respond
from distribution_manager.frontends.http.server import Cancellable, respond_after
from distribution_manager.frontends.sqs import errors, json_codec, models, query_codec, query_json
from distribution_manager.frontends.sqs.authenticator import SignatureAuthenticator, condition_keys
from distribution_manager.frontends.sqs.bundles import Bundles, Outcome
from distribution_manager.frontends.sqs.call import Call, Shared, sqs_error
from distribution_manager.frontends.sqs.config import SqsConfig
from distribution_manager.frontends.sqs.decompression import Inflater
from distribution_manager.frontends.sqs.errors import SqsError
from distribution_manager.frontends.sqs.operation_table import OPERATIONS, ApiOperation
from distribution_manager.later import Later
from distribution_manager.queues.errors import drop_tracebacks
from distribution_manager.queues.service import QueueService
from distribution_manager.request_log import HUNG_UP, TEXT_CHARACTERS_MAX, RequestLog, RequestRecord
from distribution_manager.usage.counts import Counts
from distribution_manager.usage.meter import Meter
from shadowq.logs import printable
from shadowq.protocol.limits import KIB

if TYPE_CHECKING:
    from distribution_manager.frontends.sqs.traced_calls import Sampled, TracedCalls
    from distribution_manager.frontends.sqs.web_identity import WebIdentity

Observe = Callable[[str, str, Sequence[float], str], None]
"""Counts requests for metrics. It gets: operation or "", error code or "", the seconds of each, queue or ""."""

RECEIVE_BYTES_MAX = 64 * KIB
"""Of the body of a receive. Each of thousands of long polls holds its request for 20 seconds."""
_PROBLEMS = {
    400: errors.INVALID_HTTP_REQUEST,
    408: errors.REQUEST_TIMEOUT,
    413: errors.BODY_TOO_LARGE,
    431: errors.HEAD_TOO_LARGE,
    501: errors.NOT_IMPLEMENTED,
    503: errors.SERVICE_UNAVAILABLE,
}
_PLAIN_TEXT = "text/plain; charset=utf-8"
_NO_CONDITIONS: Mapping[str, str] = {}

_log = logging.getLogger(__name__)


class _QueryAnswers(Protocol):
    """What a module has that encodes the answers of the Query protocol."""

    CONTENT_TYPE: str

    def encode_result(self, operation: ApiOperation, result: models.ApiResult | None, request_id: str, /) -> bytes: ...

    def encode_error(self, error: SqsError, request_id: str, /) -> bytes: ...


class SqsEndpoint:
    """An ``http.server.Application``. ``authenticator``: None serves everyone, signed or not."""

    def __init__(
        self,
        queues: QueueService,
        config: SqsConfig,
        authenticator: SignatureAuthenticator | None = None,
        *,
        now_ms: Callable[[], int] | None = None,
        observe: Observe = lambda operation, code, seconds, queue: None,
        request_log: RequestLog | None = None,
        traced: TracedCalls | None = None,
        meter: Meter | None = None,
        sts: WebIdentity | None = None,
    ) -> None:
        """``now_ms``: the wall clock, for limits that last a minute. ``traced``: None if tracing is off."""
        self.body_bytes_max = config.body_bytes_max
        self.body_seconds_max = config.body_seconds_max
        self._queues = queues
        self._shared = Shared(queues, config, now_ms, request_log)
        self._authenticator = authenticator
        self._everyone = Principal(config.account)
        self._observe = observe
        self._request_log = request_log
        self._traced = traced
        self._meter = meter
        self._sts = sts
        self._request_prefix = str(uuid.uuid4())[:24]
        self._inflater = Inflater(config.body_bytes_max)
        self._requests = itertools.count(1)
        self._bundles = Bundles(queues.driver, self, self._request_prefix)

    def handle(self, request: HttpRequest) -> Later[HttpResponse]:
        """As ``begin``, for callers that await the response."""
        response: Later[HttpResponse] = Later()
        work = self.begin(request, lambda _, outcome: response.settle(outcome))
        if work is not None and response.waits:
            response.on_cancel = work.cancel
        return response

    def begin(self, request: HttpRequest, respond: Respond) -> Cancellable | None:
        began_s, number, query = time.perf_counter(), next(self._requests), not json_codec.is_json(request)
        record = self._new_record(number, request, request.remote)
        try:
            if request.method not in ("GET", "POST"):
                raise SqsError(errors.METHOD_NOT_ALLOWED, f"The HTTP method {request.method} is not supported.")
            if query and self._sts is not None and self._sts.takes(request):
                return respond_after(self._assume_role(self._sts, request, record), request, respond)
            principal, conditions = self._authenticate(request)
            record.key = principal.access_key_id
            operation, asked = self._decode(request, record, query=query)
            call = Call(
                self._shared,
                self._queues,
                request,
                principal,
                conditions,
                operation.action,
                query,
                asked,
                number,
                began_s,
                record,
                respond,
                Counts(1),
            )
            trace = None if self._traced is None else self._traced.sample(call)
        except Exception as error:
            response = _failure(request, error, record)
            self._end_without_call(record, began_s)
            respond(request, response)
            return None
        if operation.bundling is None or trace is not None or not operation.bundling.suits(asked):
            return self.run_alone(call, trace)
        self._bundles.add(operation.bundling, call)
        return call

    async def _assume_role(self, sts: WebIdentity, request: HttpRequest, record: RequestRecord) -> HttpResponse:
        began_s = time.perf_counter()
        try:
            return await sts.answer(request, record)
        except asyncio.CancelledError:
            record.status = HUNG_UP
            raise
        except Exception as error:
            return _failure(request, error, record)
        finally:
            self._end_without_call(record, began_s)

    def _end_without_call(self, record: RequestRecord, began_s: float) -> None:
        record.seconds = time.perf_counter() - began_s
        self._log(record)
        self._observe(record.operation, record.code, [record.seconds], "")

    def run_alone(self, call: Call, trace: Sampled | None = None) -> Later[None]:
        operation = OPERATIONS[call.record.operation]
        before = ORIGIN.set(Origin(call.request.remote, self._request_prefix, call.number))
        try:
            work = operation.run(call, call.asked) if self._traced is None else self._traced.run(operation, call, trace)
            response = Later.of(work).always(partial(self._answer, call))
        except Exception as error:
            response = Later.done(self._answer(call, error))
        finally:
            ORIGIN.reset(before)
        return respond_after(response, call.request, call.respond)

    def _answer(self, call: Call, outcome: models.ApiResult | BaseException | None) -> HttpResponse:
        record, code = call.record, ""
        if isinstance(outcome, asyncio.CancelledError):
            call.log_hang_up()
            raise asyncio.CancelledError
        try:
            if isinstance(outcome, BaseException):
                raise outcome
            response = _success(call, outcome)
            if failed := models.worst_failure(outcome):
                record.fail(failed.code, f"entry {failed.id}: {failed.message}", sender=failed.sender_fault)
        except Exception as error:
            response = _failure(call.request, error, record)
            code, call.used.failed = record.code, 1
            drop_tracebacks(error)
        call.log()
        self._count(call, call.used, code, [record.seconds])
        return response

    def answer_bundle(self, calls: list[Call], outcomes: list[Outcome]) -> None:
        """The calls that have succeeded are logged and counted together."""
        now_s, unix_s, succeeded = time.perf_counter(), time.time(), []
        for call, outcome in zip(calls, outcomes, strict=True):
            record = call.record
            if record.status == HUNG_UP:
                continue
            if isinstance(outcome, BaseException):
                call.respond(call.request, self._answer(call, outcome))
            else:
                record.queue, record.unix_s, record.seconds = call.queue_name, unix_s, now_s - call.began_s
                call.respond(call.request, _success(call, outcome))
                succeeded.append(call)
                if self._traced is not None:
                    self._traced.deliver(call, None)
        if succeeded:
            records = [call.record for call in succeeded]
            if self._request_log is not None:
                self._request_log.add_successes(records)
            used = Counts.total([call.used for call in succeeded])
            self._count(succeeded[0], used, "", [record.seconds for record in records])

    def _count(self, call: Call, used: Counts, code: str, seconds: list[float]) -> None:
        """In the metrics and the usage: requests like this one. ``code``: of the error; "" for success."""
        self._observe(call.record.operation, code, seconds, call.queue_name)
        if self._meter is not None:
            self._meter.count(call.queue_name, call.principal, used, sum(seconds))

    def refuse(self, request: HttpRequest) -> HttpResponse | None:
        """Strangers get an error before their body is read."""
        if self._sts is not None and self._sts.may_take(request):
            return None
        try:
            self._queues.check_ready()
            if self._authenticator is not None:
                self._authenticator.check_head(request)
        except Exception as error:
            return self._refused(request, error, request.remote)
        return None

    def problem_response(self, request: HttpRequest | None, problem: Problem, client: str) -> HttpResponse:
        return self._refused(request, SqsError(_PROBLEMS[problem.status], problem.reason), client)

    def _refused(self, request: HttpRequest | None, error: Exception, client: str) -> HttpResponse:
        record = self._new_record(next(self._requests), request, client)
        response = _failure(request, error, record)
        self._log(record)
        self._observe("", record.code, [0.0], "")
        return response

    def _authenticate(self, request: HttpRequest) -> tuple[Principal, Mapping[str, str]]:
        """Who sent the request, and what policies may ask about it."""
        self._queues.check_ready()
        if self._authenticator is None:
            if request.is_from_web_page:  # any page on the internet can reach its reader's loopback addresses
                raise SqsError(errors.ACCESS_DENIED, "Web pages may not call an endpoint that needs no signatures.")
            return self._everyone, _NO_CONDITIONS
        return self._authenticator.authenticate(request), condition_keys(request)

    def _decode(
        self, request: HttpRequest, record: RequestRecord, *, query: bool
    ) -> tuple[ApiOperation, models.ApiRequest]:
        """The record gets the operation's name even if the parameters cannot be read."""
        body = self._inflater.body_of(request)
        if query:
            form, path = query_codec.parse_form(request.query, body), unquote(request.path)
            operation = query_codec.decode_operation(form, path)
            record.operation = operation.name
            _check_size(operation, body)
            return operation, query_codec.decode_request(operation, form, path)
        operation = json_codec.decode_operation(request.headers.get("x-amz-target", ""))
        record.operation = operation.name
        _check_size(operation, body)
        return operation, json_codec.decode_request(operation, body)

    def _new_record(self, number: int, request: HttpRequest | None, client: str) -> RequestRecord:
        record = RequestRecord(request_id_of(self._request_prefix, number), client)
        if request is not None and "x-forwarded-for" in request.headers:
            end = slice(-TEXT_CHARACTERS_MAX, None)  # a proxy adds its client there
            record.forwarded_for = printable(request.headers.getall("x-forwarded-for")[-1][end])[end]
        return record

    def _log(self, record: RequestRecord) -> None:
        """For a request that was refused before it became a Call."""
        if self._request_log is not None:
            record.unix_s = time.time()
            self._request_log.add(record)


def _check_size(operation: ApiOperation, body: bytes) -> None:
    if len(body) > RECEIVE_BYTES_MAX and operation.request is models.ReceiveMessageRequest:
        raise errors.invalid_parameter(f"A ReceiveMessage request has at most {RECEIVE_BYTES_MAX} bytes.")


def _success(call: Call, result: models.ApiResult | None) -> HttpResponse:
    request_id = call.record.request_id
    if call.query:
        answers, operation = _query_answers(call.request), OPERATIONS[call.record.operation]
        payload, content_type = answers.encode_result(operation, result, request_id), answers.CONTENT_TYPE
    else:
        payload, content_type = b"{}" if result is None else json_codec.encode(result), json_codec.CONTENT_TYPE
    return HttpResponse(payload, {"Content-Type": content_type, "x-amzn-RequestId": request_id})


def _failure(request: HttpRequest | None, error: Exception, record: RequestRecord) -> HttpResponse:
    """Writes the error into the record. The answer is plain text if the client's protocol is not known."""
    query, request_id = request is not None and not json_codec.is_json(request), record.request_id
    refusal = sqs_error(error, query=query)
    record.status = refusal.kind.http_status
    record.fail(refusal.kind.query_code, str(refusal), sender=refusal.kind.sender)
    if isinstance(error, ThrottledError):
        record.key = error.access_key_id
    if refusal.kind is errors.INTERNAL_FAILURE:
        extra = {"request_id": request_id, "client": record.client}
        _log.error("request %s failed", request_id, exc_info=error, extra=extra)
    if request is None:
        headers = {"Content-Type": _PLAIN_TEXT, "x-amzn-RequestId": request_id}
        return HttpResponse(f"{refusal}\n".encode(), headers, record.status)
    return _query_error(request, refusal, request_id) if query else _json_error(refusal, request_id)


def _json_error(refusal: SqsError, request_id: str) -> HttpResponse:
    payload, more = json_codec.encode_error(refusal)
    headers = {"Content-Type": json_codec.CONTENT_TYPE, "x-amzn-RequestId": request_id, **more}
    return HttpResponse(payload, headers, refusal.kind.http_status)


def _query_answers(request: HttpRequest) -> _QueryAnswers:
    return query_json if query_json.is_wanted(request.headers.get("accept", "")) else query_codec


def _query_error(request: HttpRequest, refusal: SqsError, request_id: str) -> HttpResponse:
    """SQS gives an UNKNOWN_OPERATION in XML, whatever the client accepts."""
    answers = query_codec if refusal.kind is errors.UNKNOWN_OPERATION else _query_answers(request)
    headers = {"Content-Type": answers.CONTENT_TYPE, "x-amzn-RequestId": request_id}
    return HttpResponse(answers.encode_error(refusal, request_id), headers, refusal.kind.http_status)
