"""A queue moves from region a to b while large sends offer twice what the links carry."""

import pytest

from shadowq.protocol.node_messages import Fetch
from tests.simulation.cases import further
from tests.simulation.overload import tenants
from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.world import Call, LoadedWorld, goodput


def flood(world: LoadedWorld, region: str, size_bytes: int, until_s: int) -> list[Call]:
    return world.produce(region, [0], size_bytes, 2 * world.capacities.link / size_bytes, until_s)


def promote(world: LoadedWorld, at_s: int) -> None:
    world.run_until(at_s)
    world.managers["ma"].input_now(world.managers["ma"].promote, world.shards[0], "nb", "manual")


def assert_moved_without_failure(world: LoadedWorld, sends: list[Call]) -> None:
    assert world.managers["mb"].core.ownership.leader(world.shards[0])
    assert [send for send in sends if send.status == "failed"] == []
    assert world.stored() == sum(send.status == "ok" for send in sends)


def test_a_log_that_is_slow_to_arrive_is_fetched_once():
    world = LoadedWorld(Capacities(link=2.5e6))
    fetches, send = [], world.send

    def watched(sender, messages):
        fetches.extend(message for _, message in messages if type(message) is Fetch)
        send(sender, messages)

    world.send = watched
    world.network.cut_ways([("ma", "nb")])
    world.produce("a", [0], 1_000_000, 1, 3)
    world.run_until(4)
    world.managers["mb"].input_now(world.managers["mb"].core.ownership.take, world.shards[0])
    world.run_until(10)
    assert len(fetches) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_manual", [True, False], ids=["manual", "automatic"])
def test_a_queue_moves_to_its_clients_behind_a_saturated_link(is_manual):
    world = LoadedWorld(Capacities(link=5e6))
    until_s = 20 if is_manual else 35
    sends = flood(world, "b", 250_000, until_s)
    if is_manual:
        promote(world, 8)
    world.run_until(until_s)
    assert world.shards[0] not in world.managers["ma"].owners
    world.run_until(until_s + 10)
    assert_moved_without_failure(world, sends)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, further(1), further(3), further(4)])
@pytest.mark.parametrize("region", ["b", "c"])
@pytest.mark.parametrize("link", [2.5e6, further(12.5e6)])
def test_no_huge_send_fails_in_a_move(link, region, seed):
    world = LoadedWorld(Capacities(link=link), seed=seed)
    sends = flood(world, region, 1_000_000, 20)
    promote(world, 10)
    world.run_until(31)
    assert_moved_without_failure(world, sends)


@pytest.mark.slow
@pytest.mark.parametrize("link", [2.5e6, further(5e6)])
def test_an_owner_is_not_taken_for_slow_because_huge_sends_fill_its_links(link):
    world = LoadedWorld(Capacities(link=link), 1, attributes={"PromotionCpuPercent": "0"})
    sends = flood(world, "a", 1_000_000, 25)
    world.run_until(25)
    assert world.history.takeovers == []
    assert goodput(sends, 5, 25) > 0.9 * link / 1_000_000


@pytest.mark.long
def test_queues_that_fill_a_link_each_do_not_move_to_where_they_would_share_one(monkeypatch):
    for name, seconds in ("WARM_S", 55), ("PEAK_S", 62):
        monkeypatch.setattr(tenants, name, seconds)
    world = tenants.TenantsWorld(19)
    assert [(one.region, one.owner) for one in world.tenants[1:]] == [("c", "a"), ("c", "b")]
    world.run()
    assert world.figures["goodput"][0] > 1.6
