"""Queues leave a saturated owner, m1 in region a, where that helps. Managers' loads are set by hand."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distribution_manager.core.load.load_signals import SignalTiming, Thresholds
from distribution_manager.core.moves.promotion_config import PromotionConfig
from shadowq.protocol.commands import Content, Send
from shadowq.protocol.saturation import LINK, MANAGER_CPU, Bottleneck
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.promotion_world import PromotionWorld

DEFAULTS = PromotionConfig()
SOON = PromotionConfig(timing=SignalTiming(after_ms=50_000))
SOON_S = 18
"""Long enough for a move with these settings."""
OWNER_CPU = Bottleneck(MANAGER_CPU, "m1")


def use(world: PromotionWorld, regions: str, seconds: int = SOON_S, messages: int = 1) -> None:
    for _ in range(seconds):
        for region in regions:
            world.send_to(SHARD, region, messages)
        world.run(1_000)


def saturated(config: PromotionConfig = SOON, **attributes: str) -> PromotionWorld:
    world = PromotionWorld(config, **attributes)
    world.load_manager("m1", 1.0, OWNER_CPU)
    return world


@pytest.mark.slow
def test_many_new_queues_move_to_their_clients_within_a_minute_by_default() -> None:
    world = saturated(DEFAULTS, PreferredPrimaryRegion="a")
    clients = {world.add_queue(): region for region in "a" + "bc" * 35}
    while world.ms < 40_000:
        for shard, region in clients.items():
            world.send_to(shard, region, 1)
            world.run(60)
        assert len(world.move_slots()) <= 1
    assert world.failed() == 0
    owners = {shard: one.region for one in world.managers.values() for shard in one.owners}
    assert owners == clients | {SHARD: "a"}
    assert world.move_slots() == []


@pytest.mark.parametrize(
    ("bottleneck", "clients", "owner"),
    [
        (OWNER_CPU, "b", "m2"),
        (OWNER_CPU, "a", "m1"),
        (OWNER_CPU, "ab", "m1"),
        (Bottleneck(LINK, "m2 to m1"), "b", "m2"),
        (Bottleneck(LINK, "m1 to b"), "b", "m2"),
        (Bottleneck(LINK, "m1 to b"), "a", "m1"),
        (Bottleneck(LINK, "m2 to m1"), "c", "m1"),
        (Bottleneck(LINK, "m2 to m3"), "b", "m1"),
    ],
    ids=str,
)
def test_what_another_manager_waits_for(bottleneck: Bottleneck, clients: str, owner: str) -> None:
    world = PromotionWorld(SOON)
    world.load_manager("m2", 0.3, bottleneck)
    use(world, clients)
    assert (world.owner, world.failed()) == (owner, 0)


@pytest.mark.parametrize(("messages", "owner"), [(250, "m2"), (1, "m1")])
def test_cpu_use_counts_before_calls_wait_unless_the_machine_is_merely_crowded(messages: int, owner: str) -> None:
    world = PromotionWorld(SOON)
    world.load_manager("m1", 0.9)
    use(world, "b", messages=messages)
    assert world.owner == owner


@pytest.mark.parametrize(
    ("bottleneck", "large", "small", "owner"),
    [
        (Bottleneck(LINK, "m2 to m1"), "m2", "a", "m2"),
        (Bottleneck(LINK, "m1 to b"), "m1", "b", "m1"),
        (OWNER_CPU, "m1", "b", "m2"),
    ],
    ids=str,
)
def test_bytes_count_for_a_link_and_calls_for_a_cpu(bottleneck: Bottleneck, large: str, small: str, owner: str) -> None:
    world = PromotionWorld(SOON)
    world.load_manager("m2", 0.3, bottleneck)
    for _ in range(SOON_S):
        world.submit(Send([Content("x" * 100_000)]), manager=large)
        use(world, small * 5, 1)
    assert world.owner == owner


def test_bursts_move_nothing() -> None:
    world = PromotionWorld(SOON)
    for second in range(30):
        world.load_manager("m1", 0.6, *[OWNER_CPU] * (second % 10 < 7))
        use(world, "b", 1)
    assert world.moves == []


def test_former_clients_do_not_count() -> None:
    world = saturated()
    use(world, "b" * 50, 2)
    use(world, "a")
    assert world.moves == []


@pytest.mark.parametrize("load", [(0.7,), (0.1, Bottleneck(LINK, "m2 to c"))], ids=["busy", "link"])
def test_nothing_moves_without_headroom(load: tuple) -> None:
    world = saturated()
    world.load_manager("m2", *load)
    world.load_manager("m3", 0.7)
    use(world, "b")
    assert world.moves == []


@pytest.mark.slow
def test_queues_that_all_regions_use_spread_and_saturate_no_target() -> None:
    world = PromotionWorld(replace(SOON, cooldown_ms=0))
    shards = [SHARD, *(world.add_queue() for _ in range(9))]
    for second in range(45):
        for name, one in world.managers.items():
            cpu = 0.4 + 0.09 * len(one.owners)
            assert name == "m1" or cpu < SOON.defaults.cpu
            world.load_manager(name, min(cpu, 1.0), *[OWNER_CPU] * (cpu >= 1))
        for shard in shards:
            world.send_to(shard, "abc"[second % 3], 1)
        world.run(1_000)
    left = len(world.managers["m1"].owners)
    assert left <= 6
    assert len(world.moves) == 2 * (len(shards) - left), "each has begun and arrived once"
    assert world.failed() == 0


def test_operators_can_switch_it_off() -> None:
    never = replace(SOON, defaults=Thresholds())
    for world in (saturated(never), saturated(PromotionCpuPercent="0")):
        world.load_manager("m2", 0.1, Bottleneck(LINK, "m2 to m1"))
        use(world, "b")
        assert world.moves == []


@pytest.mark.parametrize(("cause", "owner"), [("load", "m3"), ("by hand", "m3"), ("failure", "m2")])
def test_the_cooldown_holds_except_after_a_failover(cause: str, owner: str) -> None:
    world = PromotionWorld(SOON)
    world.managers["m1"].promote(SHARD, "c", cause)
    world.load_manager("m3", 1.0, Bottleneck(MANAGER_CPU, "m3"))
    use(world, "b")
    assert world.owner == owner


def test_failback_waits_until_the_former_owner_is_no_longer_saturated() -> None:
    config = replace(SOON, cooldown_ms=1_000, failback_after_ms=2_000)
    world = saturated(config, PreferredPrimaryRegion="a", Failback="true")
    use(world, "b", SOON_S + 8)
    assert [move[2:] for move in world.promotions] == [("b", "load")]
    world.load_manager("m1", 0.2)
    use(world, "b", 8)
    assert (world.owner, world.failed()) == ("m1", 0)
