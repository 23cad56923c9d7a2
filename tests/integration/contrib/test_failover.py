"""What Celery and Django share, when the first manager goes dark. Both endpoints lead to one ``shadowq dev``.

Timeouts are longer than a test may take, so only probes can make it pass.
"""

from __future__ import annotations

import multiprocessing
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from shadowq.client.attempts import Attempt
from shadowq.client.failover import PROBE_PADDING_HEADER, probe_padding
from shadowq.client.retry_policy import AttemptError
from shadowq.contrib.connections import Connections, HangUp, _Request
from shadowq.contrib.queues import Queues
from shadowq_dev.testing import ShadowQ
from tests.certificates import certify, make_authority
from tests.integration.contrib.conftest import WAIT_S, queues_at
from tests.silent_relay import SilentRelay
from tests.waiting import wait_for

NEVER_S = 600


@pytest.fixture
def relay(dev: ShadowQ, monkeypatch: pytest.MonkeyPatch) -> Iterator[SilentRelay]:
    monkeypatch.setattr("shadowq.contrib.queues.TIMEOUT_S", NEVER_S)
    monkeypatch.setattr("shadowq.contrib.connections.CONNECT_S_MAX", NEVER_S)
    with SilentRelay(dev.url) as running:
        yield running


@pytest.fixture
def near(relay: SilentRelay, url: str) -> Queues:
    queues = queues_at(f"shadowq://{relay.address};{url}")
    queues.create("q")
    return queues


def send(queues: Queues, body: str) -> None:
    """Without a unique key."""
    queues.managers.call("SendMessage", timeout_s=NEVER_S, QueueUrl="q", MessageBody=body)


def test_sends_whose_answers_are_lost_are_stored_once(near: Queues, relay: SilentRelay, dev: ShadowQ) -> None:
    relay.answers.clear()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(send, [near] * 4, ["same"] * 4))
    assert len(dev.messages("q")) == 4


def test_a_long_poll_stays_until_its_manager_is_silent_and_strands_nothing(
    near: Queues, relay: SilentRelay, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ThreadPoolExecutor(1) as pool:
        with monkeypatch.context() as patient:
            patient.setattr("shadowq.client.failover.SILENCE_S_MIN", 2)
            poll = pool.submit(near.receive, "q", 1, NEVER_S, 20)
            wait_for(lambda: relay.heard.partition(b"ReceiveMessage")[2].count(b"GET /readyz") > 3, WAIT_S)
            assert near.managers._connections.failover.choose(time.monotonic()) == 0
        relay.answers.clear()
        send(queues_at(url), "x")
        assert [(one.body, one.receive_count) for one in poll.result()] == [("x", 1)]


@pytest.mark.parametrize("phase", ["connect", "handshake"])
def test_a_connection_is_abandoned_while_it_is_made(relay: SilentRelay, phase: str) -> None:
    """A full backlog drops further SYNs."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as dark, socket.socket() as filler:
        if phase == "connect":
            filler.connect(dark.getsockname())
        connections = Connections([dark.getsockname()] * 2, ssl.create_default_context())
        connections.failover.should_leave = lambda index: bool(connections.failover.problem(index))
        with pytest.raises(AttemptError, match="silent"):
            connections.post(Attempt(0, time.monotonic()), {}, b"", NEVER_S, HangUp())


def test_an_abandoned_tls_connection_does_not_break_the_next(tmp_path: Path) -> None:
    make_authority(tmp_path)
    certify(tmp_path, "manager")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "manager.pem", tmp_path / "manager.key")
    abandoned, following = (_Request("GET", "/", b"", {}) for _ in range(2))

    def serve(listener: socket.socket) -> None:
        with tls.wrap_socket(listener.accept()[0], server_side=True) as healthy:
            healthy.recv(1000)
            healthy.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            with tls.wrap_socket(listener.accept()[0], server_side=True) as silent:
                silent.recv(1000)
                abandoned.abandon("silent")
                healthy.recv(1000)  # No answer comes, so the client's read has to wait.
                healthy.recv(1000)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as server:
        server.submit(serve, listener)
        connections = Connections([listener.getsockname()] * 2, ssl.create_default_context(cafile=tmp_path / "ca.pem"))
        connections._exchange(1, following, WAIT_S, HangUp())
        with pytest.raises(ConnectionAbortedError):
            connections._exchange(0, abandoned, WAIT_S, HangUp())
        with pytest.raises(TimeoutError):
            connections._exchange(1, following, 0.1, HangUp())


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_child_that_is_forked_during_a_call_fails_over_by_itself(
    near: Queues, relay: SilentRelay, dev: ShadowQ
) -> None:
    near.create("empty")
    hang_up = HangUp()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(near.receive, "empty", 1, 60, 20, hang_up)
        wait_for(lambda: b"ReceiveMessage" in relay.heard, WAIT_S)
        relay.go_dark()
        child = multiprocessing.get_context("fork").Process(target=send, args=[near, "x"], daemon=True)
        child.start()
        child.join(WAIT_S)
        hang_up()
    assert (child.exitcode, len(dev.messages("q"))) == (0, 1)


def test_an_idle_client_has_no_thread(near: Queues) -> None:
    wait_for(lambda: all(thread.name != "shadowq-probe" for thread in threading.enumerate()), WAIT_S)


def test_a_manager_behind_a_path_that_drops_large_packets_is_left(
    near: Queues, relay: SilentRelay, dev: ShadowQ
) -> None:
    relay.drops_large = relay.requests
    send(near, "x" * 4_000)
    assert len(dev.messages("q")) == 1


def test_the_answer_to_a_padded_probe_is_padded(relay: SilentRelay) -> None:
    for headers in ({}, dict([probe_padding()])):
        with urlopen(Request(f"http://{relay.address}/readyz", headers=headers)) as answer:
            assert (PROBE_PADDING_HEADER in answer.headers) == bool(headers)
