"""A replica lags while a flood uses all of its link."""

from math import inf

import pytest

from distribution_manager.core.consensus import log_fetch
from distribution_manager.core.routing.path import REST_MS, TRIAL_INTERVAL_MS, TRIAL_MS
from shadow_nodes.core import retained_log
from shadow_nodes.transfer.catch_up_download import STALL_SECONDS_MAX
from shadowq.protocol.commands import Content, Send
from tests.simulation.cases import further
from tests.simulation.cluster.loop import SECOND
from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.world import GOODPUT_MIN, LoadedWorld, goodput

RATE, SIZE = 3e6, 30_000
PER_S = RATE / SIZE


def lag_s(world, per_s=PER_S):
    held = [node.core.replicas[world.shards[0]].machine.messages() for node in world.node_list]
    return (max(held) - min(held)) / per_s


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
    assert goodput(sends, 12, 20) > 0.5 * PER_S
    world.run_until(38)
    assert goodput(sends, 32, 38) > 0.93 * PER_S


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flood", "consumers", "dark"), [further("a", "", "c"), further("c", "", "a"), ("a", "b", "c")]
)
def test_a_minute_after_a_replica_was_down_another_region_can_fail(monkeypatch, flood, consumers, dark):
    monkeypatch.setattr(retained_log, "COPY_BYTES_MAX", 1 << 20)  # a real copy does not wait a round trip for each part
    world = LoadedWorld(Capacities(link=RATE), seed=2, log_retained_bytes=1 << 29)
    sends = world.produce(flood, [0], 100_000, 2 * RATE / 100_000, 85)
    quiet = world.produce(flood, [1], 100, 5, 85)
    for region in consumers:
        world.consume(region, 0, 4, 85)
    world.run_until(5)
    world.nodes["nb"].crash()
    world.run_until(15)
    world.nodes["nb"].start()
    world.run_until(75)
    world.darken(dark)
    world.run_until(80)
    assert goodput(sends, 15, 75) > 0.5 * RATE / 100_000
    assert goodput(sends, 77, 80) > 0 < goodput(quiet, 77, 80)


@pytest.mark.long
def test_it_catches_up_while_every_region_floods_every_queue(monkeypatch):
    monkeypatch.setattr(retained_log, "COPY_BYTES_MAX", 1 << 20)
    plan = {"seed": 3, "log_retained_bytes": 1 << 28, "attributes": {"PromotionCpuPercent": "0"}}
    world = LoadedWorld(Capacities(link=2e6), 3, owners=tuple("abc"), **plan)
    for region in "abc":
        world.produce(region, [0, 1, 2], 100_000, 40, 80)
    world.run_until(5)
    world.nodes["nc"].crash()
    world.run_until(15)
    world.nodes["nc"].start()
    world.run_until(72)
    earlier = committed(world, "na")
    world.run_until(75)
    assert not world.nodes["nc"].core.copies.requests
    assert committed(world, "nc") > earlier


@pytest.mark.slow
def test_the_queue_serves_again_if_the_region_from_which_it_copies_goes_dark(monkeypatch):
    monkeypatch.setattr("tests.simulation.cluster.node.PULL_TIMEOUT_US", STALL_SECONDS_MAX * SECOND)
    monkeypatch.setattr(log_fetch, "FETCH_BYTES_MAX", 2 << 20)
    monkeypatch.setattr(retained_log, "COPY_BYTES_MAX", 1 << 20)
    world = LoadedWorld(Capacities(link=25e6), seed=2, log_retained_bytes=1 << 29)
    sends = world.produce("c", [0], 100_000, 70, 12)  # the replica misses more than a new owner would fetch
    world.run_until(3)
    world.nodes["nb"].crash()
    world.run_until(5)
    world.nodes["nb"].start()
    while not (copy := world.nodes["nb"].core.copies.requests.get(world.shards[0])):
        assert world.now_s < 7
        world.run_until(world.now_s + 0.01)
    assert copy.source == "na"
    world.darken("a")
    world.run_until(world.now_s + 5)
    assert goodput(sends, world.now_s - 1, world.now_s) > 0
    world.run_until(17)
    assert all(call.status == "ok" for call in sends)


@pytest.mark.slow
def test_a_new_owner_supplies_a_held_replica_although_the_nodes_cannot_reach_each_other():
    world = ThinToC(Capacities(link=RATE), seed=2)
    world.network.cut_ways([("nb", "nc"), ("nc", "nb")])
    world.produce("a", [0], 100_000, 25, 3)
    world.run_until(3.1)
    assert lag_s(world, 25) > 2
    world.darken("a")
    sends = world.produce("b", [0], 100, 1, 45)
    world.run_until(45)
    assert goodput(sends, 40, 45) > 0


@pytest.mark.slow
def test_a_new_owner_does_not_wait_for_a_lagging_replica_that_the_quorum_can_spare(monkeypatch):
    monkeypatch.setattr(retained_log, "COPY_BYTES_MAX", 1 << 20)
    world = LoadedWorld(Capacities(link=12.5e6), 4, seed=2, log_retained_bytes=1 << 29)
    world.run_until(1)
    world.nodes["nb"].crash()
    world.produce("a", [0, 1, 2, 3], 100_000, 100, 13)
    world.run_until(14)
    world.nodes["nb"].start()
    world.run_until(16)
    world.managers["ma"].crash()
    queues = [world.produce("b", [queue], 100, 4, 21) for queue in range(4)]
    world.run_until(21)
    assert all(goodput(sends, 16, 21) > 0 for sends in queues)


class ThinToC(LoadedWorld):
    def transmitted_us(self, pipe, payload):
        self.capacities = Capacities(link=RATE / 10 if "c" in (pipe.source.region, pipe.target.region) else RATE)
        return super().transmitted_us(pipe, payload)


@pytest.mark.slow
@pytest.mark.parametrize(("times", "share"), [pytest.param(2, 0.5, id="flood"), further(0.7, 0.68, id="easy load")])
def test_a_replica_that_cannot_catch_up_leaves_a_flood_half_and_holds_back_no_other_load(times, share):
    world = ThinToC(Capacities(link=RATE))
    sends = world.produce("a", [0], SIZE, times * PER_S, 66)
    world.run_until(66)
    assert world.managers["ma"].core.env.links.lags("nc")
    assert goodput(sends, 6, 66) > share * PER_S
    assert times > 1 or max(call.took_s for call in sends if 6 < call.began_s < 65) < 0.3


@pytest.mark.slow
def test_an_easy_load_of_large_and_small_sends_is_no_flood():
    world = ThinToC(Capacities(link=RATE))
    sends, _ = world.produce("a", [0], 100_000, 0.3 * RATE / 100_000, 65), world.produce("a", [1], 100, 1, 65)
    world.run_until(66)
    assert world.managers["ma"].core.env.links.lags("nc")
    assert max(call.took_s for call in sends) < 0.3


@pytest.mark.slow
@pytest.mark.parametrize(("connections", "size"), [further(10, 100_000), (2, 1_000_000)])
def test_a_small_pool_that_fills_the_link_but_not_the_window_leaves_it_room_too(connections, size):
    world, command = LoadedWorld(Capacities(link=12.5e6), seed=2), Send([Content("x" * size)])

    def repeat(_=None):
        world.call("a", "", 0, command, repeat)

    for _ in range(connections):
        repeat()
    pause(world)
    while lag_s(world, 12.5e6 / size) > 0.5:
        assert world.now_s < 40
        world.run_until(world.now_s + 1)


@pytest.mark.slow
def test_consumers_do_not_rest_with_a_flood():
    world = ThinToC(Capacities(link=RATE))
    sends = world.produce("a", [0], SIZE, 2 * PER_S, 30)
    world.run_until(5)
    receives, deletes = world.consume("a", 0, 1, 30)
    world.run_until(30)
    assert any(not goodput(sends, step / 10, step / 10 + 0.5) for step in range(60, 290)), "the flood rests"
    assert max(call.took_s for call in receives + deletes if 6 < call.began_s < 29) < REST_MS / 1000


@pytest.mark.slow
def test_rests_do_not_keep_up_the_backlog_of_a_load_that_fits():
    world = ThinToC(Capacities(link=RATE))
    sends = world.produce("a", [0], 100_000, 0.75 * RATE / 100_000, 100)
    world.run_until(8)
    world.produce("a", [0], 100_000, 4 * RATE / 100_000, 8.5)
    world.run_until(100)
    assert max(call.took_s for call in sends if 90 < call.began_s < 99) < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*map(further, range(1, 7)), 7])
def test_rests_end_with_the_flood_although_a_light_load_queues_up_in_them(seed):
    world = ThinToC(Capacities(link=RATE), seed=seed)
    rests_s = 12 + (TRIAL_MS - 12_000 - world.managers["ma"].core.env.clock.unix_ms()) % TRIAL_INTERVAL_MS / 1000
    world.run_until(rests_s - 7)
    light = world.produce("a", [1], 100_000, 0.2 * RATE / 100_000, rests_s + 26)
    flood = world.produce("a", [0], 100_000, 1.5 * RATE / 100_000, rests_s + 3)
    world.run_until(rests_s + 27)
    end_s = max(call.ended_s for call in flood)
    assert max(call.took_s for call in light if call.began_s < end_s) > 1, "the path has rested"
    assert max(call.took_s for call in light if call.began_s > end_s + 10) < 0.3


@pytest.mark.slow
def test_the_queue_still_moves_to_it_within_a_minute():
    world, _ = flood_with_a_pause("b")
    while not world.managers["mb"].core.ownership.leader(world.shards[0]):
        assert world.now_s < 60
        world.run_until(world.now_s + 1)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "link", "size"), [(4, 12.5e6, 1_000_000), further(5, 5e6, 250_000)])
def test_a_flood_of_large_sends_does_not_starve_the_replica_of_its_own_region(seed, link, size):
    world = LoadedWorld(Capacities(link=link), seed=seed)
    world.produce("b", [0], size, 2 * link / size, 12)
    world.run_until(12)
    assert lag_s(world, link / size) < 0.5


@pytest.mark.slow
def test_acknowledgements_that_wait_behind_a_flood_cause_no_lag():
    world = LoadedWorld(Capacities(link=RATE), seed=1)
    world.produce("b", [0], SIZE, 1.5 * PER_S, 10)
    for second in range(2, 10):
        world.run_until(second)
        assert lag_s(world) < 0.2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queues", "size", "producers", "consumers", "seed"),
    [
        further(1, 30_000, "a", "b", 3),
        *(further(8, 30_000, "a", "b", seed) for seed in (1, 2, 3, 6, 7)),
        (8, 30_000, "a", "b", 4),
        (8, 30_000, "a", "b", 5),
        further(30, 100_000, "ab", "ab", 3),
    ],
)
def test_it_catches_up_while_its_region_consumes(queues, size, producers, consumers, seed):
    world, per_s = LoadedWorld(Capacities(link=RATE), queues, seed=seed), RATE / size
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
        assert sum(goodput(calls, 10, end_s) for calls in kind) > 0.5 * per_s
        assert not [call for calls in kind for call in calls if call.status == "failed" and call.began_s < end_s]


@pytest.mark.slow
def test_consumers_do_without_a_substitute_that_their_manager_cannot_hear():
    world = LoadedWorld(Capacities(link=RATE), seed=2)
    world.produce("a", [0], SIZE, 1.5 * PER_S, 30)
    receives, _ = world.consume("b", 0, 8, 30)
    pause(world)
    world.run_until(14)
    while (
        world.managers["mb"].core.router.forwarding._nearby.substitute(world.shards[0]) != "nc"
    ):  # each reply advises anew
        assert world.now_s < 17
        world.run_until(world.now_s + 0.05)
    world.network.cut = lambda one, other: {one.name, other.name} == {"mb", "nc"}
    world.run_until(world.now_s + 2)
    assert not world.managers["mb"].core.router.forwarding._nearby.substitute(world.shards[0])
    world.run_until(26)
    assert all(call.status == "ok" for call in receives if 14 < call.began_s < 21)
    assert goodput(receives, 18, 24) > GOODPUT_MIN * PER_S, "the bodies now share one link with the log"
