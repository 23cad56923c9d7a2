"""New and parked connections of a busy manager, over real sockets."""

import asyncio
import json
import re
import socket
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from distribution_manager.access.rate_limits import ConnectionLimit
from distribution_manager.core.overload import load_shedding, newcomers
from distribution_manager.core.overload.fair_queue import SENDS
from distribution_manager.frontends.http import head_shapes, parking
from distribution_manager.frontends.http.application import ConnectionBounds
from distribution_manager.frontends.http.listener import Address, Listener
from distribution_manager.frontends.http.server import HttpServer
from distribution_manager.frontends.sqs import connection_admission, waiting_connections
from tests.unit.distribution_manager.frontends.sqs.test_admission import sqs, stored  # noqa: F401 - a fixture
from tests.unit.distribution_manager.frontends.sqs.test_early_refusals import request
from tests.unit.distribution_manager.frontends.sqs.test_request_bundling import THROTTLED, outcome

pytestmark = pytest.mark.skipif(not parking.CAN_PARK, reason="needs epoll")
FLOW = "a", "q", SENDS


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.002)


class Client:
    def __init__(self, connection):
        self.socket, self._unread = connection, b""
        connection.setblocking(False)

    async def status(self):
        """None: the server has closed the connection."""
        while not (found := re.match(rb"(?s).*?\r\n\r\n\{.*?\}", self._unread)):
            if not (more := await asyncio.get_running_loop().sock_recv(self.socket, 4096)):
                return None
            self._unread += more
        self.answer, self._unread = found[0].decode(), self._unread[found.end() :]
        return outcome(int(self.answer[9:12]), self.answer)

    async def call(self, *queue, **how):
        self.socket.sendall(request(*queue, **how))
        return await self.status()


class Port:
    def __init__(self, endpoint, stack):
        self.sqs, self._stack, self.scheduler = endpoint, stack, endpoint.manager.core.cpu_scheduler
        self.shedding, refusals = endpoint.manager.core.shedding, endpoint.application.refusals
        self.server = HttpServer(endpoint.application, ConnectionBounds(), screen=refusals.takes)
        self.listener = Listener(self.server, None, 30, self.server.free_connections)
        connection_admission.ConnectionAdmission(endpoint.manager, self.server, refusals, True).attach(self.listener)

    def connect(self, data=b""):
        connection = self._stack.enter_context(socket.create_connection(self.listener.sockets[0].getsockname()))
        connection.sendall(data)
        return Client(connection)

    def refuse(self):
        self.shedding.refuse_early(FLOW, self.shedding.cpu)

    async def hold(self, count, queue="q"):
        """So many new connections wait, and the scheduler stands still until ``go_on``."""
        self.scheduler.is_open = self.scheduler._overtakes = lambda *_: False
        self.scheduler.next_round = lambda now_ms: now_ms + 1
        clients = [self.connect(request(queue.format(number), call=f"held-{number}")) for number in range(count)]
        await until(lambda: self.scheduler.queue.calls == count)
        return clients

    def go_on(self):
        del self.scheduler.is_open, self.scheduler._overtakes, self.scheduler.next_round


@pytest.fixture
async def port(sqs, monkeypatch):  # noqa: F811
    """Key ``a`` has signed on the connection ``first``."""
    monkeypatch.setattr(head_shapes, "_shapes", {})
    monkeypatch.setattr(load_shedding, "REFUSED_EARLY_MS", 60_000)
    monkeypatch.setattr(newcomers, "REMEMBERED_MS", 60_000)
    sqs.check_head = Mock()
    with ExitStack() as stack:
        made = Port(sqs, stack)
        await made.listener.bind(Address("127.0.0.1", 0), shared=False)
        made.listener.start(1024)
        made.first = made.connect()
        assert await made.first.call("quiet", call="first") == 200
        yield made
        made.listener.close()
        await made.server.shutdown(30)
        assert made.server.count_connections() == 0


@pytest.fixture(params=["new", "open"])
async def parked(request, port):
    port.refuse()
    client = port.first if request.param == "open" else port.connect()
    assert await client.call(call="parks") == THROTTLED
    assert len(port.server.parking._watched) == len(port.server.connections) == 1
    return client


async def test_a_quiet_clients_new_connection_overtakes_those_of_a_flood(port):
    flood = await port.hold(300)
    quiet = [port.connect(request("quiet")), port.connect(request(key="b"))]
    await until(lambda: port.scheduler.queue.calls == 302)
    assert (len(port.server.connections), port.server.count_connections()) == (1, 303)
    assert {key for key, _, _ in port.scheduler.queue.flows} == {""}
    port.go_on()
    assert {await client.status() for client in quiet + flood} == {200}
    begun = sorted(port.sqs.log.successes, key=lambda one: one.request_id)[1:6]
    assert {(one.key, one.queue) for one in begun} == {("a", "q"), ("a", "quiet"), ("b", "q")}


async def test_a_call_that_has_waited_is_not_refused_at_its_turn_but_is_still_authorized(port):
    (client,) = await port.hold(1)
    stranger = port.connect(request(key="stranger"))
    await until(lambda: port.scheduler.queue.calls == 2)
    port.refuse()
    port.go_on()
    assert [await client.status(), await client.call(), await stranger.status()] == [200, THROTTLED, 403]
    assert "AccessDenied" in stranger.answer
    assert await stored(port.sqs) == 1


async def test_a_waiting_call_is_dropped_if_its_client_hangs_up(port):
    gone, stays = await port.hold(2)
    gone.socket.sendall(request(call="pipelined"))
    await until(lambda: len(port.server.parking._watched) == 1)
    gone.socket.close()
    port.go_on()
    assert await stays.status() == 200
    assert await stored(port.sqs) == 1


@pytest.mark.parametrize(("evicted_after_ms", "evicted"), [(60_000, 3), (-1, 0)])
async def test_a_refusal_evicts_the_newest_waiting_connections(port, monkeypatch, evicted_after_ms, evicted):
    monkeypatch.setattr(waiting_connections, "EVICTED_AFTER_MS_MAX", evicted_after_ms)
    held = await port.hold(12)
    port.scheduler.newcomers.note_full(newcomers.unverified(FLOW), port.sqs.manager.now().monotonic_ms)
    assert await port.connect().call() == THROTTLED
    port.go_on()
    assert [await client.status() for client in held] == (12 - evicted) * [200] + evicted * [THROTTLED]
    assert (await stored(port.sqs), port.sqs.manager.core.env.refusals.total()) == (12 - evicted, 1 + evicted)


async def test_refusals_of_a_parked_connection_are_logged_and_certain_as_others_are(port, parked):
    assert [await parked.call(attempt=number) for number in (1, 2, 4)] == [THROTTLED, THROTTLED, 503]
    *_, last = records = list(port.sqs.log.overloads)
    assert f"x-amzn-RequestId: {last.request_id}\r\n" in parked.answer
    text = json.loads(parked.answer.partition("\r\n\r\n")[2])["message"]
    assert (last.client, last.forwarded_for, last.queue) == ("127.0.0.1", "192.0.2.2", "q")
    assert (last.key, last.text) == (("a", text) if parked is port.first else ("", f"{text} Unverified key: a"))
    assert len({one.request_id for one in records}) == port.sqs.manager.core.env.refusals.total() == 4
    assert await stored(port.sqs) == 0


@pytest.mark.parametrize("other", [{"queue": "quiet"}, {"key": "b"}, {"queue": "quiet", "size": 40_000}])
async def test_other_flows_pass_on_a_parked_connection(parked, other):
    assert [await parked.call(**other), await parked.call(call="2"), await parked.call(**other)] == [
        200,
        THROTTLED,
        200,
    ]


async def test_a_parked_connection_is_served_again_after_the_overload(port, parked):
    port.shedding.refused_early.clear()
    assert [await parked.call(call=call) for call in "12"] == [200, 200]


async def test_a_request_in_pieces_is_not_lost(port, parked):
    parked.socket.sendall(request("quiet")[:100])
    await until(lambda: not port.server.parking._watched)
    parked.socket.sendall(request("quiet")[100:] + request(call="next"))
    assert [await parked.status(), await parked.status()] == [200, THROTTLED]


async def test_a_delayed_refusal_is_written_before_the_next_answer(port, parked, monkeypatch):
    monkeypatch.setattr(parking, "ANSWERS_MAX", 0)
    parked.socket.sendall(request())
    await until(lambda: port.server.parking._unanswered)
    assert [await parked.call("quiet", call="next"), await parked.status()] == [THROTTLED, 200]


async def test_a_parked_connection_ends_when_its_client_hangs_up(port, parked):
    before = port.server.count_connections()
    parked.socket.close()
    await until(lambda: port.server.count_connections() < before)


async def test_a_parked_connection_ends_when_it_is_idle(port, parked):
    port.server.parking._idle_s = 0
    assert [await parked.call(), await parked.status()] == [THROTTLED, None]


async def test_at_the_connection_limit_a_refusal_ends_a_parked_connection(port, parked):
    port.server.bounds = ConnectionBounds(connections_max=1)
    assert [await parked.call(), await parked.status()] == [THROTTLED, None]
    assert "Connection: close" in parked.answer


async def test_a_shutdown_answers_waiting_calls(port):
    held = await port.hold(3)
    asyncio.get_running_loop().call_soon(port.go_on)
    await port.server.shutdown(30)
    for client in held:
        assert [await client.status(), await client.status()] == [200, None]
        assert "Connection: close" in client.answer
    assert await stored(port.sqs) == 3


async def test_a_shutdown_answers_a_parked_request_that_is_not_read_yet(port, parked):
    parked.socket.sendall(request())
    await port.server.shutdown(30)
    assert [await parked.status(), await parked.status()] == [THROTTLED, None]


async def test_calls_that_still_wait_at_the_end_of_a_shutdown_are_not_executed(port):
    (client,) = await port.hold(1)
    await port.server.shutdown(0)
    port.go_on()
    await until(lambda: not port.scheduler.queue.calls)
    assert (await client.status(), await stored(port.sqs)) == (None, 0)


async def test_a_client_that_does_not_wait_for_its_refusals_piles_none_up(port, parked, monkeypatch):
    monkeypatch.setattr(parking, "ANSWERS_MAX", 0)
    parked.socket.sendall(request())
    await until(lambda: port.server.parking._unanswered)
    assert [await parked.call() for _ in range(3)] == 3 * [THROTTLED]
    assert len(port.server.parking._unanswered) == 1


async def test_made_up_names_get_a_bounded_number_of_shares(port, monkeypatch):
    monkeypatch.setattr(waiting_connections, "CLAIMED_FLOWS_MAX", 4)
    held = await port.hold(20, "made-up-{}")
    assert len(port.scheduler.queue.flows) == 5
    port.go_on()
    assert {await client.status() for client in held} == {400}


async def test_unverified_calls_do_not_get_a_signed_connection_refused(port):
    port.refuse()
    assert await port.first.call() == THROTTLED
    port.shedding.refused_early.clear()
    held = await port.hold(12)
    port.scheduler.newcomers.note_full(newcomers.unverified(FLOW), port.sqs.manager.now().monotonic_ms)
    port.first.socket.sendall(request(call="signed"))
    await until(lambda: FLOW in port.scheduler.queue.flows)
    port.go_on()
    assert {await client.status() for client in (port.first, *held)} == {200}


async def test_one_address_cannot_fill_all_connections_with_waiting_ones(port):
    await port.hold(0)
    port.shedding.waiting_calls.connections_max = 10
    clients = [port.connect(b"GET") for _ in range(10)]
    assert await clients[-1].status() is None
    assert port.scheduler.queue.calls == 8
    port.go_on()
    await until(lambda: len(port.server.connections) == 9)


async def test_abandoned_connections_take_no_turn(port):
    await port.hold(0)
    *gone, stays = [port.connect(request()[:10]) for _ in range(5)]
    await until(lambda: port.scheduler.queue.calls == 5)
    for client in gone:
        client.socket.close()
    port.scheduler.queue.pop = Mock(wraps=port.scheduler.queue.pop)
    port.go_on()
    await until(lambda: len(port.server.connections) == port.server.count_connections() == 2)
    assert port.scheduler.queue.pop.call_count == 1
    stays.socket.sendall(request()[10:])
    assert await stays.status() == 200


# --- calls that are served while their connections stay parked ---


@pytest.fixture
async def served(port, monkeypatch):
    monkeypatch.setattr(waiting_connections.WaitingConnections, "_has_backlog", lambda _, flow: flow == FLOW)
    (client,) = await port.hold(1)
    port.go_on()
    assert await client.status() == 200
    assert len(port.server.unopened) == 1
    return client


async def test_behind_a_backlog_calls_wait_in_groups_and_their_connections_are_not_opened(port):
    opened = await port.hold(waiting_connections.BACKLOG_CALLS_MIN)
    later = [port.connect(request(call=str(number))) for number in range(100)]
    await until(lambda: port.scheduler.queue.calls == len(opened) + 100)
    assert len(port.scheduler.queue.flows[newcomers.unverified(FLOW)].waiters) < len(opened) + 20
    port.go_on()
    assert {await client.status() for client in opened + later} == {200}
    assert len({json.loads(one.answer.partition("\r\n\r\n")[2])["MessageId"] for one in later}) == 100
    assert (len(port.server.unopened), await stored(port.sqs)) == (100, len(opened) + 100)
    assert {await client.call(call=f"again-{number}") for number, client in enumerate(later[:5])} == {200}
    assert len(port.server.unopened) == 95


async def test_a_calls_latency_includes_its_wait_before_it_was_parsed(port):
    (client,) = await port.hold(1)
    await asyncio.sleep(0.2)
    port.go_on()
    assert await client.status() == 200
    assert list(port.sqs.log.successes)[-1].seconds >= 0.19


async def test_a_served_connection_waits_under_its_key_and_a_hang_up_cancels_its_call(port, served):
    await port.hold(0)
    served.socket.sendall(request(call="gone"))
    await until(lambda: FLOW in port.scheduler.queue.flows)
    served.socket.close()
    await until(lambda: not port.scheduler.queue.flows)
    port.go_on()
    assert (len(port.server.unopened), await stored(port.sqs)) == (0, 1)


async def test_a_pipelined_request_waits_for_the_call_before_it(port, served):
    await port.hold(0)
    served.socket.sendall(request(call="second"))
    await until(lambda: port.scheduler.queue.calls)
    served.socket.sendall(request("missing", call="third"))
    await until(lambda: not port.server.parking._watched)
    port.go_on()
    assert [await served.status(), await served.status(), await served.call(call="fourth")] == [200, 400, 200]


async def test_another_key_on_a_served_connection_is_checked(served):
    assert [await served.call(key="stranger"), await served.call(key="b")] == [403, 200]


async def test_a_served_connection_has_the_idle_time_once_it_is_opened(port, served):
    port.server.bounds = ConnectionBounds(first_head_seconds=0.01)
    assert await served.call("quiet", call="opens") == 200
    await asyncio.sleep(0.05)
    assert not port.server.unopened
    assert await served.call(call="later") == 200


async def test_a_connection_counts_once_against_its_keys_limit_until_it_is_closed(port, served):
    limit, (unopened,), (other,) = ConnectionLimit(1), port.server.unopened, port.server.connections
    assert limit.admit(unopened.identity)
    assert await served.call("quiet", call="opens") == 200
    await until(lambda: len(port.server.connections) == 2)
    (opened,) = port.server.connections - {other}
    assert (limit.admit(other.identity), limit.admit(opened.identity), opened.caller) == (False, True, "a")
    served.socket.close()
    await until(lambda: limit.admit(other.identity))


async def test_a_bug_ends_only_its_own_connection(port, served, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(port.server.application, "begin", Mock(side_effect=RuntimeError))
        assert await served.call(call="bug") is None
    assert await port.first.call(call="other") == 200


async def test_passes_pause_for_as_long_as_they_have_worked(monkeypatch):
    lot = parking.Parking(1, 1, 0)
    monkeypatch.setattr(parking, "time", Mock(monotonic=Mock(side_effect=[1.08, 1.16, 1.24, 9.0])))
    assert [lot._charge(began_s) for began_s in (1.0, 1.08, 1.16)] == pytest.approx([-0.02, 0.06, 0.14])
    assert lot._charge(1.4) < 0, "a stall is no work"


# --- calls that take several reads ---


async def upload(client, data):
    await asyncio.get_running_loop().sock_sendall(client.socket, data)


@pytest.mark.parametrize("size", [100, 30_000, 1_000_000])
async def test_a_call_in_pieces_is_refused_or_served_unopened(port, served, size):
    async def call_in_pieces(name):
        head, blank, body = request(call=name, size=size).partition(b"\r\n\r\n")
        for piece, missing_bytes in ((head + blank, len(body)), (body[:-7], 7)):
            await upload(served, piece)
            await until(lambda: connection.missing_bytes == missing_bytes)  # noqa: B023
        await upload(served, body[-7:] + request(call=f"after-{name}"))
        return [await served.status(), await served.status()]

    (connection,) = port.server.unopened
    assert await call_in_pieces("served") == [200, 200]
    port.refuse()
    assert await call_in_pieces("refused") == [THROTTLED, THROTTLED]
    assert (len(port.server.unopened), await stored(port.sqs)) == (1, 3)


async def test_a_large_call_frees_its_body_while_its_refusal_is_delayed(port, served):
    (connection,) = port.server.unopened
    port.refuse()
    await upload(served, request(size=1_000_000))
    await until(lambda: connection.is_held)
    assert not connection.data
    await port.server.shutdown(30)
    assert [await served.status(), await served.status()] == [THROTTLED, None]


async def test_a_small_call_in_pieces_does_not_wait_for_the_budgets_of_large_ones(port, served, monkeypatch):
    monkeypatch.setattr(parking, "REST_BYTES_PER_PASS_MAX", 0)
    (connection,), port.server.parking._expected_bytes_max = port.server.unopened, 0
    await upload(served, request()[:-7])
    await until(lambda: connection.missing_bytes)
    await upload(served, request()[-7:])
    assert (await served.status(), len(port.server.unopened)) == (200, 1)


async def test_a_slow_body_is_left_to_an_open_connection(port, served, monkeypatch):
    monkeypatch.setattr(parking, "REST_WAIT_S", 0)
    await upload(served, request()[:-7])
    await until(lambda: not port.server.unopened)
    await upload(served, request()[-7:])
    assert await served.status() == 200


async def test_half_a_call_ends_with_its_connection(port, served):
    await upload(served, request()[:-7])
    served.socket.close()
    await until(lambda: not port.server.unopened)
    assert (port.server.count_connections(), await stored(port.sqs)) == (1, 1)


async def test_calls_beyond_the_memory_for_them_wait_in_their_sockets(port):
    await port.hold(0)
    port.server.parking._expected_bytes_max = 100_000
    clients = [port.connect(request(call=str(number), size=40_000)) for number in range(5)]
    await until(lambda: port.scheduler.queue.calls == 5)
    assert sum(len(one.data) > parking.READ_BYTES_MAX for one in port.server.unopened) == 2
    assert port.scheduler.queue.cost > 5 * 40_000
    port.go_on()
    assert {await client.status() for client in clients} == {200}
    await until(lambda: not port.server.parking._expected_bytes)
