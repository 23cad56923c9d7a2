"""A replica lags while a flood uses all of its link."""

import pytest

from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.world import LoadedWorld, goodput

RATE, SIZE = 3e6, 30_000
PER_S = RATE / SIZE


def lag_s(world):
    held = [node.core.replicas[world.shards[0]].machine.messages() for node in world.node_list]
    return (max(held) - min(held)) / PER_S


def flood_with_a_pause(region):
    world = LoadedWorld(Capacities(link=RATE))
    sends = world.produce(region, [0], SIZE, 1.5 * PER_S, 60)
    world.run_until(5)
    world.nodes["nb"].pause()
    world.run_until(7)
    world.nodes["nb"].resume()
    return world, sends


def test_a_flood_leaves_it_room_until_it_has_caught_up():
    world, sends = flood_with_a_pause("a")
    world.run_until(32)
    assert lag_s(world) < 0.5
    assert goodput(sends, 12, 20) > 0.8 * PER_S
    world.run_until(38)
    assert goodput(sends, 32, 38) > 0.93 * PER_S


@pytest.mark.slow
def test_the_queue_still_moves_to_it_within_a_minute():
    world, _ = flood_with_a_pause("b")
    world.run_until(60)
    assert world.managers["mb"].core.ownership.leader(world.shards[0])


def test_acknowledgements_that_wait_behind_a_flood_cause_no_lag():
    world = LoadedWorld(Capacities(link=RATE), seed=1)
    world.produce("b", [0], SIZE, 1.5 * PER_S, 10)
    for second in range(2, 10):
        world.run_until(second)
        assert lag_s(world) < 0.2
