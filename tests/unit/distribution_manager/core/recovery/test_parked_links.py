"""Links to nodes that a manager must not use because of a recovery."""

from __future__ import annotations

from distribution_manager.core.etcd.records import manager_key
from distribution_manager.core.etcd.transactions import Remove, Transaction
from tests.simulation.cluster.faulty_etcd import FaultyEtcd
from tests.simulation.cluster.virtual_cluster import World
from tests.unit.distribution_manager.core.recovery.test_recovery import LOST, destroy, recover, send


def lose_two_regions() -> World:
    world = World(managers=3)
    world.ask(send("first"))
    destroy(world, *LOST)
    return world


def test_a_parked_link_is_dropped_when_its_node_falls_silent() -> None:
    world = lose_two_regions()
    recover(world)
    world.start("a")
    world.run(2_000)
    parked = world.managers["m3"].core.recoveries.parked
    welcome = parked["a"]
    world.run(25_000)
    assert parked["a"] is welcome
    world.deaf = {"a"}
    world.run(25_000)
    assert parked.get("a") is not welcome


def test_a_manager_of_a_lost_etcd_sees_that_the_recovered_cluster_runs() -> None:
    world = lose_two_regions()
    old_etcd = FaultyEtcd()
    old_etcd.restore(world.etcd.backup())
    old_etcd.transact(Transaction([], [Remove(manager_key("m3"))]))  # its lease ends there
    recover(world)
    world.etcd = old_etcd
    world.start("m1")
    world.run(3_000)
    recoveries = world.managers["m1"].core.recoveries
    assert recoveries.outdated_etcd
    assert recoveries.foreign_managers() == ["m3"]
    destroy(world, "m3")
    assert recoveries.foreign_managers() == []
