"""Messages that are received before their consumer has room. The rule gets made-up times; the rest is counted."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock, patch

import pytest
from kombu import Connection, Queue

from shadowq.contrib import multi_queue_poll as prefetching
from shadowq.contrib import read_ahead
from shadowq.contrib.kombu import transport
from shadowq.contrib.queues import Delivery, Queues
from shadowq.contrib.read_ahead import ReadAhead
from shadowq.contrib.sqs_client import RefusedError, SqsClient, UnavailableError
from tests.integration.contrib.conftest import WAIT_S, queues_at
from tests.integration.contrib.test_pipelining import fill
from tests.waiting import wait_for

TASKS, QUICK, PREFETCH = 120, 50, 20


def after(prefetch: int, times_s: list[float]) -> ReadAhead:
    rule = ReadAhead(lambda: prefetch)
    for time_s in times_s:
        rule.acknowledged(time_s)
    return rule


@pytest.mark.parametrize(
    ("prefetch", "task_s", "round_trip_s", "count"),
    [
        (60, 0.001, 0.045, 40),
        (60, 0.001, 0.005, 0),
        (60, 0.001, 30, 60),
        (60, 0, 0.045, 60),
        (60, 0.01, 30, 0),
        *((small, 0.001, 30, 0) for small in (0, 1, 9)),
    ],
)
def test_it_is_what_a_round_trip_finishes(prefetch: int, task_s: float, round_trip_s: float, count: int) -> None:
    rule = after(prefetch, [number * task_s for number in range(-200, 1)])
    assert (rule.count(round_trip_s, now_s=0), rule.count(round_trip_s, now_s=0.6)) == (count, 0)


def test_slow_tasks_that_end_together_are_not_quick() -> None:
    assert after(60, [10] * 60).count(0.1, 10) == after(60, [10] * 60 + [20] * 60).count(0.1, 20) == 0


@pytest.mark.parametrize(("body", "count"), [("x" * 200_000, 20), ("\U0001f600" * 200_000, 0)], ids=["ascii", "wide"])
def test_it_is_bounded_in_bytes(body: str, count: int) -> None:
    rule, counts = after(60, [0] * 61), []
    for one in (body, *"x" * read_ahead.RECENT_RECEIVES):
        rule.received([Delivery("q", "id", "handle", one, {}, 1)])
        counts.append(rule.count(1, 0))
    assert counts == [count] * read_ahead.RECENT_RECEIVES + [60]


class Worker:
    """Finishes QUICK tasks, and then holds ``stuck`` ones."""

    def __init__(self, connection: Connection, names: str = "q", stuck: int = PREFETCH) -> None:
        self.got: list[Any] = []
        self._channel = connection.default_channel
        connection.Consumer(list(map(Queue, names)), on_message=self._take, prefetch_count=PREFETCH).consume()
        self.subscriptions = list(self._channel._subscriptions.values())
        while len(self.got) < QUICK + stuck:
            connection.drain_events(timeout=WAIT_S)
        wait_for(self._is_at_rest, WAIT_S)

    @property
    def waiting(self) -> int:
        return sum(len(one.waiting) for one in self.subscriptions)

    def _is_at_rest(self) -> bool:
        with self._channel.session.inbox._changed:
            return not any(one.asked for one in self.subscriptions)

    def _take(self, message: Any) -> None:
        self.got.append(message)
        if len(self.got) <= QUICK:
            message.ack()

    def let_time_pass(self) -> None:
        with self._channel.session.inbox._changed:
            for one in self.subscriptions:
                one.received_s -= WAIT_S


@pytest.fixture
def far(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Connection]:
    """Every consumer counts as quick, and every round trip as long. A surplus ages only by ``let_time_pass``."""
    adapt = prefetching.Subscription.adapt

    def adapt_far(
        subscription: prefetching.Subscription, count: int, deliveries: list[Delivery], ahead_s: float
    ) -> None:
        adapt(subscription, count, deliveries, ahead_s and math.inf)
        subscription.received_s += WAIT_S

    monkeypatch.setattr(prefetching.Subscription, "adapt", adapt_far)
    monkeypatch.setattr(prefetching, "SURPLUS_S", 0.01)
    monkeypatch.setattr(read_ahead, "TURNOVER_S_MAX", math.inf)
    fill(url, "q", TASKS)
    with Connection(url, transport_options={"lease_seconds": 600}) as connection:
        yield connection


def test_a_surplus_is_not_handed_over_and_goes_back_at_close(url: str, far: Connection) -> None:
    assert 10 < Worker(far).waiting <= PREFETCH
    with pytest.raises(TimeoutError):
        far.drain_events(timeout=0)
    far.close()
    assert queues_at(url).count("q") == TASKS - QUICK


@pytest.mark.parametrize("stuck", [PREFETCH, 1], ids=["pool", "solo"])
def test_a_surplus_goes_back_when_tasks_turn_slow(url: str, far: Connection, stuck: int) -> None:
    worker, queues = Worker(far, stuck=stuck), queues_at(url)
    assert worker.waiting + stuck > PREFETCH
    worker.let_time_pass()
    wait_for(lambda: queues.count("q") == TASKS - QUICK - PREFETCH, WAIT_S)
    assert worker.waiting + stuck == PREFETCH


@pytest.mark.slow
def test_what_goes_back_keeps_its_priority_and_place_and_counts_as_received(url: str, far: Connection) -> None:
    queues = queues_at(url)
    for _ in range(TASKS):
        queues.send("q", "urgent", {"shadowq.priority": 5})
    Worker(far).let_time_pass()
    wait_for(lambda: queues.count("q") == 2 * TASKS - QUICK - PREFETCH, WAIT_S)
    assert {(one.body, one.receive_count) for one in queues.receive("q", 10, 600)} == {("urgent", 2)}


@pytest.mark.slow
def test_queues_share_one_read_ahead(url: str, far: Connection) -> None:
    for name in "rs":
        fill(url, name, TASKS)
    assert 0 < Worker(far, "qrs").waiting <= PREFETCH + 3 * 10


@pytest.mark.slow
def test_a_surplus_goes_back_after_an_outage(
    url: str, far: Connection, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise UnavailableError("no manager answers")

    worker = Worker(far)
    with monkeypatch.context() as outage:
        outage.setattr(SqsClient, "call", fail)
        worker.let_time_pass()
        wait_for(lambda: "will keep trying" in caplog.text and not worker.waiting, WAIT_S)
    wait_for(lambda: queues_at(url).count("q") == TASKS - QUICK - PREFETCH, WAIT_S)


def allow_one_attempt(url: str) -> None:
    queues = queues_at(url)
    queues.create("dead")
    policy = {"deadLetterTargetArn": queues.attributes("dead", "QueueArn")["QueueArn"], "maxReceiveCount": 1}
    queues.managers.call("SetQueueAttributes", QueueUrl="q", Attributes={"RedrivePolicy": json.dumps(policy)})


def test_no_task_is_dead_lettered_for_being_read_ahead(url: str, far: Connection) -> None:
    allow_one_attempt(url)
    assert Worker(far).waiting == 0


def test_a_workers_own_dead_letter_queue_leaves_it_on(url: str, far: Connection) -> None:
    queues_at(url).prepare("q")
    assert Worker(far).waiting > 10


def test_a_surplus_stays_if_it_would_use_up_an_attempt(url: str, far: Connection) -> None:
    worker, session = Worker(far), far.transport.session
    waiting = worker.waiting
    allow_one_attempt(url)
    session.queues._rules_until.clear()
    with patch.object(session.inbox, "look_again") as looks:
        wait_for(lambda: looks.call_count > prefetching.RECEIVES_MAX, WAIT_S)
        worker.let_time_pass()
        looks.reset_mock()
        wait_for(lambda: looks.called, WAIT_S)
    assert worker.waiting == waiting > 0


@pytest.mark.parametrize(("other_width", "count"), [(1, 10), (2, 0)], ids=["idle", "busy"])
def test_no_queue_reads_ahead_beside_a_busy_one_that_may_not(other_width: int, count: int) -> None:
    box, room = prefetching.Inbox(Mock(), Mock()), lambda: PREFETCH
    free = prefetching.Subscription("free", room, Mock(), Mock(), ahead=PREFETCH, width=4, asked=[10, 10])
    box._subscriptions = [free, prefetching.Subscription("ruled", room, Mock(), Mock(), width=other_width)]
    assert box._next_count(free) == count


def test_limits_and_backoffs_that_are_set_later_end_it(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shadowq.contrib.queues.RULES_CACHED_S", 0)
    queues = queues_at(url)
    for name in ("backoff-seconds", "max-in-flight", "max-in-flight-per-group", "max-rate", "max-rate-per-group"):
        queues.create(name)
        assert not queues.rules_on_receives(name)
        queues.managers.call("TagQueue", QueueUrl=name, Tags={f"shadowq:{name}": "5"})
        assert queues.rules_on_receives(name)


def test_a_queue_whose_rules_are_unknown_is_not_read_ahead(far: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: Queues, queue: str, *names: str) -> dict[str, str]:
        if "RedrivePolicy" in names:
            raise RefusedError("not allowed", status=403)
        return {}

    monkeypatch.setattr(Queues, "attributes", refuse)
    assert Worker(far).waiting == 0


@pytest.mark.parametrize(("enabled", "together"), [(True, PREFETCH), (False, 1)])
def test_only_with_read_ahead_does_the_event_loop_take_several_tasks_at_once(
    far: Connection, monkeypatch: pytest.MonkeyPatch, enabled: bool, together: int
) -> None:
    monkeypatch.setattr(transport, "TURN_S", WAIT_S)
    with far.clone(transport_options={"read_ahead": enabled}) as connection:
        worker = Worker(connection, stuck=0)
        assert (worker.waiting > PREFETCH) is enabled
        assert transport._deliver_some(connection.transport.session.inbox)
        assert len(worker.got) == QUICK + together


def test_the_option_takes_no_text() -> None:
    with pytest.raises(ValueError, match="read_ahead must be True or False"):
        Connection("shadowq://127.0.0.1:1", transport_options={"read_ahead": "false"}).create_transport()
