"""The progress of a drain, and whether the drained node or region may be stopped."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from distribution_manager.core.etcd.records import Drain, encode_record, node_drain_key, region_drain_key
from distribution_manager.core.moves.drain_progress import DrainProgress, Replicas, drain_key, drain_progress
from distribution_manager.core.placement.placement import Site
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.promotion_world import PromotionWorld

HEALTHY = {node: {SHARD: ""} for node in "abc"}


def progress(world: PromotionWorld, key: str, **replicas: dict[str, str]) -> DrainProgress:
    core = world.managers["m3"].core
    return drain_progress(core.directory, "a", key, {**HEALTHY, **replicas}, core.topology.sites())


def test_progress_before_and_after_draining_a_region() -> None:
    world = PromotionWorld()
    before = progress(world, region_drain_key("a"))
    assert (before.primaries, before.owners, before.replicas, before.marked) == (("q",), ("q",), 1, False)
    assert not before.drained
    world.put(region_drain_key("a"), encode_record(Drain()))
    world.run(3_000)
    after = progress(world, region_drain_key("a"))
    assert (after.primaries, after.owners, after.replicas) == ((), (), 1)
    assert after.drained
    assert after.safe


def test_draining_a_node_moves_its_primaries_and_their_owners() -> None:
    world = PromotionWorld()
    before = progress(world, node_drain_key("a"))
    assert (before.primaries, before.owners) == (("q",), ())
    world.put(node_drain_key("a"), encode_record(Drain()))
    world.run(3_000)
    assert progress(world, node_drain_key("a")).safe
    assert world.owner != "m1"


def test_a_region_is_not_safe_to_stop_while_another_replica_is_down_or_quarantined() -> None:
    world = PromotionWorld()
    world.put(region_drain_key("a"), encode_record(Drain()))
    world.run(3_000)
    for missing in ({}, {SHARD: "an entry failed"}):
        found = progress(world, region_drain_key("a"), b=missing)
        assert found.drained
        assert found.without_quorum == ("q",)
        assert not found.safe


def test_a_queue_that_is_not_open_yet_needs_no_replicas() -> None:
    """No node has a replica of it yet. The drained one may have stopped, but the others have to answer."""
    world = PromotionWorld()
    world.put(region_drain_key("a"), encode_record(Drain()))
    world.run(3_000)
    directory, key = world.managers["m3"].directory, region_drain_key("a")
    assert drain_progress(directory, "a", key, {node: {} for node in "abc"}, []).safe
    assert drain_progress(directory, "a", key, {node: {} for node in "bc"}, []).safe
    assert not drain_progress(directory, "a", key, {node: {} for node in "ab"}, []).safe


@pytest.mark.parametrize("key_of", [node_drain_key, region_drain_key])
@pytest.mark.parametrize("replicas", [HEALTHY, {node: {} for node in "abc"}], ids=["used", "unused"])
def test_of_two_drains_only_the_first_is_safe_to_stop(key_of: Callable[[str], str], replicas: Replicas) -> None:
    world = PromotionWorld()
    for since_ms, name in enumerate("ba"):
        world.put(key_of(name), encode_record(Drain(since_ms=since_ms)))
    world.run(3_000)
    first, second = (drain_progress(world.managers["m3"].directory, name, key_of(name), replicas, []) for name in "ba")
    assert first.safe
    assert (second.drained, second.safe, second.earlier_drains) == (True, False, ("b",))


def test_a_new_store_that_has_no_vote_yet_is_no_part_of_the_quorum() -> None:
    directory, sites = PromotionWorld().managers["m3"].directory, [Site("b", "b", "a new store")]
    assert drain_progress(directory, "a", region_drain_key("a"), HEALTHY, sites).without_quorum == ("q",)


def test_a_name_means_a_region_before_a_node() -> None:
    world = PromotionWorld()
    directory = world.managers["m1"].directory
    assert drain_key(directory, "a") == region_drain_key("a"), "a region before a node of the same name"
    assert drain_key(directory, "nowhere") is None
    world.put(node_drain_key("gone"), encode_record(Drain()))
    assert drain_key(directory, "gone") == node_drain_key("gone"), "so that the drain can be undone"
