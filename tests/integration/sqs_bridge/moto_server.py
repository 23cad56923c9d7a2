"""moto's SQS server, with faults on demand: ``python -m tests.integration.sqs_bridge.moto_server PORT [FOLDER]``.

Two defects of moto would be taken for the bridge's, and are worked around. Its queues lose messages between threads, so
one request runs at a time. After a visibility timeout it frees a FIFO group from its last message, not from its first.

moto keeps nothing on disk. With a folder, a queue is written there before each answer, so the process can be killed.

The action ``Faults`` takes a list of Fault. They apply to signed requests, so not to those of the tests.
"""

from __future__ import annotations

import copy
import io
import json
import logging
import pickle
import socket
import sys
import time
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from threading import Condition, Lock

from moto.core import DEFAULT_ACCOUNT_ID
from moto.server import create_backend_app
from moto.sqs import models
from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response


@dataclass
class Fault:
    """``where``: a text in the headers. ``what``: an error code; "down"; "lose" the answer; or fail an "entry"."""

    where: str
    what: str
    times: int = 10**9


class Server:
    def __init__(self) -> None:
        self._app = create_backend_app("sqs")
        self._lock = Lock()
        self._faults: list[Fault] = []
        self._now_ms = 0.0
        self._receive_now = models.SQSBackend.receive_message
        models.unix_time_millis = lambda: self._now_ms  # no timeout ends in the middle of a request
        models.SQSBackend.receive_message = lambda backend, *arguments: self._receive(backend, *arguments)  # noqa: PLW0108

    def _receive(self, backend, name, count, wait_s, *more):
        until_s, pending = time.monotonic() + wait_s, backend.get_queue(name).pending_messages
        while True:
            self._now_ms = 1000 * time.time()
            ends = {one.group_id: one.visible_at for one in sorted(pending, key=lambda one: one.visible_at)}
            for one in list(pending):
                if one.group_id:
                    one.visible_at = ends[one.group_id]
                if one.visible:
                    pending.remove(one)
            if (messages := self._receive_now(backend, name, count, 0, *more)) or time.monotonic() >= until_s:
                return messages
            self._lock.release()
            time.sleep(0.1)
            self._lock.acquire()

    def _fault(self, request: Request) -> str:
        for fault in self._faults:
            if fault.times and "Authorization" in request.headers and fault.where in str(request.headers):
                fault.times -= 1
                return fault.what
        return ""

    @Request.application
    def __call__(self, request: Request) -> Response:
        asked = json.loads(request.get_data())
        with self._lock:
            self._now_ms = 1000 * time.time()
            if request.headers["X-Amz-Target"].endswith(".Faults"):
                self._faults = [Fault(*one) for one in asked["faults"]]
                return Response("{}")
            fault = self._fault(request)
            if fault == "entry":
                failed = {"Id": asked["Entries"].pop(0)["Id"], "Code": "InternalError", "SenderFault": False}
                answer = json.loads(self._moto(request, asked).data) if asked["Entries"] else {}
                return Response(json.dumps(answer | {"Failed": [failed]}))
            if fault in {"", "lose"}:
                response = self._moto(request, asked)
            else:
                response = Response(json.dumps({"__type": fault, "message": "as the test\nhas asked"}), 403)
        if fault in {"down", "lose"}:
            request.environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
        return response

    def _moto(self, request: Request, asked: object) -> Response:
        body = json.dumps(asked).encode()
        environ = request.environ | {"wsgi.input": io.BytesIO(body), "CONTENT_LENGTH": str(len(body))}
        return Response.from_app(self._app, environ, buffered=True)


class DurableServer(Server):
    """For queues with one producer and no dead-letter queue.

    A test's own send is stored once, even if a kill makes it retry. So every duplicate is a bridge's.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        self._queues = models.sqs_backends[DEFAULT_ACCOUNT_ID]["us-east-1"].queues
        self._last_sends: dict[str, str | None] = {}
        self._attributes = cache(models.Queue.attributes.fget)  # moto counts the queue nine times for each message
        models.Queue.attributes = property(self._attributes)
        folder.mkdir(exist_ok=True)
        for file in folder.glob("*.queue"):
            self._queues[file.stem], self._last_sends[file.stem] = pickle.loads(file.read_bytes())
            self._queues[file.stem]._messages_lock = Condition()

    def _moto(self, request: Request, asked: dict) -> Response:
        action = request.headers["X-Amz-Target"].partition(".")[2]
        name = asked.get("QueueName") or asked.get("QueueUrl", "").rpartition("/")[2]
        if action.startswith("Send") and "Authorization" not in request.headers:
            if self._last_sends.get(name) == request.headers["amz-sdk-invocation-id"]:
                return Response("{}")
            self._last_sends[name] = request.headers["amz-sdk-invocation-id"]
        self._attributes.cache_clear()
        response = super()._moto(request, asked)
        if name in self._queues and not action.startswith("Get"):
            queue = copy.copy(self._queues[name])
            queue._messages_lock, queue.deleted_messages = None, set()
            (self._folder / "new").write_bytes(pickle.dumps((queue, self._last_sends.get(name))))
            (self._folder / "new").replace(self._folder / f"{name}.queue")
        return response


if __name__ == "__main__":
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = DurableServer(Path(sys.argv[2])) if sys.argv[2:] else Server()
    make_server("127.0.0.1", int(sys.argv[1]), server, threaded=True).serve_forever()
