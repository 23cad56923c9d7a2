"""Receives, acknowledgements and events that overlap. Calls are counted, and held at a gate instead of delayed."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery
from kombu import Connection, Exchange, Queue

from shadowq.client.backoff import Backoff
from shadowq.contrib.kombu import events
from shadowq.contrib.multi_queue_poll import Inbox, Subscription
from shadowq.contrib.sqs_client import SqsClient, UnavailableError
from tests.integration.contrib.conftest import WAIT_S, is_empty, queues_at
from tests.integration.contrib.test_kombu import declared, drained
from tests.waiting import wait_for


class Calls:
    """``lose``: actions whose next answer is lost."""

    def __init__(self) -> None:
        self.made: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self.held: list[dict[str, Any]] = []
        self.lose: set[str] = set()
        self.gates: dict[str, threading.Event] = {}

    @contextlib.contextmanager
    def holding(self, action: str) -> Iterator[None]:
        """The answers to calls that begin meanwhile arrive only afterwards."""
        self.gates[action] = threading.Event()
        try:
            yield
        finally:
            self.gates.pop(action).set()


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Calls:
    seen, real = Calls(), SqsClient.call

    def call(managers: SqsClient, action: str, **request: Any) -> Any:
        gate = seen.gates.get(action)
        seen.made[action].append(request)
        answer = real(managers, action, **request)
        if gate:
            seen.held.append(request)
            assert gate.wait(WAIT_S)
        if action in seen.lose:
            seen.lose.remove(action)
            raise UnavailableError("the answer is lost")
        return answer

    monkeypatch.setattr(SqsClient, "call", call)
    return seen


@pytest.fixture
def one(url: str) -> Iterator[Connection]:
    with Connection(url, transport_options={"lease_seconds": 600}) as connection:
        yield connection


def fill(url: str, queue: str, count: int) -> None:
    queues = queues_at(url)
    queues.create(queue)
    for first in range(0, count, 10):
        entries = [{"Id": str(number), "MessageBody": str(number)} for number in range(first, first + 10)]
        queues.managers.call("SendMessageBatch", QueueUrl=queue, Entries=entries)


def consume(connection: Connection, names: str, count: int, **options: Any) -> list[Any]:
    got: list[Any] = []
    connection.Consumer([Queue(name) for name in names], on_message=got.append, **options).consume()
    while len(got) < count:
        connection.drain_events(timeout=WAIT_S)
    return got


def dispatcher(connection: Connection, **options: Any) -> Any:
    return Celery(set_as_current=False).events.Dispatcher(connection, buffer_while_offline=False, **options)


def monitor(connection: Connection, name: str = "monitor", pattern: str = "#") -> Queue:
    return declared(connection, name, Exchange("celeryev", "topic"), pattern)


def numbers(queue: Queue) -> list[int]:
    bodies = [message.payload for message in iter(lambda: queue.get(no_ack=True, accept=["json", "pickle"]), None)]
    return [event["n"] for body in bodies for event in (body if isinstance(body, list) else [body])]


def test_a_prefetch_is_refilled_in_one_round_trip_and_goes_back_at_close(
    url: str, one: Connection, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shadowq.contrib.multi_queue_poll.HANG_UP_S", WAIT_S)
    fill(url, "q", 200)
    got, closing = consume(one, "q", 66, prefetch_count=66), threading.Thread(target=one.close)
    (subscription,) = one.default_channel._subscriptions.values()
    assert queues_at(url).count("q") == 200 - 66
    with calls.holding("ReceiveMessage"):
        for message in got:
            message.ack()
        wait_for(lambda: len(calls.held) == 10, WAIT_S)
        assert sorted(request["MaxNumberOfMessages"] for request in calls.held) == [1, 1, 2, 4, 8, *[10] * 5]
        closing.start()
        wait_for(lambda: subscription.cancelled, WAIT_S)
    closing.join()
    assert queues_at(url).count("q") == 200 - 66
    wait_for(lambda: not subscription.threads, WAIT_S)


def test_queues_share_a_prefetch(url: str, one: Connection, calls: Calls) -> None:
    for name in "abc":
        fill(url, name, 90)
    consume(one, "abc", 60, prefetch_count=60)
    one.close()
    assert sum(request["MaxNumberOfMessages"] for request in calls.made["ReceiveMessage"]) <= 60 + 3 * 10


def test_a_queue_that_overtakes_another_does_not_fill_their_prefetch_again() -> None:
    got, inbox = [], Inbox(Mock(), Mock())

    def room():
        return 60 - len(got)

    slow, quick = (Subscription(name, room, Mock(), got.append, width=8, threads=8) for name in "ab")
    inbox._subscriptions += slow, quick
    inbox.look_again()
    while quick.asked:
        quick.waiting.extend(range(quick.asked.pop()))
        while inbox.deliver_one(0):
            pass
    assert (sum(slow.asked), len(got)) == (60, 2 * 10)
    got.clear()
    inbox.look_again()
    assert quick.asked == [10]


def test_an_empty_queue_is_back_to_one_long_poll(url: str, one: Connection, calls: Calls) -> None:
    fill(url, "q", 40)
    consume(one, "q", 40, prefetch_count=500)
    (subscription,) = one.default_channel._subscriptions.values()
    wait_for(lambda: calls.made["ReceiveMessage"][-1]["WaitTimeSeconds"], WAIT_S)
    assert subscription.asked == [10]


@pytest.mark.parametrize("options", [{}, {"no_ack": True, "prefetch_count": 50}])
def test_without_a_prefetch_limit_the_order_is_kept(url: str, one: Connection, calls: Calls, options: Any) -> None:
    fill(url, "q", 50)
    assert [int(message.payload) for message in consume(one, "q", 50, **options)] == list(range(50))
    assert all(request["WaitTimeSeconds"] for request in calls.made["ReceiveMessage"])


def test_acknowledgements_fill_their_batches_and_leave_at_close(
    url: str, one: Connection, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shadowq.contrib.lease_renewal.SWEEP_S_MIN", 10 * WAIT_S)
    fill(url, "q", 30)
    for message in consume(one, "q", 30):
        message.ack()
        wait_for(lambda: calls.made["DeleteMessageBatch"], WAIT_S)
    one.close()
    assert sorted(len(request["Entries"]) for request in calls.made["DeleteMessageBatch"]) == [1, 9, 10, 10]
    assert is_empty(queues_at(url), "q")


@pytest.mark.parametrize("options", [{}, {"buffer_group": ["task"]}, {"serializer": "pickle"}])
def test_events_wait_for_nothing_and_share_their_calls(one: Connection, calls: Calls, options: Any) -> None:
    everything = monitor(one)
    with one.clone() as worker, calls.holding("SendMessage"):
        sender = dispatcher(worker, **options)
        sender.send("worker-online", n=0)
        wait_for(lambda: calls.held, WAIT_S)
        late, _ = monitor(one, "late", "task.*"), monitor(one, "other", "worker.*")
        calls.made.clear()
        for number in range(1, 300):
            sender.send("task-started", n=number)
        sender.flush()
    counts = {action: len(made) for action, made in calls.made.items()}
    assert counts == {"ListQueues": 1, "ListQueueTags": 1, "SendMessage": 2}
    if "buffer_group" not in options:  # Celery's own list is passed on as it is
        assert all(len(request["MessageBody"]) < 300 * 50 for request in calls.made["SendMessage"])
    assert (numbers(everything), numbers(late)) == (list(range(300)), list(range(1, 300)))


def test_a_flush_ends_the_pause_between_rounds_of_events(one: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "PAUSE_S", 10 * WAIT_S)
    queue, sender = monitor(one), dispatcher(one)
    for number in range(2):
        sender.send("task-started", n=number)
        one.transport.session.events.flush()
    assert numbers(queue) == [0, 1]


@pytest.mark.parametrize("action", ["ListQueueTags", "SendMessage"])
def test_an_event_arrives_once_after_an_outage(
    one: Connection, calls: Calls, action: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "BACKOFF", Backoff(0, 0))
    queue = monitor(one)
    calls.lose.add(action)
    with one.clone() as worker:
        dispatcher(worker).send("task-started", n=1)
    assert (numbers(queue), calls.lose) == ([1], set())


def test_events_are_bounded_in_bytes_and_dropped_with_a_warning(
    one: Connection, calls: Calls, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "BUFFER_BYTES_MAX", 2_100_000)
    queue = monitor(one)
    with one.clone() as worker, calls.holding("ListQueueTags"):
        sender = dispatcher(worker)
        for number, size_bytes in enumerate([1_000_000, *[200_000] * 9]):
            sender.send("task-succeeded", n=number, result="x" * size_bytes)
    assert numbers(queue) == [1, 2, 3, 4, 5]
    assert (caplog.text.count("is full"), caplog.text.count("1 events for monitor are dropped")) == (1, 1)


@pytest.mark.parametrize("headers", [{"task": "add", "hostname": "a"}, {"clock": 1}])
def test_tasks_and_commands_reach_a_queue_that_was_just_bound(one: Connection, headers: dict[str, object]) -> None:
    with one.clone() as sender:
        for name in "ab":
            queue = declared(one, name, Exchange("all", "fanout"))
            sender.Producer().publish(name, "task.add", exchange="all", headers=headers, delivery_mode=1)
            assert drained(queue) == [name]


FORKS_AND_EXITS = """
import os, sys, celery, celery.signals
app = celery.Celery(broker=sys.argv[1])
sender = app.events.Dispatcher(app.connection())
sender.send("task-sent", n=1)
if not os.fork():
    sender.send("task-sent", n=2)
    celery.signals.worker_process_shutdown.send(None)
    os._exit(0)
os.wait()
sender.send("task-sent", n=3)
"""


def test_events_are_sent_once_by_processes_that_fork_and_exit(url: str, one: Connection) -> None:
    queue = monitor(one)
    subprocess.run([sys.executable, "-c", FORKS_AND_EXITS, url], check=True, timeout=WAIT_S)
    assert sorted(numbers(queue)) == [1, 2, 3]


def test_a_forked_child_does_not_hang_up_its_parents_poll(one: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    consume(one, "q", 0)
    (subscription,) = one.default_channel._subscriptions.values()
    with contextlib.closing(one.transport.session) as parents:
        monkeypatch.setattr(parents, "pid", 0)
        one.close()
        assert not subscription.hang_up.wanted.is_set()
