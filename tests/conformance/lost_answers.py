"""An endpoint that loses the answer to every first attempt, and gives the SDK's retry to another manager."""

from __future__ import annotations

import contextlib
import http.client
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import urlsplit


@contextlib.contextmanager
def losing_answers(first: str, second: str) -> Iterator[tuple[str, list[str]]]:
    """Its URL, and the bodies of the answers that it has lost. ``first``, ``second``: the managers' URLs."""
    lost: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            is_first = self.headers["amz-sdk-request"].partition(";")[0] == "attempt=1"
            body = self.rfile.read(int(self.headers["content-length"]))
            with contextlib.closing(http.client.HTTPConnection(urlsplit(first if is_first else second).netloc)) as way:
                way.request("POST", self.path, body, dict(self.headers))
                response = way.getresponse()
                answer = response.read()
            if is_first:
                lost.append(answer.decode())
                return
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                self.send_header(name, value)
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(answer)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", lost
        finally:
            server.shutdown()
            thread.join()
