from __future__ import annotations

import pytest

from distribution_manager.core import change_reasons
from distribution_manager.core.shard.traffic import RATE_SLOTS_MAX, SLOT_MS, WEIGHT_HALF_LIFE_MS, Rates, Traffic
from shadowq.protocol.commands import Content, Receive, Send
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World


def test_rates_are_averages_over_the_newest_slots() -> None:
    traffic = Traffic(0)
    for second in range(20):
        for _ in range(100 if second >= 15 else 10):
            traffic.count("a", 2, second * SLOT_MS + 500)
    now_ms = 20 * SLOT_MS
    assert traffic.rates(now_ms, 5) == Rates(100.0, 200.0)
    assert traffic.rates(now_ms, 20) == Rates(32.5, 65.0)
    assert traffic.messages_total == 1300


def test_rates_begin_when_the_first_slot_has_ended() -> None:
    traffic = Traffic(0)
    traffic.count("a", 1, 10)
    assert traffic.rates(10) == Rates()
    assert traffic.rates(SLOT_MS) == Rates(1.0, 1.0)


def test_after_a_long_silence_rates_and_weights_are_zero() -> None:
    traffic = Traffic(0)
    traffic.count("a", 1, 10)
    assert traffic.rates(10**9, RATE_SLOTS_MAX) == Rates(0.0, 0.0)
    assert traffic.weights(10**9) == {}


def test_weights_follow_the_clients_and_forget_them() -> None:
    traffic = Traffic(0)
    for _ in range(1000):
        traffic.count("a", 0, 1)
    assert traffic.weights(1) == {"a": 1000.0}
    later_ms = WEIGHT_HALF_LIFE_MS
    for _ in range(1500):
        traffic.count("b", 0, later_ms)
    weights = traffic.weights(later_ms)
    assert weights["a"] == pytest.approx(500, rel=0.01)
    assert weights["b"] == 1500


def test_weights_are_inherited() -> None:
    traffic = Traffic(0)
    traffic.inherit({"a": 3.0})
    traffic.count("b", 0, 5)
    assert traffic.weights(5) == {"a": 3.0, "b": 1.0}


def test_an_owner_counts_forwarded_requests_for_their_clients_region() -> None:
    world = World(managers=2)
    world.run(500)
    for _ in range(3):
        world.ask(Send([Content("x"), Content("y")]), manager="m1")
    world.ask(Receive(), manager="m2")
    owner = world.managers["m1"].owners[SHARD]
    assert owner.traffic.weights(world.ms) == pytest.approx({"a": 3.0, "b": 1.0}, rel=0.05)
    world.run(2 * SLOT_MS)
    assert owner.traffic.messages_total == 6
    assert world.managers["m2"].owners == {}


def test_a_handoff_passes_the_weights_on() -> None:
    world = World(managers=2)
    world.run(500)
    for _ in range(8):
        world.ask(Send([Content("x")]), manager="m1")
    assert world.managers["m1"].promote(SHARD, "b", change_reasons.BY_HAND) == ""
    world.run(2_000)
    owner = world.managers["m2"].owners[SHARD]
    assert owner.traffic.weights(world.ms) == pytest.approx({"a": 8.0}, rel=0.05)
