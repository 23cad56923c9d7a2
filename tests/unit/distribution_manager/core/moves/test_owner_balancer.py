"""The managers m1 and m4 are in the same region."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distribution_manager.core.etcd.records import ShardPlace, encode_record, meta_key, shard_record_key
from distribution_manager.core.moves import owner_balancer
from shadowq.protocol.commands import Content, Send
from tests.simulation.cluster.sharded_world import ShardedWorld
from tests.simulation.cluster.virtual_cluster import World


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner_balancer, "SWEEP_MS", 2_000)


def test_a_manager_that_is_back_gets_its_shard_again() -> None:
    world = ShardedWorld(4, managers=4)

    def owned() -> list[int]:
        world.give("m1", "x")
        return [len(manager.core.ownership.leaders()) for manager in world.managers.values()]

    assert owned() == [1, 1, 1, 1]
    world.crash("m4")
    world.wait(lambda: sum(owned()[:3]) == 4, step_ms=500)
    world.start("m4")
    world.wait(lambda: owned() == [1, 1, 1, 1], step_ms=500)


@pytest.mark.slow
@pytest.mark.parametrize(("shares_port", "moved"), [(True, [30]), (False, [])])
def test_queues_are_spread_by_load_once_and_only_behind_a_shared_port(
    monkeypatch: pytest.MonkeyPatch, shares_port: bool, moved: list[int]
) -> None:
    monkeypatch.setattr(World, "shares_port", shares_port)
    world = World(4)
    world.ask(None)
    first, second = world.managers["m1"], world.managers["m4"]
    queues = {rate: replace(world.queue, queue_id=f"{rate:016x}", name=f"q{rate}") for rate in (30, 20, 12)}
    for queue in queues.values():
        world.put(meta_key(queue.queue_id), encode_record(queue))
        world.put(shard_record_key(queue.home), encode_record(replace(world.record, owner=first.core.env.me)))
    for _ in range(20):
        for rate, queue in queues.items():
            for _ in range(rate):
                first.input_now(first.submit, queue.home, Send([Content("x")]), 0, lambda *_: None)
        world.run(1_000)
    assert [rate for rate, queue in queues.items() if queue.home in second.owners] == moved
    assert (first.core.ownership.losses, second.core.ownership.losses) == (len(moved), 0)


def owned_after_load(world: World, rates: dict[str, list[int]], *, spread: bool) -> dict[str, list[int]]:
    """``rates``: by manager, the operations a second on each of its queues. ``spread``: they have a second shard."""
    place = ShardPlace(region="a", replicas=world.record.replicas, state="open")
    queue, homes = (
        replace(world.queue, shards=2, layout=(place, place), attributes={"Shards": "2"}) if spread else world.queue,
        {},
    )
    for name, own in rates.items():
        for rate in own:
            one = replace(queue, queue_id=f"{rate:016x}", name=f"q{rate}")
            homes[rate] = one.home
            world.put(meta_key(one.queue_id), encode_record(one))
            for shard, owner in zip(one.shard_keys, (name, "m2"), strict=False):
                world.put(
                    shard_record_key(shard),
                    encode_record(replace(world.record, owner=world.managers[owner].core.env.me)),
                )
    client = world.managers["m1"]
    for _ in range(14):
        for rate, home in homes.items():
            client.input_now(
                lambda home=home, rate=rate: [client.core.router.send(home, None, lambda *_: None) for _ in range(rate)]
            )
        world.run(1_000)
    return {name: [rate for rate, home in homes.items() if home in world.managers[name].owners] for name in rates}


@pytest.mark.slow
@pytest.mark.parametrize(("after_ms", "moved"), [(1, [30]), (0, [])])
def test_shards_of_different_queues_are_spread_by_load_unless_that_is_turned_off(
    monkeypatch: pytest.MonkeyPatch, after_ms: int, moved: list[int]
) -> None:
    monkeypatch.setattr(World, "balance_after_ms", after_ms)
    assert owned_after_load(World(4), {"m1": [30, 20, 12], "m4": []}, spread=True)["m4"] == moved


@pytest.mark.slow
def test_a_manager_with_one_huge_queue_does_not_keep_the_next_from_giving(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "shares_port", True)
    owned = owned_after_load(World(7), {"m1": [70], "m4": [21, 20], "m7": []}, spread=False)
    assert owned == {"m1": [70], "m4": [20], "m7": [21]}


def test_new_shards_do_not_all_go_to_the_first_manager_of_another_region() -> None:
    world = World(4)
    world.run(500)
    planner, place = (
        world.managers["m2"].core.shard_placer,
        ShardPlace(region="a", replicas=world.record.replicas, state="open"),
    )
    owners = {planner.first_record(place, []).owner for _ in range(4)}
    assert owners == {world.managers[name].core.env.me for name in ("m1", "m4")}
