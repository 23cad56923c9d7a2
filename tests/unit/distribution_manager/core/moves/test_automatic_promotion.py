"""Promotion by load, failback and drains. The cores of managers and nodes run on virtual time."""

from __future__ import annotations

import itertools
import math

import msgspec
import pytest

from distribution_manager.core.etcd.records import (
    Drain,
    MoveSlot,
    encode_record,
    move_slot_key,
    node_drain_key,
    node_key,
    region_drain_key,
)
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.load.load_signals import Thresholds
from distribution_manager.core.moves.primary_rules import (
    FOLLOW_AFTER,
    FOLLOW_INTERVAL_MS,
    _nearer_under_load,
    nearer,
)
from distribution_manager.core.placement.placement import Site, rank_primaries
from shadowq.protocol.node_messages import Append
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.promotion_world import QUICK, PromotionWorld

NO_THRESHOLDS = msgspec.structs.replace(QUICK, defaults=Thresholds())


def steady(rate: float):  # type: ignore[no-untyped-def]
    return lambda _: rate


def test_a_load_below_the_threshold_causes_no_promotion() -> None:
    world = PromotionWorld()
    world.drive("b", 10_000, steady(35))
    assert world.promotions == []


def test_a_load_over_the_threshold_moves_primary_and_owner_to_the_clients() -> None:
    world = PromotionWorld()
    world.drive("a", 2_000, steady(20))
    assert world.owner == "m1"
    world.drive("b", 20_000, steady(100))
    assert [(was, now, cause) for _, was, now, cause in world.promotions] == [("a", "b", "load")]
    assert world.owner == "m2"
    assert world.failed() == 0
    assert world.move_slots() == []
    assert "message rate" in world.moves[0].why
    assert "threshold 50" in world.moves[0].why


def test_a_load_over_the_threshold_moves_a_queue_even_if_a_shadow_answers_its_clients_as_quickly() -> None:
    world = PromotionWorld(one_way_ms=8)
    world.drive("b", 20_000, steady(100))
    assert [(was, now, cause) for _, was, now, cause in world.promotions] == [("a", "b", "load")]


class _WithRegionBesideA:
    """Region d has clients, but no replica."""

    def round_trip_ms(self, region: str, other: str) -> float:
        return 0 if region == other else 2 if {region, other} == {"a", "d"} else 100


def test_load_makes_no_move_that_the_clients_or_the_same_load_would_undo() -> None:
    """With 60 % of the clients, b would forward less. But a answers sooner, since b's shadow saves a round trip."""
    sites, moves = [Site(name, name) for name in "abc"], set()
    for percent in range(0, 101, 5):
        ranked = rank_primaries(sites, "abc", _WithRegionBesideA(), {"b": percent, "d": 100 - percent})
        for here, there in itertools.permutations(ranked, 2):
            if _nearer_under_load(here, there):
                assert not nearer(there, here)
                assert not _nearer_under_load(there, here)
                moves.add((percent, here.regions[0], there.regions[0]))
    assert {(60, "b", "a"), (80, "a", "b")} <= moves


def test_a_short_spike_causes_no_promotion() -> None:
    world = PromotionWorld(msgspec.structs.replace(QUICK, timing=msgspec.structs.replace(QUICK.timing, after_ms=8_000)))
    world.drive("b", 20_000, lambda ms: 150 if 5_000 <= ms < 7_000 else 20)
    assert world.promotions == []


def test_a_shard_does_not_move_while_the_record_of_a_node_is_missing() -> None:
    """An etcd restored from a backup may lack a node's record. Then the manager cannot rank sets, but must not fail."""
    world = PromotionWorld()
    world.etcd.transact(Transaction([], [Remove(node_key("c"))]))
    world.drive("b", 10_000, steady(100))
    assert world.promotions == []
    assert world.failed() == 0


@pytest.mark.slow
def test_a_rising_load_causes_a_promotion_before_its_peak() -> None:
    """From 10 messages a second to 100 in 40 s. The rate itself reaches the threshold after 27 s."""
    world = PromotionWorld(msgspec.structs.replace(QUICK, defaults=Thresholds(message_rate=70)))
    world.drive("a", 4_000, steady(10))
    began_ms = world.ms
    world.drive("b", 40_000, lambda ms: 10 + 90 * ms / 40_000)
    assert len(world.promotions) == 1
    assert world.promotions[0][0] - began_ms < 27_000, "the rate is 70 a second by then"
    assert world.failed() == 0


@pytest.mark.slow
def test_a_load_that_oscillates_around_the_threshold_causes_one_promotion() -> None:
    world = PromotionWorld()
    world.drive("b", 120_000, lambda ms: 55 + 20 * math.sin(2 * math.pi * ms / 12_000))
    assert len(world.promotions) == 1
    assert world.failed() == 0


@pytest.mark.slow
def test_a_load_that_follows_the_primary_causes_one_promotion_per_cooldown() -> None:
    """The primary's node is always busy. Without a cool-down, the primary would move all the time."""
    world = PromotionWorld(msgspec.structs.replace(QUICK, defaults=Thresholds(cpu=0.8)), one_way_ms=3)
    for _ in range(100):
        for node in world.nodes:
            world.load_node(node, 0.95 if node == world.record.primary else 0.1)
        world.drive("b", 1_000, steady(10))
    assert 4 <= len(world.promotions) <= 100_000 // QUICK.cooldown_ms
    between = [later[0] - earlier[0] for earlier, later in itertools.pairwise(world.promotions)]
    assert min(between) >= QUICK.cooldown_ms
    assert world.failed() == 0


def test_there_is_no_promotion_if_no_other_replica_would_be_better() -> None:
    world = PromotionWorld()
    world.drive("a", 20_000, steady(100))
    assert world.promotions == []


def test_a_busy_node_loses_its_primary_only_to_a_clearly_less_busy_one() -> None:
    busy = msgspec.structs.replace(QUICK, defaults=Thresholds(cpu=0.8))
    world = PromotionWorld(busy, one_way_ms=3)
    for node, cpu in (("a", 0.95), ("b", 0.85), ("c", 0.3)):
        world.load_node(node, cpu)
    world.drive("a", 10_000, steady(10))
    assert [(now, cause) for _, _, now, cause in world.promotions] == [("c", "load")]
    near = PromotionWorld(busy, one_way_ms=3)
    for node, cpu in (("a", 0.9), ("b", 0.75), ("c", 0.75)):
        near.load_node(node, cpu)
    near.drive("a", 10_000, steady(10))
    assert near.promotions == []


def test_a_disk_that_fills_up_causes_a_promotion_before_it_is_full() -> None:
    """The disk loses 2 % of its space every 2 s. After 20 s, less than 10 % is left."""
    world = PromotionWorld(msgspec.structs.replace(QUICK, defaults=Thresholds(disk_free=0.1)))
    world.drive("a", 1_000, steady(10))
    free = 0.3
    while not world.promotions and free > 0.1:
        world.load_node("a", disk_free=free)
        world.drive("a", 2_000, steady(10))
        free -= 0.02
    assert [(was, cause) for _, was, _, cause in world.promotions] == [("a", "load")]
    assert free > 0.1


def test_a_lagging_replica_is_not_promoted() -> None:
    """The replica's node is up, but gets no entries. So a move to it does not even begin."""
    world = PromotionWorld()
    world.drive("a", 1_000, steady(10))
    world.loses = lambda source, target, message: target == "b" and isinstance(message, Append)
    world.drive("b", 15_000, steady(100))
    assert world.promotions == []
    assert world.moves == []


def test_a_shard_leaves_a_cut_link_but_not_for_the_region_behind_it() -> None:
    world = PromotionWorld()
    world.drive("a", 1_000, steady(10))
    world.unlink("m1", "m2")
    world.drive("b", 15_000, steady(100))
    assert [move[1:] for move in world.promotions] == [("a", "c", "cut link")], "c reaches a and b"
    assert (world.owner, world.failed()) == ("m3", 0)


def test_a_shard_stays_behind_a_cut_link_if_its_clients_are_on_this_side() -> None:
    world = PromotionWorld()
    world.drive("a", 1_000, steady(10))
    world.unlink("m1", "m2")
    world.drive("a", 15_000, steady(10))
    assert world.promotions == []


def test_a_queue_does_not_leave_its_preferred_region_for_its_clients() -> None:
    world = PromotionWorld(PreferredPrimaryRegion="a")
    world.drive("b", 15_000, steady(100))
    assert world.promotions == []


def test_a_queues_own_threshold_overrides_the_default() -> None:
    world = PromotionWorld(PromotionMessageRate="0")
    world.drive("b", 15_000, steady(100))
    assert world.promotions == []


# --- ack latency -----------------------------------------------------------------------------------------------------


def test_slow_acknowledgements_cause_a_promotion() -> None:
    """The first owner is far from the other regions, which are near each other. It is not far enough for a failover."""
    world = PromotionWorld(msgspec.structs.replace(QUICK, defaults=Thresholds(ack_latency_ms=60)))
    for other in "bc":
        world.delays["m1", other] = 50
        world.delays[{"b": "m2", "c": "m3"}[other], "a"] = 50
    world.drive("b", 25_000, steady(100))
    assert [(was, now, cause) for _, was, now, cause in world.promotions] == [("a", "b", "load")]
    assert "ack latency" in world.moves[0].why
    assert world.failed() == 0


# --- move slots -----------------------------------------------------------------------------------------------------


def test_promotions_need_a_free_move_slot_and_a_dead_manager_frees_its_slots() -> None:
    world = PromotionWorld()
    world.drive("a", 1_000, steady(10))
    lease = world.etcd.grant(1_000, world.ms)
    for number in range(QUICK.move_slots):
        slot = MoveSlot(manager="dead", process_id=1, shard="0/0")
        world.etcd.transact(Transaction([], [_leased(move_slot_key(number), encode_record(slot))]), lease)
    world.drive("b", 15_000, steady(100))
    assert world.promotions == []
    world.etcd.expire(lease)
    world.drive("b", 5_000, steady(100))
    assert len(world.promotions) == 1
    assert world.move_slots() == []


def test_a_move_slot_with_an_unknown_outcome_is_used_or_released() -> None:
    world = PromotionWorld()
    world.drive("a", 1_000, steady(10))
    world.drive("b", 2_000, steady(100))
    while not world.move_slots():
        world.etcd.replies_to_lose = 1
        world.drive("b", 100, steady(100))
        assert world.ms < 60_000
    world.drive("b", 5_000, steady(100))
    assert len(world.promotions) == 1
    assert world.move_slots() == []


def test_an_unused_move_slot_of_this_process_is_released() -> None:
    world = PromotionWorld()
    core = world.managers["m1"].core
    slot = MoveSlot(manager="m1", process_id=core.config.process_id, shard=SHARD)
    world.etcd.transact(
        Transaction([], [_leased(move_slot_key(0), encode_record(slot))]), world.managers["m1"].etcd.lease
    )
    world.run(1_000)
    assert world.move_slots() == []


def _leased(key: str, value: bytes):  # type: ignore[no-untyped-def]
    from distribution_manager.core.etcd.transactions import Put

    return Put(key, value, leased=True)


# --- clients ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_primary_follows_its_clients_after_a_long_time() -> None:
    world = PromotionWorld(NO_THRESHOLDS)
    world.drive("a", 1_000, steady(100))
    long_ms = FOLLOW_AFTER * NO_THRESHOLDS.timing.after_ms + 2 * FOLLOW_INTERVAL_MS
    world.drive("c", long_ms // 2, steady(200))
    assert world.promotions == []
    world.drive("c", long_ms, steady(200))
    assert [(now, cause) for _, _, now, cause in world.promotions] == [("c", "clients")]
    assert world.owner == "m3"
    assert world.failed() == 0


# --- failback --------------------------------------------------------------------------------------------------------


def test_a_queue_returns_to_its_preferred_region_after_this_was_healthy_for_a_while() -> None:
    world = PromotionWorld(
        msgspec.structs.replace(NO_THRESHOLDS, cooldown_ms=2_000), PreferredPrimaryRegion="a", Failback="true"
    )
    world.drive("b", 1_000, steady(50))
    world.crash("a")
    world.drive("b", 5_000, steady(50))
    assert world.record.primary != "a"
    before = len(world.promotions)
    world.start("a")
    world.drive("b", 3_000, steady(50))
    assert len(world.promotions) == before, "the region has not been healthy for long enough"
    world.drive("b", 8_000, steady(50))
    assert world.promotions[before:][-1][2:] == ("a", "failback")
    assert world.owner == "m1"
    assert world.failed() == 0


def test_the_owner_returns_though_the_primary_has_never_left() -> None:
    world = PromotionWorld(NO_THRESHOLDS, one_way_ms=2, PreferredPrimaryRegion="a", Failback="true")
    world.drive("b", 1_000, steady(10))
    world.crash("m1")
    world.drive("b", 3_000, steady(10))
    world.start("m1")
    world.drive("b", 3_000, steady(10))
    assert (world.record.primary, world.owner != "m1") == ("a", True)
    world.drive("b", 5_000, steady(10))
    assert (world.owner, world.promotions) == ("m1", [])


def test_without_failback_a_queue_does_not_return() -> None:
    world = PromotionWorld(msgspec.structs.replace(NO_THRESHOLDS, cooldown_ms=2_000), PreferredPrimaryRegion="a")
    world.drive("b", 1_000, steady(50))
    world.managers[world.owner].promote(SHARD, "b", "by hand")
    world.drive("b", 15_000, steady(50))
    assert world.record.primary == "b"


# --- drains ----------------------------------------------------------------------------------------------------------


def test_a_drained_region_loses_primaries_and_owners_until_the_drain_is_undone() -> None:
    world = PromotionWorld(NO_THRESHOLDS)
    world.drive("a", 1_000, steady(50))
    assert (world.record.primary, world.owner) == ("a", "m1")
    world.put(region_drain_key("a"), encode_record(Drain()))
    world.drive("a", 3_000, steady(50))
    assert world.record.primary != "a"
    assert world.owner != "m1"
    assert world.promotions[-1][3] == "drain"
    owner = world.managers[world.owner]
    assert owner.promote(SHARD, "a", "by hand") == "a is being drained"
    world.etcd.transact(Transaction([], [Remove(region_drain_key("a"))]))
    world.run(100)
    assert owner.promote(SHARD, "a", "by hand") == ""
    world.drive("a", 2_000, steady(50))
    assert world.owner == "m1"
    assert world.failed() == 0


def test_an_owner_leaves_a_drained_region_even_if_its_primary_is_elsewhere() -> None:
    world = PromotionWorld(NO_THRESHOLDS)
    world.drive("b", 1_000, steady(50))
    core = world.managers["m1"].core
    core.env.links.managers.pop("m2")
    assert world.managers["m1"].promote(SHARD, "b", "by hand") == ""
    world.run(300)
    assert (world.record.primary, world.owner) == ("b", "m1")
    world.put(region_drain_key("a"), encode_record(Drain()))
    world.drive("b", 3_000, steady(50))
    assert world.owner == "m3", "the only other manager in reach"
    assert world.failed() == 0


def test_managers_of_a_drained_region_are_the_last_to_take_a_shard_over() -> None:
    world = PromotionWorld(NO_THRESHOLDS)
    world.drive("a", 1_000, steady(50))
    world.put(region_drain_key("b"), encode_record(Drain()))
    world.crash("m1")
    world.drive("c", 3_000, steady(50))
    assert world.owner == "m3"


@pytest.mark.parametrize("key", [region_drain_key("a"), node_drain_key("a")])
def test_an_unused_shard_leaves_a_drained_region_or_node_too(key: str) -> None:
    world = PromotionWorld(NO_THRESHOLDS)
    me = world.managers["m1"].core.env.me
    world.put(f"shards/{SHARD}", encode_record(msgspec.structs.replace(world.record, epoch=2, owner=me)))
    assert SHARD not in world.managers["m1"].owners
    world.put(key, encode_record(Drain()))
    world.run(3_000)
    assert world.record.primary != "a"
    assert world.owner != "m1"
