"""Metrics by queue name: from the owner's summary, bounded, and correct while the queue changes its owner."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest
from prometheus_client.parser import text_string_to_metric_families

from distribution_manager.admin.monitoring import queue_metrics
from distribution_manager.admin.monitoring.metrics import Metrics
from distribution_manager.admin.monitoring.queue_metrics import QueueMetrics
from distribution_manager.driver import ManagerDriver
from shadowq.protocol.commands import Content, Delete, Receive, Send
from shadowq.runtime import slices
from tests.simulation.cluster.virtual_cluster import World
from tests.unit.distribution_manager.core.test_many_queues import QUEUES, crowded

Samples = dict[tuple[str, ...], float]


class Driver:
    """What the metrics need of a ManagerDriver, for a manager of the virtual cluster, which ends its turns itself."""

    def __init__(self, world: World, manager: str) -> None:
        self.core = world.managers[manager].core

    def enter(self) -> None:
        pass


def metrics_of(world: World, manager: str = "m1") -> QueueMetrics:
    return QueueMetrics(cast("ManagerDriver", Driver(world, manager)))


async def page(metrics: QueueMetrics) -> Samples:
    """Each sample's value by name and values of labels. Prometheus' own parser for Python reads the page."""
    text = "".join(family.text() for family in await metrics.families())
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


async def test_the_owner_says_what_the_queue_holds() -> None:
    world = World(managers=2, name="orders")
    world.ask(Send([Content("a"), Content("b")]))
    world.run(3_000)
    world.ask(Receive(1, visibility_timeout_ms=60_000))
    world.run(2_000)
    found = await page(metrics_of(world))
    assert found["shadowq_queue_messages", "orders", "ready"] == 1
    assert found["shadowq_queue_messages", "orders", "in_flight"] == 1
    assert found["shadowq_queue_messages", "orders", "delayed"] == 0
    assert found["shadowq_queue_oldest_message_age_seconds", "orders"] == pytest.approx(5, abs=0.5)
    assert found["shadowq_messages",] == 2
    assert found["shadowq_replicas_missing",] == 0
    assert found["shadowq_queue_messages_sent_total", "orders"] == 2
    assert not [key for key in await page(metrics_of(world, "m2")) if "orders" in key], "m2 does not own it"


async def test_a_new_owner_knows_the_age_of_messages_and_the_old_one_is_silent() -> None:
    world = World(managers=2, name="orders")
    world.ask(Send([Content("a")]))
    world.run(5_000)
    world.crash("m1")
    world.run(5_000)
    found = await page(metrics_of(world, "m2"))
    assert found["shadowq_queue_messages", "orders", "ready"] == 1
    assert found["shadowq_queue_oldest_message_age_seconds", "orders"] == pytest.approx(10, abs=0.5)
    assert found["shadowq_queue_epoch", "orders"] == 2


async def test_the_age_follows_the_oldest_message_that_is_left() -> None:
    world = World(name="orders")
    world.ask(Send([Content("a")]))
    world.run(10_000)
    world.ask(Send([Content("b")]))
    _, batch, _ = world.ask(Receive(1))
    world.ask(Delete([(message.key, message.delivery) for message in batch.messages]))
    world.run(2_000)
    found = await page(metrics_of(world))
    assert found["shadowq_queue_oldest_message_age_seconds", "orders"] == pytest.approx(2, abs=0.5)


async def test_messages_that_become_visible_by_time_alone_are_in_the_next_page() -> None:
    world = World(name="orders")
    world.ask(Send([Content("a")]))
    world.ask(Receive(1, visibility_timeout_ms=1_000))
    world.run(5_000)
    metrics = metrics_of(world)
    await page(metrics)
    world.run(1_000)
    found = await page(metrics)
    assert found["shadowq_queue_messages", "orders", "ready"] == 1
    assert found["shadowq_queue_messages", "orders", "in_flight"] == 0


async def test_missing_replicas_and_what_they_lack() -> None:
    world = World(name="orders")
    world.crash("c")
    world.run(2_000)
    for _ in range(5):
        world.ask(Send([Content("a")]))
    found = await page(metrics_of(world))
    assert found["shadowq_replicas_missing",] == 1
    assert found["shadowq_replica_lag_entries", "c"] >= 5
    assert found["shadowq_replica_lag_entries", "a"] == 0


async def test_a_queue_without_a_quorum_is_counted() -> None:
    world = World(name="orders")
    world.ask(Send([Content("a")]))
    for name in ("b", "c", "m1"):
        world.crash(name)
    world.start("m1")
    world.run(5_000)
    world.submit(Send([Content("b")]))
    world.run(1_000)
    found = await page(metrics_of(world))
    assert found["shadowq_queues_being_taken_over",] == 1
    assert found["shadowq_replicas_missing",] == 2


async def test_requests_are_counted_by_queue_as_long_as_it_exists() -> None:
    world = World(name="orders")
    world.run(1_000)
    metrics = metrics_of(world)
    metrics.observe_requests("orders", "SendMessage", "", [0.02])
    metrics.observe_requests("orders", "SendMessage", "ServiceUnavailable", [10.0])
    metrics.observe_requests("orders", "ReceiveMessage", "", [20.0])
    metrics.observe_requests("deleted", "SendMessage", "", [0.02])
    found = await page(metrics)
    assert found["shadowq_queue_requests_total", "orders", "ok"] == 2
    assert found["shadowq_queue_requests_total", "orders", "ServiceUnavailable"] == 1
    assert found["shadowq_queue_send_seconds_bucket", "orders", "0.05"] == 1
    assert found["shadowq_queue_send_seconds_count", "orders"] == 2
    assert not [key for key in found if "deleted" in key]


async def test_the_page_has_the_most_used_queues_and_says_how_many_it_leaves_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_metrics, "QUEUES_SHOWN_MAX", 2)
    monkeypatch.setattr(queue_metrics, "QUEUES_COUNTED_MAX", 4)
    world = World(name="orders")
    metrics = metrics_of(world)
    for number, name in enumerate("abcd", 1):
        world.managers["m1"].core.directory.queue_ids[name] = name
        for _ in range(number):
            metrics.observe_requests(name, "SendMessage", "", [0.001])
    found = await page(metrics)
    assert {key[1] for key in found if key[0] == "shadowq_queue_requests_total"} == {"c", "d"}
    assert found["shadowq_queues_left_out", "requests"] == 2
    metrics.observe_requests("orders", "SendMessage", "", [0.001])  # a fifth one: the less used half is forgotten
    assert set(metrics._requests) == {"c", "d", "orders"}


async def test_whoever_asks_while_a_page_is_made_gets_the_same_one() -> None:
    metrics = Metrics(cast("ManagerDriver", Driver(World(name="orders"), "m1")))
    first, second = await asyncio.gather(metrics.text(), metrics.text())
    assert first is second
    names = {family.name for family in text_string_to_metric_families(first.decode())}
    assert names >= {"shadowq_build_info", "process_cpu_seconds", "process_resident_memory_bytes", "shadowq_messages"}
    assert await metrics.text() is not first


async def test_the_event_loop_goes_on_between_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slices, "SLICE_SECONDS", 0)
    monkeypatch.setattr(slices, "REST_SECONDS", 0)
    seen: list[str] = []

    async def make_page() -> None:
        async for name in slices.one_by_one(["a", "b", "c"]):
            seen.append(name)  # noqa: PERF401 - the other task reads along

    async def serve() -> None:
        for _ in range(3):
            seen.append("served")
            await asyncio.sleep(0)

    await asyncio.gather(make_page(), serve())
    assert seen == ["a", "served", "b", "served", "c", "served"]


def test_ranks_choose_the_oldest_first() -> None:
    greatest: queue_metrics._Greatest[str] = queue_metrics._Greatest()
    for number in range(queue_metrics.QUEUES_SHOWN_MAX + 10):
        greatest.offer(number, str(number))
    assert greatest.left_out == 10
    assert not {str(number) for number in range(10)} & set(greatest.items)


async def test_busy_queues_do_not_hide_one_that_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_metrics, "QUEUES_SHOWN_MAX", 1)
    world = World(name="orders")
    world.managers["m1"].core.directory.queue_ids.update(busy="1", failing="2")
    metrics = metrics_of(world)
    for queue, code in [("busy", ""), ("busy", ""), ("failing", "ServiceUnavailable")]:
        metrics.observe_requests(queue, "SendMessage", code, [0.001])
    assert ("shadowq_queue_requests_total", "failing", "ServiceUnavailable") in await page(metrics)


async def test_idle_queues_are_looked_at_again_when_they_or_links_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_metrics, "QUEUES_SHOWN_MAX", 3)
    world = crowded()
    metrics, manager = metrics_of(world), world.managers["m1"]
    first = await page(metrics)
    assert len(manager.core.ownership.active) == 3
    assert await page(metrics) == first
    assert first["shadowq_queues_left_out", "messages"] == QUEUES - 3
    manager.input_now(manager.submit, f"{150:016x}/0", Send([Content("x")]), 0, lambda *_: None)
    world.run(1_000)
    assert (await page(metrics))["shadowq_queue_messages", "q150", "ready"] == 1
    world.crash("c")
    world.run(5)
    for _ in range(2):
        assert (await page(metrics))["shadowq_replicas_missing",] == QUEUES
