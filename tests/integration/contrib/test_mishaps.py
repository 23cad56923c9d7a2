"""Answers that are lost, wrong, or true only for a moment. A relay in front of ``shadowq dev`` makes them."""

from __future__ import annotations

import contextlib
import http.client
import json
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from amqp.exceptions import NotFound, RecoverableConnectionError
from celery import Celery
from kombu import Connection, Queue

from shadowq.client.retry_policy import SQS_CALL
from shadowq.contrib.kombu.exchanges_and_queues import EXPIRY_S_MIN
from shadowq.contrib.lease_renewal import LeaseRenewer
from shadowq.contrib.queues import DUE
from shadowq.contrib.sqs_client import SqsClient, UnavailableError
from shadowq_dev.testing import ShadowQ
from tests.integration.contrib.conftest import queues_at
from tests.waiting import wait_for

WAIT_S = 30


class Relay(ThreadingHTTPServer):
    """Passes every call on. ``instead``: for an action, the status and error that replace its next answer."""

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.target, self.url = target, f"shadowq://127.0.0.1:{self.server_port}"
        self.instead: dict[str, tuple[int, str]] = {}
        self.actions: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    server: Relay

    def do_POST(self) -> None:
        action = self.headers["x-amz-target"].partition(".")[2]
        with contextlib.closing(http.client.HTTPConnection(self.server.target)) as onward:
            onward.request("POST", "/", self.rfile.read(int(self.headers["content-length"])), dict(self.headers))
            response = onward.getresponse()
            status, body = response.status, response.read()
        if action in self.server.instead:
            status, code = self.server.instead.pop(action)
            body = json.dumps({"__type": code}).encode() if code else b""
        self.server.actions.append(action)
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def relay(dev: ShadowQ, url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Relay]:
    monkeypatch.setattr("shadowq.contrib.sqs_client.SQS_CALL", replace(SQS_CALL, rounds_max=1, throttled_s_max=0))
    queues_at(url).create("q")
    with Relay(dev.url.removeprefix("http://")) as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("options", [{}, {"expiration": 600, "DelaySeconds": 1}])
def test_a_publish_that_kombu_repeats_is_stored_once(
    dev: ShadowQ, relay: Relay, monkeypatch: pytest.MonkeyPatch, options: dict[str, int]
) -> None:
    """Its unique key would not hold in another shard, so the test leaves that out."""
    call = SqsClient.call

    def without_key(client: SqsClient, action: str, **request: Any) -> object:
        request.get("MessageAttributes", {}).pop("shadowq.unique-key", None)
        return call(client, action, **request)

    monkeypatch.setattr(SqsClient, "call", without_key)
    relay.instead["SendMessage"] = 503, "ServiceUnavailable"
    with Connection(relay.url) as connection:
        producer = connection.Producer()
        for count in (1, 2):
            producer.publish("same", routing_key="q", retry=True, **options)
            assert len(dev.messages("q")) == count


def test_only_a_workers_task_waits_out_any_throttling(dev: ShadowQ, relay: Relay) -> None:
    with Connection(relay.url) as connection, Celery(set_as_current=False) as app:

        @app.task(bind=True, shared=False)
        def publish(task: Any, in_worker: bool) -> None:
            task.request.called_directly = not in_worker
            relay.instead["SendMessage"] = 403, "RequestThrottled"
            connection.Producer().publish("x", routing_key="q")

        publish(True)
        assert (relay.actions.count("SendMessage"), len(dev.messages("q"))) == (2, 1)
        with pytest.raises(RecoverableConnectionError, match="throttles"):
            publish(False)


def test_a_bare_200_is_no_proof_of_a_send(relay: Relay) -> None:
    """A load balancer's health port answers so."""
    relay.instead["SendMessage"] = 200, ""
    with pytest.raises(UnavailableError, match="not from an SQS endpoint"):
        queues_at(relay.url).send("q", "x", {})


@pytest.mark.parametrize("answer", [(403, "OverLimit"), (400, "QueueDeletedRecently")])
def test_a_refusal_that_passes_is_waited_out(relay: Relay, answer: tuple[int, str]) -> None:
    relay.instead["ReceiveMessage"] = answer
    with pytest.raises(UnavailableError):
        queues_at(relay.url).receive("q", 1, 60)


def test_renewals_go_on_after_a_call_was_forbidden(relay: Relay) -> None:
    queues, renewal = queues_at(relay.url), "ChangeMessageVisibilityBatch"
    relay.instead[renewal] = 403, "AccessDeniedException"
    queues.send("q", "x", {})
    with contextlib.closing(LeaseRenewer(queues.managers, 2)) as leases:
        leases.hold(queues.receive("q", 1, 60))
        wait_for(lambda: relay.actions.count(renewal) > 1, WAIT_S)


def test_a_delay_that_cannot_be_renewed_stops_no_other_message(dev: ShadowQ, url: str) -> None:
    queues, now_s = queues_at(url), round(time.time())
    queues.create("q")
    queues.send("q", "expires before it is due", {DUE: now_s + 9_000, "shadowq.expires-at": now_s + 900})
    queues.send("q", "plain", {})
    assert [delivery.body for delivery in queues.receive("q", 10, 60)] == ["plain"]
    assert len(dev.messages("q")) == 2


def test_after_an_outage_others_get_time_to_renew_their_queues(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> None:
    with Connection(relay.url) as one, one.clone() as other:
        for connection, name in ((one, "ours"), (other, "theirs")):
            Queue(name, auto_delete=True)(connection.default_channel).declare()
        later_s, session = time.time() + EXPIRY_S_MIN + 5, one.transport.session
        monkeypatch.setattr(time, "time", lambda: later_s)
        relay.instead["TagQueue"] = 503, "ServiceUnavailable"
        with pytest.raises(UnavailableError):
            session.topology.renew()
        for deleted in (False, True):
            session.topology.renew()
            assert ("DeleteQueue" in relay.actions) == deleted


@pytest.mark.parametrize("routing_key", ["unbound", "mail"])
def test_an_unroutable_task_is_refused(url: str, routing_key: str) -> None:
    with Connection(url) as connection, pytest.raises(NotFound, match="the task was not sent"):
        connection.Producer().publish("x", exchange="mail", routing_key=routing_key, headers={"task": "add"})
