"""What Celery and Django share, against ``shadowq dev``."""

from __future__ import annotations

import hmac
import http.client
import threading
import time
import weakref
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from shadowq.contrib.lease_renewal import LeaseRenewer
from shadowq.contrib.sqs_client import Address, _signed_headers
from shadowq_dev.settings import ANY_PORT, Settings
from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.ports import free_ports
from tests.integration.contrib.conftest import WAIT_S, is_empty, queues_at
from tests.waiting import wait_for

DAY_S = 86_400


@pytest.mark.parametrize(
    "text",
    [
        *("", "amqp://a", "shadowq://k:hush/hush@a", "shadowq://a;shadowqs://b", "shadowq://k:hush@a?ssl_ca_certs=x"),
        *(
            "shadowq://k:hush@a/shop-eu",
            "shadowq://k:hush@a/shop.eu",
            "shadowq://a;shadowq://k:hush@b",
            "shadowq://a/x;shadowq://b/y",
        ),
    ],
)
def test_a_bad_url_is_refused_without_its_secret(text: str) -> None:
    with pytest.raises(ValueError, match="ShadowQ URL") as caught:
        Address.parse(text)
    assert "hush" not in str(caught.value)


def test_a_prefix_lies_within_another_only_on_request() -> None:
    assert queues_at("shadowq://k:hush@a/shop+eu").name_for("celery") == "shop-eu-celery"
    assert queues_at("shadowq://a/shop-eu").name_for("celery") == "shop-eu-celery"


def test_names_that_sqs_forbids_stay_apart(url: str) -> None:
    queues = queues_at(f"{url}/shop")
    names = [queues.name_for(name) for name in ("a-b", "a.b", "a@b", "aüb", "a.fifo", "x" * 200, "x" * 201)]
    for name in names:
        queues.create(name)
    assert (names[0], len(set(names))) == ("shop-a-b", len(names))


def test_a_send_whose_answer_is_lost_is_stored_once(dev: ShadowQ, url: str) -> None:
    direct, consumed = queues_at(url), []

    class DiesBeforeAnswering(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(200)
            self.end_headers()

        def do_POST(self) -> None:
            onward = http.client.HTTPConnection(dev.url.removeprefix("http://"))
            onward.request("POST", "/", self.rfile.read(int(self.headers["content-length"])), dict(self.headers))
            onward.getresponse().read()
            onward.close()
            consumed.extend(direct.receive("q", 1, 60))
            direct.managers.call("DeleteMessage", QueueUrl="q", ReceiptHandle=consumed[0].handle)

    direct.create("q")
    with ThreadingHTTPServer(("127.0.0.1", 0), DiesBeforeAnswering) as relay:
        threading.Thread(target=relay.serve_forever, args=[0.02], daemon=True).start()
        queues_at(f"shadowq://127.0.0.1:{relay.server_port};{url}").send("q", "once", {})
        relay.shutdown()
    assert [delivery.body for delivery in consumed] == ["once"]
    assert is_empty(direct, "q")


def test_a_client_returns_to_the_first_manager(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shadowq.client.failover.PROBATION_S_MIN", 0)
    (port,) = free_ports(1)
    queues = queues_at(f"shadowq://127.0.0.1:{port};{url}")
    queues.create("only-at-the-second")
    assert queues.managers.call("ListQueues")
    with ShadowQ(Settings(listen=ANY_PORT._replace(port=port))):
        wait_for(lambda: not queues.managers.call("ListQueues"), WAIT_S)


def test_a_delay_may_be_longer_than_the_queue_allows(dev: ShadowQ, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    queues, began_s = queues_at(url), time.time()
    queues.create("q")
    queues.send("q", "next month", {"shadowq.name": "n", "MessageGroupId": "acme"}, began_s + 40 * DAY_S)
    for days, state in ((15, "delayed"), (30, "delayed"), (45, "in-flight")):
        dev.advance(15 * DAY_S)
        monkeypatch.setattr(time, "time", lambda days=days: began_s + days * DAY_S)
        assert len(queues.receive("q", 10, 60)) == (state == "in-flight")
        assert (queues.status("q", "n acme")["state"], len(dev.messages("q"))) == (state, 1)


def test_a_message_that_comes_back_to_its_holder_does_not_run_twice(dev: ShadowQ, url: str) -> None:
    queues = queues_at(url)
    leases = LeaseRenewer(queues.managers, 600)
    queues.create("q")
    queues.send("q", "x", {})
    (held,) = leases.hold(queues.receive("q", 1, 600))
    dev.advance(601)
    (again,) = queues.receive("q", 1, 600)
    assert leases.hold([again]) == []
    leases.give_back(held)
    assert leases.flush()
    assert queues.count("q") == 1


def test_a_signing_key_is_derived_once_and_goes_with_its_address(monkeypatch: pytest.MonkeyPatch) -> None:
    address, digest, signed = Address.parse("shadowq://k:hush@a"), hmac.digest, []
    monkeypatch.setattr(time, "gmtime", partial(time.gmtime, 0))
    first = _signed_headers(address, "a", "SendMessage", b"{}")
    monkeypatch.setattr(hmac, "digest", lambda *given: signed.append(given) or digest(*given))
    assert _signed_headers(address, "a", "SendMessage", b"{}") == first
    assert len(signed) == 1
    keys = weakref.ref(address.signing_keys)
    del address
    assert keys() is None
