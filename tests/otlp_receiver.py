"""A receiver of OTLP over HTTP on a free loopback port. It decodes with OpenTelemetry's own protobuf definitions."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


@dataclass
class Span:
    """``process``: the name of a manager or node. ``links``: span ids. ``error``: "" unless its status is ERROR."""

    name: str
    process: str
    trace_id: str
    id: str
    parent: str
    state: str
    error: str
    links: list[str]
    facts: dict[str, Any]


class Receiver(ThreadingHTTPServer):
    """While ``answering`` is not set, it takes requests and stays silent."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.bodies: list[bytes] = []
        self.answering = threading.Event()
        self.answering.set()

    def trace(self, trace_id: str) -> list[Span]:
        bodies = [body for body in self.bodies if bytes.fromhex(trace_id) in body]
        return [span for body in bodies for span in _spans(body) if span.trace_id == trace_id]

    def paths(self, trace_id: str) -> set[str]:
        """Each span with its ancestors that have arrived: "SendMessage@manager-a > forward@manager-a"."""
        spans = {span.id: span for span in self.trace(trace_id)}

        def path(span: Span) -> str:
            return (f"{path(spans[span.parent])} > " if span.parent in spans else "") + f"{span.name}@{span.process}"

        return set(map(path, spans.values()))


class _Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if (self.path, self.headers["Content-Type"]) != ("/v1/traces", "application/x-protobuf"):
            self.send_error(404)
            return
        self.server.answering.wait()
        self.server.bodies.append(body)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


def _facts(attributes: Any) -> dict[str, Any]:
    return {item.key: getattr(item.value, item.value.WhichOneof("value")) for item in attributes}


def _spans(body: bytes) -> Iterator[Span]:
    for part in ExportTraceServiceRequest.FromString(body).resource_spans:
        process = _facts(part.resource.attributes)["service.instance.id"]
        for span in (span for scope in part.scope_spans for span in scope.spans):
            ids = span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex()
            error = span.status.message if span.status.code == span.status.STATUS_CODE_ERROR else ""
            links = [link.span_id.hex() for link in span.links]
            yield Span(span.name, process, *ids, span.trace_state, error, links, _facts(span.attributes))


@contextmanager
def receiving() -> Iterator[Receiver]:
    with Receiver() as receiver:
        threading.Thread(target=receiver.serve_forever, args=(0.05,)).start()
        try:
            yield receiver
        finally:
            receiver.answering.set()
            receiver.shutdown()
