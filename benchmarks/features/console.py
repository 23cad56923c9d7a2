"""The HTTP calls of the console's pages, as in distribution_manager/console/static/, without a browser."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import urllib3

CONNECTIONS = 6
"""As many as a browser opens."""


class Console:
    def __init__(self, address: str, token: str) -> None:
        self._pool = urllib3.connection_from_url(f"http://{address}", maxsize=CONNECTIONS, retries=False)
        self._bearer = token
        self._bearer = json.loads(self._request("POST", "/session"))["ticket"]

    def _request(self, method: str, target: str, body: object = None) -> bytes:
        answer = self._pool.request(method, target, json=body, headers={"Authorization": f"Bearer {self._bearer}"})
        assert answer.status == 200, (target, answer.status, answer.data)
        return answer.data

    def get(self, path: str, **query: object) -> Any:
        return json.loads(self._request("GET", f"/admin/{path}?{urlencode(query)}"))

    def post(self, path: str, payload: object = None, /, **query: object) -> Any:
        return json.loads(self._request("POST", f"/admin/{path}?{urlencode(query)}", payload))

    def stream(self, method: str, path: str, **query: object) -> list[Any]:
        answer = self._request(method, f"/admin/{path}?{urlencode(query)}")
        lines = [json.loads(line) for line in answer.splitlines() if line]  # an empty one is a sign of life
        assert lines[-1]["type"] == "end", lines[-1]
        return lines

    def steps(self, method: str, path: str, **query: object) -> Iterator[Any]:
        """Yield the answers to one request after the other, up to the end of the queue."""
        call, cursor = self.get if method == "GET" else self.post, "0"
        while cursor:
            yield (step := call(path, cursor=cursor, **query))
            cursor = step["cursor"]

    def act(self, queue: str, act: str, **filters: object) -> int:
        """Count the messages, confirm, and act on them, as pages/acts.js does. Return their number."""
        job = {"queue": queue, "act": act, "job": secrets.token_hex(16), "bodies": 1, **filters}
        job["bound"] = self.get("queues/contents", queue=queue)["bound"]
        most = sum(step["done"] for step in self.steps("POST", "messages", **job, dry_run=1))
        done, cursor = 0, "0"
        while cursor and done < most:
            step = self.post("messages", **job, cursor=cursor, most=most - done)
            done, cursor = done + step["done"], step["cursor"]
        return done
