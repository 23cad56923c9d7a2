"""Queues whose creators named no ShadowFactor get more replicas as regions are added. The cores run on virtual time."""

from __future__ import annotations

import msgspec

from distribution_manager.core.etcd.records import (
    Drain,
    QueueMetadata,
    decode_record,
    encode_record,
    meta_key,
    node_key,
    region_drain_key,
)
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.placement.placement import Preferences
from shadowq.protocol.commands import Content, Send
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD, Cluster

HEAL_AFTER_MS = 3_000


def small_cluster(regions: str, *, grows: bool = True) -> Cluster:
    """Nodes run in these regions only. The queue has a replica in each."""
    cluster = Cluster([*"abcd"], ["m1"], [*regions], "q", heal_after_ms=HEAL_AFTER_MS)
    for name in set("abcd") - set(regions):
        cluster.crash(name)
        cluster.etcd.transact(Transaction([], [Remove(node_key(name))]))
    queue = msgspec.structs.replace(cluster.queue, shadow_factor_grows=grows)
    cluster.write_key(meta_key(QUEUE_ID), encode_record(queue))
    cluster.run(1_000)
    manager = cluster.managers["m1"]
    manager.input_now(manager.submit, SHARD, Send([Content("x")]), 0, lambda *_: None)  # now the queue has an owner
    cluster.run(1_000)
    return cluster


def queue_of(cluster: Cluster) -> QueueMetadata:
    found = cluster.etcd.get(meta_key(QUEUE_ID))
    assert found is not None
    return decode_record(QueueMetadata, found.key, found.value)


def state(cluster: Cluster) -> tuple[str, int]:
    """The regions that hold the queue, and its ShadowFactor."""
    return "".join(sorted(item.node for item in cluster.record.replicas)), queue_of(cluster).shadow_factor


def test_a_queue_grows_with_the_cluster_up_to_the_default() -> None:
    cluster = small_cluster("a")
    assert state(cluster) == ("a", 0)
    for region, grown in (("b", ("ab", 1)), ("c", ("abc", 2)), ("d", ("abc", 2))):
        cluster.start(region)
        cluster.run(3_000)
        assert state(cluster) == grown


def test_a_queue_with_a_factor_of_its_own_does_not_grow() -> None:
    cluster = small_cluster("a", grows=False)
    cluster.start("b")
    cluster.run(3_000)
    assert state(cluster) == ("a", 0)


def test_a_region_out_of_reach_takes_no_replica_from_a_queue() -> None:
    cluster = small_cluster("abc")
    cluster.crash("c")
    cluster.run(5 * HEAL_AFTER_MS)
    assert state(cluster) == ("abc", 2)


def test_a_new_region_takes_the_place_of_one_that_is_evacuated() -> None:
    cluster = small_cluster("ab")
    cluster.write_key(region_drain_key("b"), encode_record(Drain(evacuate=True)))
    cluster.start("c")
    cluster.run(5_000)
    assert state(cluster) == ("ac", 1)


def test_a_new_queue_gets_what_the_cluster_can_hold() -> None:
    cluster = small_cluster("ab")
    core = cluster.managers["m1"].core
    wishes = [Preferences(frozenset(allowed)) for allowed in ([], ["a"], ["a", "b"], ["nowhere"])]
    assert list(map(core.planner.growth.first_factor, wishes)) == [1, 0, 1, 0]
    cluster.start("c")
    cluster.start("d")
    cluster.run(1_000)
    assert core.planner.growth.first_factor(Preferences()) == 2
    cluster.crash("c")
    cluster.crash("d")
    cluster.run(5 * HEAL_AFTER_MS)
    assert core.planner.growth.first_factor(Preferences()) == 2, "regions that are out of reach count"
    cluster.write_key(region_drain_key("c"), encode_record(Drain(evacuate=True)))
    cluster.write_key(region_drain_key("d"), encode_record(Drain(evacuate=True)))
    cluster.run(1_000)
    assert core.planner.growth.first_factor(Preferences()) == 1


def test_growth_does_not_hide_that_a_restored_etcd_has_a_former_record() -> None:
    """P9: a region was away, and is back at the moment when etcd is restored, before this manager has read it."""
    cluster = small_cluster("ab")
    cluster.start("c")
    cluster.crash("c")
    cluster.run(1_000)
    backup = cluster.etcd.backup()
    before = queue_of(cluster)
    changed = msgspec.structs.replace(before, attributes={"DelaySeconds": "7"}, version=before.version + 1)
    cluster.write_key(meta_key(QUEUE_ID), encode_record(changed))
    cluster.run(1_000)
    assert state(cluster) == ("ab", 1)
    watch = cluster.managers["m1"].etcd.watch
    watch.interrupted = True
    cluster.etcd.restore(backup)
    cluster.start("c")
    cluster.run(1_000)
    watch.interrupted = False
    cluster.run(5_000)
    assert state(cluster) == ("abc", 2)
    assert queue_of(cluster).attributes == {"DelaySeconds": "7"}
