"""The admin client with fake managers, which are real HTTP servers. They refuse calls, break off, or do not answer."""

from __future__ import annotations

import http.client
import json
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from shadowq.client import admin
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.client.backoff import Backoff
from shadowq.net.cluster_secret import ClusterSecret

UNREACHABLE = "http://127.0.0.1:1"

Answer = tuple[int, str]
StartManager = Callable[..., "Manager"]


class Manager:
    """Returns its answers in order, then repeats the last one. ``requests``: (method, path, query, Authorization)."""

    def __init__(self, *answers: Answer) -> None:
        self.requests: list[tuple[str, str, dict[str, str], str | None]] = []
        manager = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                url = urlsplit(self.path)
                status, body = answers[min(len(manager.requests), len(answers) - 1)]
                secret = self.headers.get("Authorization")
                manager.requests.append((self.command, url.path, dict(parse_qsl(url.query)), secret))
                self.send_response(status)
                self.end_headers()
                self.wfile.write(body.encode())

            do_POST = do_GET

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.01})
        self._thread.start()

    def stop(self) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()


@pytest.fixture
def start_manager(monkeypatch: pytest.MonkeyPatch) -> Iterator[StartManager]:
    monkeypatch.setattr(admin, "ADMIN_STREAM", replace(admin.ADMIN_STREAM, backoff=Backoff(1e-6, 1e-6)))
    managers: list[Manager] = []

    def start(*answers: Answer) -> Manager:
        managers.append(Manager(*answers))
        return managers[-1]

    yield start
    for manager in managers:
        manager.stop()


def lines(*records: dict[str, Any]) -> str:
    return "".join(json.dumps(record) + "\n" for record in records)


def operation(seq: int, index: int) -> dict[str, Any]:
    return {"type": "operation", "seq": seq, "index": index}


END = {"type": "end", "next": 9}


def test_the_next_manager_is_asked_when_one_cannot_answer(start_manager: StartManager) -> None:
    starting = start_manager((503, '{"error": "this manager has not read etcd yet"}'))
    ready = start_manager((200, '{"steps": []}'))
    client = AdminClient([UNREACHABLE, starting.url, ready.url], secret=ClusterSecret("s"))
    assert client.get("/admin/rebalance") == {"steps": []}
    assert starting.requests == ready.requests == [("GET", "/admin/rebalance", {}, "Bearer s")]


def test_the_next_manager_is_asked_when_one_is_of_an_older_release(start_manager: StartManager) -> None:
    """In the midst of an upgrade, some managers do not know its command."""
    old, new = start_manager((404, "404: Not Found")), start_manager((200, '{"version": 1}'))
    assert AdminClient([old.url, new.url]).upgrade_state() == {"version": 1}


def test_a_refusal_is_final_and_says_why(start_manager: StartManager) -> None:
    refusing = start_manager((409, '{"error": "no replica is in \'mars\'"}'))
    other = start_manager((200, "{}"))
    with pytest.raises(ClusterError, match=r"^orders was not promoted: no replica is in 'mars'$"):
        AdminClient([refusing.url, other.url]).promote("orders", "mars")
    assert refusing.requests == [("POST", "/admin/promote", {"queue": "orders", "to": "mars"}, None)]
    assert other.requests == []


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        ((401, "the request lacks the secret\n"), "^the request lacks the secret: give the managers' own$"),
        ((404, "404: Not Found"), r"does not know this command: is it a manager of an older release, or a node\?$"),
        ((503, '{"error": "put it right first"}'), "^put it right first$"),
        ((200, "no JSON"), r"^no manager answers \(http://127.0.0.1:\d+: .*\): look at them$"),
    ],
)
def test_errors_are_one_line(answer: Answer, text: str, start_manager: StartManager) -> None:
    with pytest.raises(ClusterError, match=text):
        AdminClient([start_manager(answer).url], hint="look at them").get("/admin/status")


def test_a_stream_continues_at_another_manager_after_the_last_record(start_manager: StartManager) -> None:
    broken = start_manager((200, lines(operation(4, 0), operation(4, 1)) + '{"type": "oper'), (503, ""))
    other = start_manager((200, "\n" + lines(operation(4, 2), END)))
    found = list(AdminClient([broken.url, other.url]).read_log("orders", {"since_ms": 5, "bodies": "1"}))
    assert found == [operation(4, 0), operation(4, 1), operation(4, 2), END]
    assert broken.requests[0][2] == {"queue": "orders", "since_ms": "5", "bodies": "1"}
    assert other.requests[0][2] == {"queue": "orders", "bodies": "1", "from": "4", "after_index": "1"}


def test_a_replay_continues_under_its_id(start_manager: StartManager) -> None:
    begun = {"type": "replay", "id": "r1", "from": 3, "to": 8}
    broken = start_manager((200, lines(begun, {"type": "progress", "next": 6})), (503, ""))
    other = start_manager((200, lines(END)))
    assert len(list(AdminClient([broken.url, other.url]).replay("a", "b", {"rate": 2}))) == 3
    assert other.requests[0][:3] == (
        "POST",
        "/admin/replay",
        {"source": "a", "into": "b", "rate": "2", "id": "r1", "from": "6", "to": "8"},
    )


def test_a_stream_that_no_manager_answers_fails(start_manager: StartManager) -> None:
    failing = start_manager((500, "broken"))
    with pytest.raises(ClusterError, match=r"^broken$"):
        list(AdminClient([failing.url, UNREACHABLE]).read_log("orders", {}))
    assert len(failing.requests) == admin.ADMIN_STREAM.rounds_max
    with pytest.raises(ClusterError, match=r"^no manager answers .*: start one$"):
        list(AdminClient([UNREACHABLE], hint="start one").read_log("orders", {}))


def test_silent_managers_are_named_by_their_addresses(start_manager: StartManager) -> None:
    answering = start_manager((200, '{"status": "ok"}'))
    assert AdminClient([answering.url, UNREACHABLE]).silent() == ["127.0.0.1:1"]


@pytest.mark.parametrize(("sticky", "waits"), [(False, 3), (True, 1)])
def test_a_sticky_client_waits_only_once_for_a_frozen_manager(
    start_manager: StartManager, monkeypatch: pytest.MonkeyPatch, sticky: bool, waits: int
) -> None:
    connect, timeouts = http.client.HTTPConnection.connect, []

    def connect_or_time_out(connection: http.client.HTTPConnection) -> None:
        if connection.port == urlsplit(UNREACHABLE).port:
            timeouts.append(connection)
            raise TimeoutError
        connect(connection)

    monkeypatch.setattr(http.client.HTTPConnection, "connect", connect_or_time_out)
    client = AdminClient([UNREACHABLE, start_manager((200, "{}")).url])
    client = client.sticky() if sticky else client
    assert ([client.get("/admin/status") for _ in range(3)], len(timeouts)) == ([{}] * 3, waits)
