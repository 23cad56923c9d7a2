"""The transport against ``shadowq dev``: what kombu's own tests (upstream/) do not try."""

from __future__ import annotations

import time
from collections.abc import Iterator
from decimal import Decimal
from typing import Any
from unittest.mock import patch

import pytest
from amqp.exceptions import NotFound, PreconditionFailed
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

from shadowq.contrib.kombu.exchanges_and_queues import EXPIRY_S_MIN, topic_matches
from shadowq.contrib.lease_renewal import PARKED_S
from shadowq.contrib.sqs_client import RefusedError, UnavailableError
from shadowq.protocol.receipt_handles import decode_handle
from shadowq_dev.testing import ShadowQ
from shadowq_tools.local_cluster.ports import free_ports
from tests.integration.contrib.conftest import WAIT_S, dead_letters, forbidden, is_empty, queues_at
from tests.waiting import wait_for


@pytest.fixture
def one(url: str) -> Iterator[Connection]:
    with Connection(url) as connection:
        yield connection


@pytest.fixture
def other(one: Connection) -> Iterator[Connection]:
    with one.clone() as connection:
        yield connection


def declared(connection: Connection, *arguments: Any, **options: Any) -> Queue:
    queue = Queue(*arguments, **options)(connection.default_channel)
    queue.declare()
    return queue


def drained(queue: Queue) -> list[object]:
    return [message.payload for message in iter(lambda: queue.get(no_ack=True), None)]


@pytest.mark.parametrize(
    ("pattern", "keys"),
    [("#", ",a,a.b,a.x.b,ab"), ("a.#", "a,a.b,a.x.b"), ("a.*", "a.b"), ("*", "a,ab"), ("a.#.b", "a.b,a.x.b")],
)
def test_topics_match_as_in_amqp(pattern: str, keys: str) -> None:
    assert [key for key in ("", "a", "a.b", "a.x.b", "ab") if topic_matches(pattern, key)] == keys.split(",")


def test_each_delivery_has_its_own_tag_and_headers_keep_their_types(one: Connection) -> None:
    queue, headers = declared(one, "q"), {"price": Decimal("1.10"), "raw": b"\xff"}
    one.Producer().publish("x", "q", headers=headers)
    (first := queue.get()).requeue()
    second = queue.get()
    assert first.delivery_tag != second.delivery_tag
    assert second.headers == headers


def test_senders_follow_the_bindings_of_others(one: Connection, other: Connection) -> None:
    queue = declared(one, "q", Exchange("news", "topic"), "sport.*")
    queue.bind_to("news", "#.golf")
    for key in ("sport.golf", "weather", "mini.golf"):
        other.Producer().publish(key, exchange="news", routing_key=key)
    queue.unbind_from(Exchange("news"), "#.golf")
    other.Producer().publish("late", exchange="news", routing_key="mini.golf")
    assert drained(queue) == ["sport.golf", "mini.golf"]


def test_tasks_use_all_shards(one: Connection, url: str) -> None:
    queues = queues_at(url)
    queues.managers.call("CreateQueue", QueueName="q", Attributes={"Shards": "2"})
    shards = set()

    def has_used_both() -> bool:
        one.Producer().publish("x", routing_key="q", priority=5)
        shards.update(decode_handle(delivery.handle)[0] for delivery in queues.receive("q", 10, 600))
        return len(shards) == 2

    wait_for(has_used_both, WAIT_S)


def test_a_fanout_reaches_more_queues_than_one_page_has(one: Connection, other: Connection) -> None:
    queues = [declared(one, f"q{number}", Exchange("all", "fanout")) for number in range(55)]
    other.Producer().publish("hello", exchange="all")
    assert [drained(queue) for queue in queues] == [["hello"]] * 55


@pytest.mark.parametrize(("zero_first", "order"), [(False, [200, 5, 3, 1, 0]), (True, [0, 1, 3, 5, 200])])
def test_priorities(url: str, zero_first: bool, order: list[int]) -> None:
    with Connection(url, transport_options={"priority_zero_first": zero_first}) as connection:
        for priority in (3, 0, 200, 1, 5):
            connection.Producer().publish(priority, routing_key="q", priority=priority)
        assert drained(declared(connection, "q")) == order


def test_prefetch_leaves_the_rest_to_others_and_closing_gives_back(one: Connection, other: Connection) -> None:
    got: list[Any] = []
    for number in range(5):
        other.Producer().publish(number, routing_key="q")
    one.Consumer([Queue("q")], on_message=got.append, prefetch_count=2).consume()
    while len(got) < 2:
        one.drain_events(timeout=WAIT_S)
    queue = declared(other, "q")
    assert drained(queue) == [2, 3, 4]
    got[0].ack()
    one.close()
    again = queue.get()
    assert (again.payload, again.delivery_info["redelivered"], queue.get()) == (1, True, None)


@pytest.mark.long
def test_a_busy_consumer_gives_back_what_a_second_queue_brings(dev: ShadowQ, url: str, other: Connection) -> None:
    with Connection(url, transport_options={"lease_seconds": 2}) as busy:
        busy.Consumer([Queue("a"), Queue("b")], on_message=lambda _: None, prefetch_count=1).consume()
        queues = queues_at(url)
        for name in "ab":
            other.Producer().publish(name, routing_key=name)
        wait_for(lambda: queues.count("a") + queues.count("b") == 0, WAIT_S)
        busy.drain_events(timeout=WAIT_S)
        wait_for(lambda: queues.count("a") + queues.count("b") == 1, WAIT_S)


def test_a_consumer_outlives_its_queue_and_foreign_messages(url: str, one: Connection) -> None:
    got: list[Any] = []
    queues, consumer = queues_at(url), one.Consumer([Queue("q")], on_message=got.append)
    queues.delete("q")
    consumer.consume()
    wait_for(lambda: queues.managers.call("ListQueues"), WAIT_S)
    for body in ("text", "[]", '{"properties": 1}'):
        queues.send("q", body, {})
        one.drain_events(timeout=WAIT_S)
        assert got[-1].payload == body


def test_only_abandoned_temporary_queues_expire(
    one: Connection, other: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = [declared(one, "durable"), declared(one, "in-use", auto_delete=True)]
    one.Producer().publish("precious", routing_key="durable")
    declared(other, "durable", exclusive=True)
    declared(other, "abandoned", Exchange("all", "fanout"), auto_delete=True)
    other.close()
    later_s, topology = time.time() + EXPIRY_S_MIN + 5, one.transport.session.topology
    monkeypatch.setattr(time, "time", lambda: later_s)
    topology.renew()
    assert [drained(queue) for queue in kept] == [["precious"], []]
    one.Producer().publish("anybody?", exchange="all")
    assert topology.bindings("all") == set()
    with pytest.raises(NotFound):
        one.default_channel.queue_declare("abandoned", passive=True)


def test_an_exclusive_queue_begins_empty(one: Connection, other: Connection) -> None:
    declared(one, "commands", exclusive=True)
    one.Producer().publish("shutdown", routing_key="commands")
    assert drained(declared(other, "commands", exclusive=True)) == []


@pytest.mark.parametrize("temporary", [False, True])
def test_a_rejected_message_is_a_dead_letter(dev: ShadowQ, url: str, one: Connection, temporary: bool) -> None:
    queue, wanted = declared(one, "q", auto_delete=temporary), [] if temporary else ["its consumer has rejected it"]
    one.Producer().publish("x", routing_key="q")
    queue.get().reject()
    wait_for(lambda: is_empty(queues_at(url), "q") and dead_letters(dev, "q") == wanted, WAIT_S)


def test_a_lease_lasts_beyond_twelve_hours_unless_the_message_is_no_task(dev: ShadowQ, url: str) -> None:
    queues = queues_at(url)
    queues.managers.call("CreateQueue", QueueName="q")
    queues.managers.call("SendMessage", QueueUrl="q", MessageBody="plain")
    queues.send("q", "task", {})
    handles = {one.body: one.handle for one in queues.receive("q", 10, 43_200)}
    dev.advance(40_000)
    with pytest.raises(RefusedError, match="beyond the limit"):
        queues.save_progress("q", handles["plain"], "begun", 43_200)
    queues.save_progress("q", handles["task"], "begun", 43_200)
    dev.advance(40_000)
    assert [one.body for one in queues.receive("q", 10, 60)] == ["plain"]


def test_a_second_purge_removes_delayed_tasks_too(dev: ShadowQ, url: str, one: Connection) -> None:
    queue = declared(one, "q")
    with patch("shadowq.contrib.kombu.channel.time") as clock:
        clock.sleep = lambda _: dev.advance(20)
        for _ in range(2):
            one.Producer().publish("waiting", routing_key="q")
            one.Producer().publish("delayed", routing_key="q", DelaySeconds=3600)
            assert (queue.purge(), is_empty(queues_at(url), "q")) == (2, True)


def test_without_a_dead_letter_queue_a_rejected_message_stays_and_is_not_handed_out(
    dev: ShadowQ, one: Connection
) -> None:
    queue = declared(one, "q")
    one.Producer().publish("x", routing_key="q")
    with forbidden("CreateQueue"):
        queue.get().reject()
        assert (queue.get(), len(dev.messages("q"))) == (None, 1)
    dev.advance(PARKED_S)
    assert queue.get() is None
    wait_for(lambda: dead_letters(dev, "q") == ["its consumer has rejected it"], WAIT_S)


@pytest.mark.parametrize("text", ["#", "#[]", '#{"error": 1}', '#{"error": "x", "typo": ""}', '#{"error": "\\ud800"}'])
def test_a_malformed_failure_is_refused(dev: ShadowQ, url: str, text: str) -> None:
    queues = queues_at(url)
    queues.create("q")
    queues.prepare("q")
    queues.send("q", "x", {})
    with pytest.raises(RefusedError, match="Write fail:HANDLE"):
        queues.managers.call(
            "DeleteMessage", QueueUrl="q", ReceiptHandle=f"fail:{queues.receive('q', 1, 9)[0].handle}{text}"
        )
    assert len(dev.messages("q")) == 1


def test_a_worker_applies_its_attributes_but_keeps_an_operators_limit(url: str) -> None:
    queues_at(url).managers.call("CreateQueue", QueueName="q", Attributes={"MaxRate": "5", "BackoffSeconds": "1"})
    with Connection(url, transport_options={"queue_attributes": {"MaxRate": 9, "BackoffSeconds": 2}}) as connection:
        connection.transport.session.topology.prepare("q")
    wanted = {"MaxRate": "5", "BackoffSeconds": "2", "UniqueSeconds": "120"}
    assert queues_at(url).attributes("q", *wanted) == wanted
    with Connection(url, transport_options={"queue_attributes": {"MaxRat": 9}}) as connection:
        topology = connection.transport.session.topology
        with pytest.raises(RefusedError, match="MaxRat"):
            topology.prepare("q")


def test_the_options_of_the_sqs_transport_for_one_message(dev: ShadowQ, url: str, one: Connection) -> None:
    one.Producer().publish("x", routing_key="q", MessageGroupId="acme", DelaySeconds=50)
    assert (dev.messages("q")[0]["Attributes"]["MessageGroupId"], queues_at(url).count("q")) == ("acme", 0)


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"transport_options": {"visibility_timeout": 60}}, "visibility_timeout"),
        ({"transport_options": {"priority_zero_first": "no"}}, "priority_zero_first"),
        ({"transport_options": {"queue_attributes": "x"}}, "queue_attributes"),
        ({"ssl": {"certfile": "x", "cert_reqs": 2}}, "certfile"),
        ({"ssl": {"cert_reqs": 0}}, "cert_reqs"),
    ],
)
def test_a_setting_without_effect_is_refused(settings: dict[str, Any], name: str) -> None:
    with pytest.raises(ValueError, match=name):
        Connection("shadowq://127.0.0.1:1", **settings).create_transport()


def test_a_queue_argument_without_effect_is_refused(one: Connection) -> None:
    for name in ("x-max-length", "x-dead-letter-exchange", "x-expires", "x-message-ttl"):
        with pytest.raises(PreconditionFailed, match=name):
            declared(one, "q", queue_arguments={name: 5})
    declared(one, "q", max_priority=9, message_ttl=600)


def test_temporary_queues_stay_in_the_regions_of_a_served_task_queue(
    url: str, one: Connection, other: Connection
) -> None:
    queues = queues_at(url)
    declared(other, "earlier", auto_delete=True)
    declared(other, "events", Exchange("celeryev", "topic"))
    for name in ("tasks", "unrelated"):
        declared(one, name)
    queues.change("tasks", {"AllowedRegions": "dev"})
    one.transport.session.topology.confine("tasks")
    declared(other, "later", exclusive=True)
    declared(other, "control", Exchange("celery.pidbox", "fanout"))
    names = "earlier", "later", "events", "control", "unrelated"
    found = [queues.attributes(name, "AllowedRegions").get("AllowedRegions") for name in names]
    assert found == ["dev", "dev", "dev", "dev", None]


def test_only_a_starting_consumer_ends_if_temporary_queues_cannot_follow(one: Connection, other: Connection) -> None:
    for connection in (one, other):
        declared(connection, "tasks")
    running, starting = one.transport.session.topology, other.transport.session.topology
    running.confine("tasks")
    with (
        patch("shadowq.contrib.queues.Queues.recent_regions", return_value="elsewhere"),
        patch("shadowq.contrib.queues.narrowed", side_effect=RefusedError("too few regions")) as narrowed,
    ):
        with pytest.raises(RefusedError):
            starting.confine("tasks")
        with pytest.raises(UnavailableError, match="too few regions"):
            running.confine("tasks")
        narrowed.side_effect, narrowed.return_value = None, {}
        assert running.confine("tasks") == "elsewhere"


def test_errors_are_kombus(one: Connection) -> None:
    with pytest.raises(PreconditionFailed, match="1048576 bytes"):
        one.Producer().publish("x" * 2**20, routing_key="q", retry=True)
    with pytest.raises(PreconditionFailed, match="direct, topic and fanout"):
        declared(one, "q", Exchange("h", "headers"))
    with pytest.raises(ValueError, match="lease_seconds"):
        one.clone(transport_options={"lease_seconds": 0}).connect()
    (port,) = free_ports(1)
    with pytest.raises(OperationalError, match=f"127.0.0.1:{port}: .*refused"):
        Connection(f"shadowq://127.0.0.1:{port}").ensure_connection(max_retries=0)
