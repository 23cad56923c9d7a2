"""The SQS endpoint: reads HTTP requests, executes them on the queue service, and answers as SQS does.

The content type of a request says which of SQS's two protocols it uses. Invalid requests get SQS's errors. Only a bug
in this program gives status 500, and the log then has the request's id.
"""

from __future__ import annotations

import itertools
import logging
import time
import uuid
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Protocol
from urllib.parse import unquote

from distribution_manager.access.principals import Principal
from distribution_manager.frontends.http.messages import HttpRequest, HttpResponse, Problem
from distribution_manager.frontends.sqs import errors, json_codec, models, query_codec, query_json
from distribution_manager.frontends.sqs.authenticator import SignatureAuthenticator, condition_keys
from distribution_manager.frontends.sqs.call import Call, Shared, sqs_error
from distribution_manager.frontends.sqs.config import SqsConfig
from distribution_manager.frontends.sqs.decompression import decompressed
from distribution_manager.frontends.sqs.errors import SqsError, queue_does_not_exist
from distribution_manager.frontends.sqs.operation_table import ApiOperation
from distribution_manager.queues.errors import NoSuchQueueError
from distribution_manager.queues.service import QueueService
from distribution_manager.usage.meter import Meter

Observe = Callable[[str, str, float, str], None]
"""Called for every request, for metrics, with: operation or "", error code or "", seconds, queue or ""."""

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
        meter: Meter | None = None,
    ) -> None:
        """``now_ms``: the wall clock, for limits that last a minute."""
        self.body_bytes_max = config.body_bytes_max
        self.body_seconds_max = config.body_seconds_max
        self._queues = queues
        self._shared = Shared(queues, config, now_ms)
        self._authenticator = authenticator
        self._everyone = Principal(config.account)
        self._observe = observe
        self._meter = meter
        self._request_prefix = str(uuid.uuid4())[:24]
        self._requests = itertools.count(1)

    def handle(self, request: HttpRequest) -> Coroutine[Any, Any, HttpResponse]:
        return self._answer_json(request) if _is_json(request) else self._answer_query(request)

    def refuse(self, request: HttpRequest) -> HttpResponse | None:
        """Strangers get an error before their body is read."""
        try:
            self._queues.check_ready()
            if self._authenticator is not None:
                self._authenticator.check_head(request)
        except Exception as error:
            return self._refused(request, error)
        return None

    def problem_response(self, request: HttpRequest | None, problem: Problem) -> HttpResponse:
        """The answer is plain text if the client's protocol is not known."""
        kind = _PROBLEMS[problem.status]
        if request is not None:
            return self._refused(request, SqsError(kind, problem.reason))
        self._observe("", kind.query_code, 0.0, "")
        return HttpResponse(f"{problem.reason}\n".encode(), {"Content-Type": _PLAIN_TEXT}, problem.status)

    def _refused(self, request: HttpRequest, error: Exception) -> HttpResponse:
        request_id = self._request_id()
        query = not _is_json(request)
        refusal = self._refusal(error, request_id, query=query)
        self._observe("", refusal.kind.query_code, 0.0, "")
        return _query_error(request, refusal, request_id) if query else _json_error(refusal, request_id)

    def _request_id(self) -> str:
        return f"{self._request_prefix}{next(self._requests):012x}"

    def _authenticate(self, request: HttpRequest) -> tuple[Principal, Mapping[str, str]]:
        """Who sent the request, and what policies may ask about it."""
        self._queues.check_ready()
        if self._authenticator is None:
            if request.is_from_web_page:  # any page on the internet can reach its reader's loopback addresses
                raise SqsError(errors.ACCESS_DENIED, "Web pages may not call an endpoint that needs no signatures.")
            return self._everyone, _NO_CONDITIONS
        return self._authenticator.authenticate(request), condition_keys(request)

    async def _answer_json(self, request: HttpRequest) -> HttpResponse:
        began_s, request_id = time.perf_counter(), self._request_id()
        name = code = ""
        call: Call | None = None
        try:
            principal, conditions = self._authenticate(request)
            body = decompressed(request, self.body_bytes_max)
            operation = json_codec.decode_operation(request.headers.get("x-amz-target", ""))
            name = operation.name
            call = Call(self._shared, request, principal, conditions, operation.action, query=False)
            result = await operation.run(call, json_codec.decode_request(operation, body))
            payload = b"{}" if result is None else json_codec.encode(result)
            response = HttpResponse(payload, {"Content-Type": json_codec.CONTENT_TYPE, "x-amzn-RequestId": request_id})
        except Exception as error:
            refusal = self._refusal(error, request_id, query=False)
            response, code = _json_error(refusal, request_id), refusal.kind.query_code
        self._observe(name, code, time.perf_counter() - began_s, "" if call is None else call.queue_name)
        self._count_usage(call, code, began_s)
        return response

    async def _answer_query(self, request: HttpRequest) -> HttpResponse:
        began_s, request_id = time.perf_counter(), self._request_id()
        name = code = ""
        call: Call | None = None
        try:
            if request.method not in ("GET", "POST"):
                raise SqsError(errors.METHOD_NOT_ALLOWED, f"The HTTP method {request.method} is not supported.")
            principal, conditions = self._authenticate(request)
            form = query_codec.parse_form(request.query, decompressed(request, self.body_bytes_max))
            path = unquote(request.path)
            operation = query_codec.decode_operation(form, path)
            name = operation.name
            call = Call(self._shared, request, principal, conditions, operation.action, query=True)
            result = await operation.run(call, query_codec.decode_request(operation, form, path))
            answers = _query_answers(request)
            payload = answers.encode_result(operation, result, request_id)
            response = HttpResponse(payload, {"Content-Type": answers.CONTENT_TYPE, "x-amzn-RequestId": request_id})
        except Exception as error:
            refusal = self._refusal(error, request_id, query=True)
            response, code = _query_error(request, refusal, request_id), refusal.kind.query_code
        self._observe(name, code, time.perf_counter() - began_s, "" if call is None else call.queue_name)
        self._count_usage(call, code, began_s)
        return response

    def _count_usage(self, call: Call | None, code: str, began_s: float) -> None:
        if call is not None and self._meter is not None:
            call.used.failed = 1 if code else 0
            self._meter.count(call.queue_name, call.principal, call.used, time.perf_counter() - began_s)

    def _refusal(self, error: Exception, request_id: str, *, query: bool) -> SqsError:
        """The error that the client gets."""
        if isinstance(error, NoSuchQueueError):
            return queue_does_not_exist(query=query)
        refusal = sqs_error(error)
        if refusal.kind is errors.INTERNAL_FAILURE:
            _log.error("request %s failed", request_id, exc_info=error)
        return refusal


def _is_json(request: HttpRequest) -> bool:
    headers = request.headers
    return request.method == "POST" and (
        "x-amz-target" in headers or headers.get("content-type", "").startswith("application/x-amz-json")
    )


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
