"""The proxy between a client that writes bytes and fake managers, on loopback."""

from __future__ import annotations

import asyncio
import gzip
import json
import logging
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import pytest
from aiohttp import web

from distribution_manager.frontends.http.messages import Headers, HttpRequest
from distribution_manager.frontends.sqs.responses import error_response
from distribution_manager.request_log import RequestRecord
from distribution_manager.service.errors import OverloadedError
from shadowq.client import failover
from shadowq.client.attempts import Attempt
from shadowq.client.retry_policy import PROXY, PROXY_ATTEMPT_S_MAX, AttemptError
from shadowq.protocol.addresses import Address
from shadowq.protocol.limits import MIB
from shadowq.protocol.saturation import DISK, Bottleneck
from shadowq_tools.proxy import forwarding, header_limits, server, sqs
from shadowq_tools.proxy.config import ProxyConfig
from shadowq_tools.proxy.memory_budget import Budget, Share
from shadowq_tools.proxy.server import Proxy

BUDGET_BYTES = 12 * MIB
FORM = "Content-Type: application/x-www-form-urlencoded"
pytestmark = pytest.mark.timeout(60)


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(20):
        while not holds():  # noqa: ASYNC110 - any condition
            await asyncio.sleep(0.005)


@dataclass
class Fake:
    """``calls``: "answer", "hold", "dark" (from the next call on, probes too), "drop", "refuse" or "cut off".

    "throttle" answers as an overloaded manager that has refused every attempt that it knows of.
    """

    body: bytes
    calls: str = "answer"
    dark: bool = False
    url: str = ""
    probes: tuple[int, str] = (200, "ready")
    seen: list[tuple[str, dict[str, str], bytes]] = field(default_factory=list)
    hung_up: int = 0
    release: asyncio.Event = field(default_factory=asyncio.Event)

    async def handle(self, request: web.BaseRequest) -> web.Response:
        if request.raw_path == "/readyz":
            if self.dark:
                await self.release.wait()
            status, text = (503, "cut off") if self.calls == "cut off" else self.probes
            return web.Response(status=status, text=text)
        headers = {name.lower(): value for name, value in request.headers.items()}
        self.seen.append((request.raw_path, headers, await request.content.read()))
        self.dark = self.dark or self.calls == "dark"
        if self.dark or self.calls == "hold":
            try:
                await self.release.wait()
            except asyncio.CancelledError:
                self.hung_up += 1
                raise
        if self.calls == "drop":
            assert request.transport is not None
            request.transport.abort()
        if self.calls == "throttle":
            asked = HttpRequest("POST", "/", Headers({"content-type": "application/x-amz-json-1.0"}))
            refusal = error_response(asked, OverloadedError(Bottleneck(DISK, "n"), True), RequestRecord("", ""))
            return web.Response(status=refusal.status, headers=refusal.headers, body=refusal.body)
        response = web.Response(status=503 if self.calls in ("refuse", "cut off") else 200, body=self.body)
        if self.calls == "cut off":
            response.force_close()
        return response


@dataclass
class Site:
    proxy: Proxy
    address: Address
    budget: Budget
    a: Fake
    b: Fake

    async def send(self, line: str, body: bytes, *fields: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*self.address)
        head = [f"{line} HTTP/1.1", "Host: proxy.test:1", f"Content-Length: {len(body)}", *fields, "", ""]
        writer.write("\r\n".join(head).encode("latin-1") + body)
        return reader, writer

    async def ask(self, line: str, body: bytes = b"", *fields: str) -> tuple[int, bytes]:
        reader, writer = await self.send(line, body, *fields)
        try:
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            size = int(head.partition("content-length: ")[2].split()[0])
            return int(head.split()[1]), await reader.readexactly(size)
        finally:
            writer.transport.abort()

    async def call(self, action: str, body: bytes = b"{}", *fields: str) -> tuple[int, bytes]:
        return await self.ask("POST /", body, *json_fields(action), *fields)


def json_fields(action: str) -> tuple[str, str]:
    return "Content-Type: application/x-amz-json-1.0", f"X-Amz-Target: AmazonSQS.{action}"


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    fakes, runners = [Fake(b"a"), Fake(b"b")], []
    for fake in fakes:
        low_level = web.Server(fake.handle, handler_cancellation=True, auto_decompress=False)
        runners.append(runner := web.ServerRunner(low_level, shutdown_timeout=0.01))
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        fake.url = f"http://localhost:{runner.addresses[0][1]}"
    budget = Budget(BUDGET_BYTES)
    proxy = Proxy(ProxyConfig(endpoints=tuple(fake.url for fake in fakes), listen=Address("127.0.0.1", 0)), budget)
    address = await proxy.start()
    await until(lambda: not proxy.not_ready())
    yield Site(proxy, address, budget, *fakes)
    await proxy.close()
    for runner in runners:
        await runner.cleanup()
    assert (budget.free, budget.overdraft.locked()) == (BUDGET_BYTES, False)


async def test_a_request_is_passed_on_unchanged(site: Site) -> None:
    target, body = "//0%2f1/./q?b=%7e+x&a=%zz", gzip.compress(b"MessageBody=x&Action=SendMessage")
    fields = {"content-encoding": "gzip", "authorization": "a  b,c", "amz-sdk-invocation-id": "1"}
    assert await site.ask(f"POST {target}", body, *map(": ".join, fields.items())) == (200, b"a")
    assert site.a.seen == [(target, {"host": "proxy.test:1", "content-length": str(len(body)), **fields}, body)]


async def test_a_call_leaves_a_dark_manager_as_a_retry(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.a.calls, body = "dark", b"x" * (2 * MIB)
    assert await site.call("SendMessage", body) == (200, b"b")
    [(_, first, _)], [(_, second, repeated)] = site.a.seen, site.b.seen
    assert "shadowq-invocation-id" in first
    assert "shadowq-retry" not in first
    assert (second, repeated) == (first | {"shadowq-retry": "1"}, body)
    await until(lambda: site.a.hung_up)
    assert await site.call("SendMessage") == (200, b"b")
    assert site.b.seen[1][1]["shadowq-invocation-id"] != first["shadowq-invocation-id"]
    assert len(site.a.seen) == 1
    assert f"{site.a.url} is down: silent for" in caplog.text
    assert f"calls now go to {site.b.url}" in caplog.text


async def test_a_long_poll_stays_until_its_manager_is_cut_off(site: Site) -> None:
    site.a.calls = "hold"
    poll = asyncio.create_task(site.call("ReceiveMessage"))
    await asyncio.wait([poll], timeout=2 * failover.SILENCE_S_MIN)
    assert not poll.done()
    site.a.calls = "cut off"
    assert await poll == (200, b"b")


async def test_a_long_poll_returns_to_a_manager_that_failed_long_ago(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "PROXY", replace(PROXY, outage_s_max=0.1, outdated_s=0.1))
    site.a.calls, site.b.calls = "drop", "hold"
    poll = asyncio.create_task(site.call("ReceiveMessage"))
    await until(lambda: site.b.seen)
    site.a.calls, site.b.calls = "answer", "cut off"
    assert await poll == (200, b"a")


async def test_a_call_that_fails_late_everywhere_ends(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def attempt(*_: object) -> sqs.Answer:
        clock.append(clock[-1] + PROXY_ATTEMPT_S_MAX / 4)
        assert len(clock) < 10
        raise AttemptError("reset")

    clock = [0.0]
    monkeypatch.setattr(site.proxy._forwarder, "_attempt", attempt)
    monkeypatch.setattr(forwarding, "time", SimpleNamespace(monotonic=lambda: clock[-1]))
    assert (await site.call("ReceiveMessage"))[0] == 503


@pytest.mark.parametrize("calls", ["drop", "refuse", "cut off"])
async def test_a_failed_call_goes_to_the_next_manager(site: Site, calls: str) -> None:
    site.a.calls = calls
    assert await site.ask("GET /readyz?Action=SendMessage") == (200, b"b")
    assert len(site.a.seen) == 1


async def test_what_all_healthy_managers_refuse_is_refused(site: Site) -> None:
    site.a.calls = site.b.calls = "refuse"
    assert await site.call("SendMessage") == (503, b"b")
    assert (len(site.a.seen), len(site.b.seen)) == (1, 1)


async def test_a_call_outlasts_a_moment_without_any_manager(site: Site) -> None:
    site.a.calls = site.b.calls = "cut off"
    call = asyncio.create_task(site.call("SendMessage", b"{}", "ShadowQ-Retry: 7"))
    await until(lambda: len(site.b.seen) > 1 and site.proxy.not_ready())
    assert (await site.ask("GET /readyz"))[0] == 503
    assert (await site.ask("GET /healthz"))[0] == 200
    site.b.calls = "answer"
    assert await call == (200, b"b")
    numbers = sorted(int(headers["shadowq-retry"]) for _, headers, _ in site.a.seen + site.b.seen)
    assert numbers == list(range(7, 7 + len(numbers)))


@pytest.mark.parametrize("calls", ["dark", "drop"])
async def test_a_change_of_a_topic_is_never_sent_twice(site: Site, calls: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarding, "PROXY", replace(PROXY, outage_s_max=0.2, outdated_s=0.2))
    site.a.calls = calls
    status, body = await site.ask("GET /?Action=SetTopicAttributes")
    assert status == 503
    assert b"<Code>ServiceUnavailable</Code>" in body
    assert b"may have taken effect" in body
    assert (len(site.a.seen), site.b.seen) == (1, [])


async def test_a_call_that_stalls_each_manager_ends(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    stays_s = []

    async def attempt(made: Attempt, *_: object) -> sqs.Answer:
        stays_s.append(made.grace_s)
        if made.grace_s > 1:
            return sqs.Answer(200, [], b"done")
        clock.append(clock[-1] + made.grace_s + 0.01)
        raise AttemptError("silent")

    clock = [0.0]
    monkeypatch.setattr(site.proxy._forwarder, "_attempt", attempt)
    monkeypatch.setattr(forwarding, "time", SimpleNamespace(monotonic=lambda: clock[-1]))
    assert await site.call("SendMessage") == (200, b"done")
    assert stays_s == pytest.approx([0.3, 0.6, 1.2])


async def test_a_change_of_a_topic_is_not_sent_into_the_dark(site: Site) -> None:
    site.a.dark = True
    assert await site.call("SetTopicAttributes") == (200, b"b")
    assert site.a.seen == []


async def test_without_managers_the_error_names_each(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarding, "PROXY", replace(PROXY, outage_s_max=0.1, outdated_s=0.1))
    site.a.dark = site.b.dark = True
    status, body = await site.call("SendMessage")
    error = json.loads(body)
    assert (status, error["__type"]) == (503, "com.amazon.coral.service#ServiceUnavailable")
    assert f"{site.a.url}: silent" in error["message"]
    assert f"{site.b.url}: silent" in error["message"]


async def test_a_client_that_hangs_up_ends_its_call(site: Site) -> None:
    site.a.calls = "hold"
    _, writer = await site.send("POST /", b"{}", *json_fields("ReceiveMessage"))
    await until(lambda: site.a.seen)
    writer.close()
    await until(lambda: site.a.hung_up)
    assert site.b.seen == []


async def test_only_queue_urls_lead_to_the_proxy(site: Site) -> None:
    site.a.body = b'{"QueueUrls":["https://q.example.org/base/000000000000/a"]}'
    assert await site.call("ListQueues") == (200, b'{"QueueUrls":["http://proxy.test:1/000000000000/a"]}')
    assert await site.call("ReceiveMessage") == (200, site.a.body)
    form = '<R xmlns="http://queue.amazonaws.com/doc/2012-11-05/"><QueueUrl>%s/000000000000/a.fifo</QueueUrl></R>'
    site.a.body = (form % "https://proxy.test:1").encode()
    assert await site.ask("POST /", b"Action=GetQueueUrl", FORM) == (200, (form % "http://proxy.test:1").encode())


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Large bodies hold up the event loop that answers the probes. That is not taken for a silent manager."""
    monkeypatch.setattr(failover._Endpoint, "silence_s_max", 60)


@pytest.mark.usefixtures("patient")
async def test_requests_that_do_not_fit_are_refused(site: Site) -> None:
    assert (await site.call("SendMessage", b"x" * (sqs.REQUEST_BYTES_MAX + 1)))[0] == 413
    site.a.calls, body = "hold", b"x" * (7 * MIB)
    first = asyncio.create_task(site.call("SendMessage", body))
    await until(lambda: site.a.seen)
    assert (await site.call("SendMessage", body))[0] == 503
    site.a.release.set()
    assert await first == await site.call("SendMessage", body) == (200, b"a")


@pytest.mark.usefixtures("patient")
async def test_answers_that_do_not_fit_take_turns(site: Site) -> None:
    site.a.body = b"x" * (BUDGET_BYTES + MIB)
    site.a.calls = "hold"
    calls = asyncio.gather(*(site.call("ReceiveMessage") for _ in range(3)))
    await until(lambda: len(site.a.seen) == 3)
    site.a.release.set()
    assert [(status, len(body)) for status, body in await calls] == [(200, len(site.a.body))] * 3


@pytest.mark.parametrize(("line", "more", "status"), [("PUT /", "a: b", 405), ("POST /", "a: \xff", 400)])
async def test_bad_requests_stay_here(site: Site, line: str, more: str, status: int) -> None:
    assert (await site.ask(line, b"", more))[0] == status
    assert site.a.seen == []


@pytest.mark.parametrize(("probes", "chosen"), [((404, "no route"), b"b"), ((301, ""), b"b"), ((200, ""), b"a")])
async def test_only_a_manager_passes_a_probe(site: Site, probes: tuple[int, str], chosen: bytes) -> None:
    site.a.probes = probes
    assert await site.call("SetTopicAttributes") == (200, chosen)


async def test_a_request_for_credentials_fails_over(site: Site) -> None:
    site.a.calls = "drop"
    assert await site.ask("POST /", b"Action=AssumeRoleWithWebIdentity", FORM) == (200, b"b")


@pytest.mark.parametrize("is_first", [True, False])
async def test_an_unfinished_head_has_a_deadline(site: Site, is_first: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if is_first:
        monkeypatch.setattr(header_limits, "HEAD_S_MAX", 0.01)
        reader, writer = await asyncio.open_connection(*site.address)
    else:
        site.a.calls = "hold"
        reader, writer = await site.send("POST /", b"{}", *json_fields("ListQueues"))
        await until(lambda: site.a.seen)
        monkeypatch.setattr(header_limits, "HEAD_S_MAX", 0.01)
        site.a.release.set()
    writer.write(b"POST / HTTP/1.1\r\nHost")
    with suppress(ConnectionError):
        await reader.read()
    writer.transport.abort()


async def test_an_unfinished_head_counts_against_the_budget(site: Site) -> None:
    reader, writer = await asyncio.open_connection(*site.address)
    writer.write(head := b"POST / HTTP/1.1\r\na: " + b"x" * 5_000)
    await until(lambda: site.budget.free == BUDGET_BYTES - len(head))
    with Share(site.budget) as others, suppress(ConnectionError):
        others.take(site.budget.free)
        writer.write(b"x")
        assert await reader.read() == b""
    writer.transport.abort()


async def test_connections_are_bounded(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 0)
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await site.call("ListQueues")


async def test_calls_in_flight_finish_and_fail_over_during_a_stop(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.a.calls = "hold"
    poll = asyncio.create_task(site.call("ReceiveMessage"))
    await until(lambda: site.a.seen)
    draining = asyncio.create_task(site.proxy.drain())
    await until(site.proxy.not_ready)
    with socket.socket() as late:
        assert late.connect_ex(site.address) != 0
    assert not draining.done()
    site.a.calls = "cut off"
    assert await poll == (200, b"b")
    await draining
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.parametrize(("calls", "tried_max"), [("refuse", 3), ("hold", 1)])
async def test_a_ready_manager_that_serves_nothing_is_left(
    site: Site, monkeypatch: pytest.MonkeyPatch, calls: str, tried_max: int
) -> None:
    monkeypatch.setattr("shadowq_tools.proxy.forwarding.PROXY_SHORT_ATTEMPT_S_MAX", 1)
    site.a.calls = calls
    assert [await site.call("SendMessage") for _ in range(6)] == 6 * [(200, b"b")]
    assert len(site.a.seen) <= tried_max


@pytest.mark.parametrize(
    "marks",
    [
        lambda retry: ("amz-sdk-invocation-id: one", f"amz-sdk-request: attempt={retry + 1}; max=9"),
        lambda retry: ("shadowq-invocation-id: one", f"shadowq-retry: {retry}"),
    ],
    ids=["SDK", "library"],
)
@pytest.mark.parametrize("second_manager", ["answer", "throttle"])
async def test_a_call_that_the_proxy_has_repeated_is_not_reported_as_refused(site, marks, second_manager):
    async def code(retry):
        status, body = await site.call("SendMessage", b"{}", *marks(retry))
        assert (status, b"Overloaded: the disk of node n is saturated." in body) == (503, True)
        return json.loads(body)["__type"].partition("#")[2]

    site.a.calls = "throttle"
    assert [await code(0), await code(1)] == 2 * ["RequestThrottled"]
    assert not site.b.seen
    site.a.calls, site.b.calls = "drop", second_manager
    assert b"RequestThrottled" not in (await site.call("SendMessage", b"{}", *marks(2)))[1]
    site.a.calls = site.b.calls = "throttle"
    assert [await code(3), await code(4)] == 2 * ["ServiceUnavailable"]
