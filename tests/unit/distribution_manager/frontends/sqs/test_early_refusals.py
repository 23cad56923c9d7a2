"""Calls that are refused before they are parsed, and quiet calls behind a backlog: from the connection's bytes on."""

import asyncio
import inspect
import json
import re
from unittest.mock import Mock

import pytest

from distribution_manager.core.overload import load_shedding
from distribution_manager.core.overload.cpu_scheduler import DEEP_BACKLOG_CALLS
from distribution_manager.core.overload.fair_queue import SENDS
from distribution_manager.frontends.http import head_shapes
from distribution_manager.frontends.http.application import ConnectionBounds
from distribution_manager.frontends.http.server import HttpServer
from distribution_manager.frontends.sqs.early_refusals import ANSWERS_MAX
from distribution_manager.queues import retry_headers
from tests.unit.distribution_manager.frontends.sqs.test_admission import sqs, stored  # noqa: F401 - a fixture
from tests.unit.distribution_manager.frontends.sqs.test_request_bundling import THROTTLED, outcome


def request(queue="q", *, key="a", call="one", attempt=1, operation="SendMessage", agent="sdk", size=5_000):
    body = json.dumps({"MessageBody": "x" * size, "QueueUrl": queue})
    return (
        f"POST / HTTP/1.1\r\nHost: x\r\nX-Amz-Target: AmazonSQS.{operation}\r\nkey: {key}\r\n"
        f"Authorization: AWS4-HMAC-SHA256 Credential={key}/day\r\nX-Forwarded-For: 192.0.2.2\r\n"
        f"amz-sdk-invocation-id: {call}\r\namz-sdk-request: attempt={attempt}\r\nUser-Agent: {agent}\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
    )


class Client:
    """One connection, as if over TLS."""

    def __init__(self, endpoint):
        self.sqs, self.answers = endpoint, asyncio.Queue()
        application, scheduler = endpoint.application, endpoint.manager.core.cpu_scheduler
        self.server = HttpServer(
            application, ConnectionBounds(), screen=application.refusals.takes, hurries=lambda: scheduler.hurries
        )
        self.connect()

    def connect(self):
        self.transport = Mock(write=self.answers.put_nowait, get_extra_info=lambda _: ("192.0.2.1", 1))
        self.connection = self.server()
        self.connection.connection_made(self.transport)

    def write(self, *queue, **how):
        self.connection.data_received(request(*queue, **how))

    async def status(self):
        self.answer = (await self.answers.get()).decode()
        return outcome(int(self.answer[9:12]), self.answer)

    async def call(self, *queue, **how):
        self.write(*queue, **how)
        return await self.status()

    def refuse(self, resource="cpu"):
        shedding = self.sqs.manager.core.shedding
        shedding.refuse_early(("a", "q", SENDS), getattr(shedding, resource))


@pytest.fixture
async def client(sqs, monkeypatch):  # noqa: F811
    """Key ``a`` has signed on its connection."""
    monkeypatch.setattr(head_shapes, "_shapes", {})
    monkeypatch.setattr(load_shedding, "REFUSED_EARLY_MS", 60_000)
    sqs.check_head = Mock()
    made = Client(sqs)
    assert await made.call("quiet", call="first") == 200
    sqs.authenticate = Mock(wraps=sqs.authenticate)
    return made


async def test_a_refusal_without_a_signature_check_is_like_one_with_it(client):
    client.refuse()
    seen = []
    for checks in (0, 1):
        assert await client.call() == THROTTLED
        assert client.sqs.authenticate.call_count == checks
        fields = list(client.sqs.log.overloads)[-1].fields() | {"took_ms": 0}
        seen.append((re.sub(f"Date: .*|{fields.pop('request_id')}", "", client.answer), fields))
        assert not client.transport.close.called, "a new TLS handshake would cost more than the call"
        client.connect()
    assert seen[0] == seen[1]
    assert client.sqs.manager.core.env.refusals.total() == 2
    assert await stored(client.sqs) == 0


async def test_a_large_request_gets_its_refusal_after_a_later_small_one(client):
    other = Client(client.sqs)
    assert await other.call("quiet", call="second") == 200
    client.refuse()
    client.write(size=250_000)
    assert await other.call(call="small") == THROTTLED
    assert client.answers.empty()
    assert await client.status() == THROTTLED
    assert client.sqs.authenticate.call_count == 1


@pytest.mark.parametrize("other", [{"queue": "quiet"}, {"key": "b"}, {"operation": "ReceiveMessage"}])
async def test_other_flows_on_the_same_connection_pass(client, other):
    client.refuse()
    assert await client.call(**other) == 200


async def test_a_refusal_is_certain_only_if_all_attempts_were_refused(client):
    client.refuse()
    assert [await client.call(attempt=number) for number in (1, 2)] == [THROTTLED, THROTTLED]
    client.connect()
    assert [await client.call(attempt=number) for number in (3, 4, 6)] == [THROTTLED, THROTTLED, 503]
    assert await client.call(call="elsewhere", attempt=2) == 503
    assert await client.call(call="unnumbered", agent="aws-sdk-php") == 503


async def test_a_retry_gets_its_lookup_if_the_cpu_is_not_scarce(client):
    client.refuse("memory")
    assert await client.call(attempt=2) == 200


async def test_pipelined_calls_are_answered_in_order(client):
    client.refuse()
    for number, queue in enumerate(("q", "quiet", "q")):
        client.write(queue, call=f"call-{number}")
    assert [await client.status() for _ in range(3)] == [THROTTLED, 200, THROTTLED]


async def test_a_client_that_hangs_up_keeps_no_other_from_its_refusal(client):
    other = Client(client.sqs)
    await other.call("quiet", call="second")
    client.refuse()
    client.write()
    client.connection.connection_lost(None)
    assert await other.call() == THROTTLED
    assert client.answers.empty()


async def test_many_refusals_are_answered_in_several_iterations(client):
    others = [Client(client.sqs) for _ in range(5 * ANSWERS_MAX)]
    for number, other in enumerate(others):
        await other.call("quiet", call=f"first-{number}")
    client.refuse()
    for other in others:
        other.write()
    assert await others[0].status() == THROTTLED
    assert others[-1].answers.empty()
    assert {await other.status() for other in others[1:]} == {THROTTLED}


async def test_at_the_connection_limit_a_refusal_makes_room_for_other_clients(client):
    client.server.bounds = ConnectionBounds(connections_max=1)
    client.refuse()
    assert await client.call("quiet") == 200
    assert not client.transport.close.called
    assert await client.call() == THROTTLED
    assert "Connection: close" in client.answer
    assert client.transport.close.called


async def test_behind_a_backlog_a_quiet_call_is_sent_on_as_it_is_read(client):
    flood = [client.sqs.send() for _ in range(4 * DEEP_BACKLOG_CALLS)]
    await flood[0]
    client.write("quiet")
    assert client.sqs.submitted[-1].client == "192.0.2.1"
    assert await client.status() == 200
    await asyncio.gather(*flood)


def test_the_screen_knows_all_headers_that_tell_a_retry():
    """With one missing, it could take a retry for a first attempt, and call its refusal certain."""
    read = re.findall(r'headers(?:\.get\(|\[)"(.+?)"|"([\w-]+)" in headers', inspect.getsource(retry_headers))
    assert set(map("".join, read)) == {*retry_headers.ID_HEADERS, *retry_headers.ATTEMPT_HEADERS}
