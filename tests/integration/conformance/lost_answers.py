"""An endpoint that loses the answer to every first attempt, and gives the SDK's retry to another manager."""

from __future__ import annotations

import contextlib
import http.client
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit


class _Relay(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def read(self) -> tuple[bytes, dict[str, str]]:
        self.close_connection = True
        headers = {name.lower(): value for name, value in self.headers.items()}
        return self.rfile.read(int(headers["content-length"])), headers

    def answer(self, response: http.client.HTTPResponse, body: bytes, *, keeps_alive: bool = False) -> None:
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            self.send_header(name, value)
        self.send_header("Connection", "keep-alive" if keeps_alive else "close")
        self.end_headers()
        self.wfile.write(body)


def _post(url: str, body: bytes, headers: dict[str, str]) -> tuple[http.client.HTTPResponse, bytes]:
    with contextlib.closing(http.client.HTTPConnection(urlsplit(url).netloc)) as way:
        way.request("POST", "/", body, headers)
        response = way.getresponse()
        return response, response.read()


@contextlib.contextmanager
def _serving(handler: type[_Relay]) -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


@contextlib.contextmanager
def losing_answers(first: str, second: str) -> Iterator[tuple[str, list[str]]]:
    """Its URL, and the bodies of the answers that it has lost. ``first``, ``second``: the managers' URLs."""
    lost: list[str] = []

    class Handler(_Relay):
        def do_POST(self) -> None:
            if self.headers["amz-sdk-request"].partition(";")[0] == "attempt=1":
                lost.append(_post(first, *self.read())[1].decode())
            else:
                self.answer(*_post(second, *self.read()))

    with _serving(Handler) as url:
        yield url, lost


@dataclass
class Resends:
    """``first``, ``second``: the managers' URLs. ``lost``: the headers of each request without an answer, by body."""

    first: str
    second: str
    lost: dict[bytes, dict[str, str]] = field(default_factory=dict)

    def repeat(self, bodies: list[bytes]) -> None:
        """As if these had been delayed."""
        for body in bodies:
            _post(self.first, body, self.lost[body])


def losing_first_copies(resends: Resends, *, keeps_alive: bool) -> contextlib.AbstractContextManager[str]:
    """For clients that may not mark their resends, and make no two equal calls. GetQueueAttributes loses nothing."""

    class Handler(_Relay):
        def do_POST(self) -> None:
            body, headers = self.read()
            if body in resends.lost or "GetQueueAttributes" in headers.get("x-amz-target", body.decode()):
                self.answer(*_post(resends.second, body, headers), keeps_alive=keeps_alive)
            else:
                resends.lost[body] = headers
                _post(resends.first, body, headers)

    return _serving(Handler)
