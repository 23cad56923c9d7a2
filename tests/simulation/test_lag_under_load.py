"""A replica lags while a flood uses all of its link."""

from math import inf

import pytest

from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.world import LoadedWorld, goodput

RATE, SIZE = 3e6, 30_000
PER_S = RATE / SIZE


def lag_s(world):
    held = [node.core.replicas[world.shards[0]].machine.messages() for node in world.node_list]
    return (max(held) - min(held)) / PER_S


def committed(world, node):
    return sum(world.nodes[node].core.replicas[shard].committed.seq for shard in world.shards)


def pause(world):
    world.run_until(5)
    world.nodes["nb"].pause()
    world.run_until(7)
    world.nodes["nb"].resume()


def flood_with_a_pause(region):
    world = LoadedWorld(Capacities(link=RATE))
    sends = world.produce(region, [0], SIZE, 1.5 * PER_S, 60)
    pause(world)
    return world, sends


@pytest.mark.slow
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


@pytest.mark.slow
def test_acknowledgements_that_wait_behind_a_flood_cause_no_lag():
    world = LoadedWorld(Capacities(link=RATE), seed=1)
    world.produce("b", [0], SIZE, 1.5 * PER_S, 10)
    for second in range(2, 10):
        world.run_until(second)
        assert lag_s(world) < 0.2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queues", "size", "producers", "consumers"),
    [(1, 30_000, "a", "b"), (8, 30_000, "a", "b"), (30, 100_000, "ab", "ab")],
)
def test_it_catches_up_while_its_region_consumes(queues, size, producers, consumers):
    world, per_s = LoadedWorld(Capacities(link=RATE), queues, seed=2), RATE / size
    sends = [world.produce(region, list(range(queues)), size, 2 * per_s / len(producers), 70) for region in producers]
    receives = [world.consume(region, one, max(1, 8 // queues), 70)[0] for region in consumers for one in range(queues)]
    pause(world)
    world.run_until(15)
    half_a_second_ago = inf
    while committed(world, "nb") < half_a_second_ago:
        assert world.now_s < 60
        half_a_second_ago = committed(world, "na")
        world.run_until(world.now_s + 0.5)
    end_s = world.now_s
    world.run_until(end_s + 10)
    for kind in sends, receives:
        assert sum(goodput(calls, 10, end_s) for calls in kind) > 0.8 * per_s
        assert not [call for calls in kind for call in calls if call.status == "failed" and call.began_s < end_s]


@pytest.mark.slow
def test_consumers_do_without_a_substitute_that_their_manager_cannot_hear():
    world = LoadedWorld(Capacities(link=RATE), seed=2)
    world.produce("a", [0], SIZE, 1.5 * PER_S, 30)
    receives, _ = world.consume("b", 0, 8, 30)
    pause(world)
    world.run_until(15)
    assert world.managers["mb"].core.router._nearby.substitute(world.shards[0]) == "nc"
    world.network.cut = lambda one, other: {one.name, other.name} == {"mb", "nc"}
    world.run_until(24)
    assert all(call.status == "ok" and call.took_s < 3 for call in receives if 14 < call.began_s < 21)
    assert goodput(receives, 18, 24) > 0.5 * PER_S


class ThinBetweenShadows(LoadedWorld):
    def answer_copy(self, source, *arguments):
        self.capacities = Capacities(link=RATE if source.region == "a" else RATE / 6)
        super().answer_copy(source, *arguments)
        self.capacities = Capacities(link=RATE)


@pytest.mark.slow
def test_a_copy_leaves_a_shadow_whose_link_is_too_thin():
    world = ThinBetweenShadows(Capacities(link=RATE), seed=2, log_retained_bytes=1 << 29)
    world.produce("a", [0], SIZE, 0.3 * PER_S, 40)
    world.run_until(5)
    world.nodes["nb"].crash()
    world.run_until(15)
    world.nodes["nb"].start()
    world.run_until(40)
    assert lag_s(world) < 0.1
