"""A queue that has asked for encryption stays off nodes without a key."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distribution_manager.core.change_reasons import BY_HAND
from distribution_manager.core.etcd.records import Drain, encode_record, meta_key, node_drain_key
from distribution_manager.core.placement.placement import NotEnoughRegionsError, placements, why_not
from distribution_manager.core.placement.queue_preferences import preferences_of
from shadowq.protocol.commands import Content, Send
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.crowded_world import AFTER_MS, CrowdedWorld
from tests.simulation.cluster.virtual_cluster import World

ASKED = {"SqsManagedSseEnabled": "true"}
SETTLED_MS = 6_000


def restart(world: World, nodes: str, *, encrypts: bool) -> None:
    for name in nodes.split():
        world.crash(name)
        world.nodes[name].config = replace(world.nodes[name].config, encrypts=encrypts)
        world.start(name)
    world.run(500)


def change(world: World, **fields: object) -> None:
    world.queue = replace(world.queue, version=world.queue.version + 1, **fields)
    world.put(meta_key(QUEUE_ID), encode_record(world.queue))


def with_keys(nodes: str, asked: dict[str, str] = ASKED) -> World:
    """The queue is on a, b and c. The node d is spare."""
    world = World(managers=3, spares="d", heal_after_ms=2_000)
    restart(world, nodes, encrypts=True)
    change(world, attributes=asked)
    world.ask(Send([Content("secret")]))
    return world


@pytest.mark.parametrize("asked", [ASKED, {"KmsMasterKeyId": "k"}])
@pytest.mark.parametrize("need", ["repair", "evacuation", "higher factor"])
def test_a_replica_waits_until_the_spare_node_has_a_key(need: str, asked: dict[str, str]) -> None:
    world = with_keys("a b c", asked)
    if need == "repair":
        world.crash("c")
    elif need == "evacuation":
        world.put(node_drain_key("c"), encode_record(Drain(evacuate=True)))
    else:
        change(world, shadow_factor=3)
    world.run(SETTLED_MS)
    assert SHARD not in world.nodes["d"].core.replicas
    restart(world, "d", encrypts=True)
    world.run(SETTLED_MS)
    assert "d" in world.members


@pytest.mark.parametrize(("keys", "asked"), [("a b c", {}), ("", ASKED)], ids=["not asked", "no node encrypts"])
def test_other_queues_are_repaired_onto_any_node(keys: str, asked: dict[str, str]) -> None:
    world = with_keys(keys, asked)
    world.crash("c")
    world.run(SETTLED_MS)
    assert world.members == "abd"


@pytest.mark.parametrize(("node", "members"), [("a", "bcd"), ("c", "abd")])
def test_a_replica_leaves_a_node_that_comes_back_without_its_key(node: str, members: str) -> None:
    world = with_keys("a b c d")
    restart(world, node, encrypts=False)
    world.run(SETTLED_MS)
    assert world.members == members


def test_a_keyless_shadow_is_not_promoted() -> None:
    world = with_keys("a b c")
    restart(world, "b", encrypts=False)
    assert "encryption key" in world.managers["m1"].core.handoffs.promote(SHARD, "b", BY_HAND)
    world.crash("a")
    world.run(SETTLED_MS)
    assert world.record.primary == "c"


def test_no_new_set_has_a_keyless_node_and_explain_says_why() -> None:
    world = with_keys("a b c")
    core, wishes = world.managers["m1"].core, preferences_of(world.queue)
    sites = core.topology.sites()
    assert not any("d" in one.regions for one in placements(sites, 3, core.topology, {"d": 1}, preferences=wishes))
    assert [(site.node, "no encryption key" in why) for site, why in why_not(sites, preferences=wishes)] == [
        ("d", True)
    ]
    with pytest.raises(NotEnoughRegionsError, match="nodes with an encryption key in 4 regions"):
        placements(sites, 4, core.topology, {}, preferences=wishes)


def test_a_default_shadow_factor_grows_only_onto_a_node_with_a_key() -> None:
    world = with_keys("a b c")
    change(world, shadow_factor=1)
    world.run(SETTLED_MS)
    assert len(world.members) == 2
    (left,) = set("abc") - set(world.members)
    restart(world, left, encrypts=False)
    change(world, shadow_factor_grows=True)
    world.run(3_000)
    core = world.managers["m1"].core
    assert core.directory.queues[QUEUE_ID].shadow_factor == 1
    assert core.planner.growth.first_factor(preferences_of(world.queue)) == 1
    restart(world, left, encrypts=True)
    world.run(SETTLED_MS)
    assert world.members == "abc"


def test_replicas_are_balanced_only_onto_a_node_with_a_key() -> None:
    world = CrowdedWorld()
    restart(world, "a b c", encrypts=True)
    for _ in range(2):
        world.add_queue(**ASKED)
    world.add_node("b2", "b")
    world.run(3 * AFTER_MS)
    assert (world.moves(), world.counts("b2")) == ([], [0])
    restart(world, "b2", encrypts=True)
    world.run(SETTLED_MS)
    assert world.counts("b2") == [1]
