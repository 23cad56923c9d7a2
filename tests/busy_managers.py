"""Fake managers that are ready, count their calls, and refuse or delay them as under overload."""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REFUSALS = {403: "RequestThrottled", 503: "ServiceUnavailable"}
ANSWER = {"MessageId": "1", "Successful": [{"Id": "0"}]}


class BusyManager(ThreadingHTTPServer):
    """``statuses``: of its next answers. After those, calls succeed. ``page``: a gateway's body for refusals."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.statuses: list[int] = []
        self.answer = json.dumps(ANSWER).encode()
        self.wait_s = 0.0
        self.calls = 0
        self.page = b""
        self.retry_after = "1"


class _Handler(BaseHTTPRequestHandler):
    server: BusyManager
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self._answer(200, b"ready")

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.server.calls += 1
        time.sleep(self.server.wait_s)
        if not self.server.statuses:
            self._answer(200, self.server.answer)
            return
        status = self.server.statuses.pop(0)
        refusal = json.dumps({"__type": REFUSALS.get(status), "message": "Overloaded"}).encode()
        self._answer(status, self.server.page or refusal)

    def _answer(self, status: int, body: bytes) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        if status in (429, 503) and self.server.retry_after:
            self.send_header("Retry-After", self.server.retry_after)
        self.end_headers()
        self.wfile.write(body)


@contextlib.contextmanager
def busy_managers(count: int) -> Iterator[list[BusyManager]]:
    with contextlib.ExitStack() as stack:
        managers = [stack.enter_context(BusyManager()) for _ in range(count)]
        for manager in managers:
            threading.Thread(target=manager.serve_forever, args=[0.01]).start()
            stack.callback(manager.shutdown)
        yield managers
