"""The network that is shipped, and the queues that get a forecast."""

from __future__ import annotations

import math
import sys
from random import Random

import pytest
from msgspec.structs import replace

from distribution_manager.core.load import queue_forecasts
from distribution_manager.core.load.forecast import default_forecast
from distribution_manager.core.load.learned_forecast import Backlog, Learned
from distribution_manager.core.load.load_signals import Thresholds
from shadowq.protocol.commands import Content, Delete, Receive, Submit
from shadowq.protocol.tasks import TaskOptions
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.promotion_world import QUICK, PromotionWorld
from tests.simulation.cluster.virtual_cluster import World
from tests.unit.distribution_manager.core.load.test_forecast import after_observing

if sys.version_info >= (3, 15):
    pytest.skip("onnxruntime has no build for Python 3.15", allow_module_level=True)

from distribution_manager.forecast_model import OnnxNetwork

NETWORK = OnnxNetwork()
NOISE = [Random(interval).gauss(500, 100) for interval in range(300)]
SPIKES = [value + 5000 * (interval % 37 == 36) for interval, value in enumerate(NOISE)]
CONFIG = replace(QUICK, defaults=Thresholds(), network=NETWORK)


@pytest.mark.parametrize(("values", "best"), [(NOISE, "mean"), (SPIKES, "learned"), (NOISE[:50] * 20, "season")])
def test_each_load_gets_the_model_that_has_forecast_it_best(values: list[float], best: str) -> None:
    period = 50 if best == "season" else 0
    forecast = default_forecast(10, period, Learned(NETWORK, period))
    after_observing(forecast, values)
    assert forecast.chosen.name == best


def test_the_unit_does_not_matter() -> None:
    small, large = (after_observing(Learned(NETWORK, 0), [unit * one for one in NOISE]) for unit in (0.001, 1000))
    assert large.ahead(10) == pytest.approx(1e6 * small.ahead(10), rel=0.01)
    assert small.ahead(10) == pytest.approx(0.5, rel=0.15)


@pytest.mark.parametrize("field", Backlog._fields)
def test_each_part_of_the_backlog_reaches_the_network(field: str) -> None:
    told = Learned(NETWORK, 0)
    told.backlog = Backlog(**{field: 5})
    assert after_observing(told, NOISE[:20]).ahead(5) != after_observing(Learned(NETWORK, 0), NOISE[:20]).ahead(5)


def test_wild_loads_give_finite_forecasts() -> None:
    forecast, random = Learned(NETWORK, 7), Random(1)
    for _ in range(300):
        forecast.observe(random.choice([None, None, 0.0, 1e-12, 1.0, 1e15]))
        assert all(0 <= forecast.ahead(ahead) < math.inf for ahead in (1, 10, 1000))


def test_a_load_that_does_not_vary_needs_no_network() -> None:
    assert after_observing(Learned(lambda *_: pytest.fail("it was run"), 0), [7.0, None, 7.0]).ahead(1) == 7


def test_only_a_busy_queue_has_a_forecast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_forecasts, "IDLE_MS", 4_000)
    world = PromotionWorld(CONFIG)
    forecasts = world.managers["m1"].core.planner.snapshot.forecasts
    world.run(8_000)
    assert not forecasts.by_shard
    world.drive("a", 8_000, lambda _: 100)
    assert forecasts.peak(SHARD) >= 90
    world.run(10_000)
    assert not forecasts.by_shard


def test_the_owner_measures_the_backlog() -> None:
    """50 messages a second, and each is in flight for two windows."""
    world, batches = World(promotion=CONFIG), []
    world.run(500)
    urgent = Content("x", task=TaskOptions(priority=5, estimate_ms=6_000))
    for _ in range(60):
        world.submit(Submit([Content("x"), urgent] * 5))
        batches.append(world.submit(Receive(10)))
        if len(batches) > 20:
            world.submit(Delete([(one.key, one.delivery) for one in batches.pop(0)[0][1].messages]))
        world.run(200)
    assert world.managers["m1"].core.planner.snapshot.forecasts.by_shard[SHARD].backlog == pytest.approx(
        (100, 2, 4, 3), rel=0.2
    )
