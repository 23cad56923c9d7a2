"""Under a steady load the farthest replica always lacks the last commits. That must not keep it out of anything."""

from __future__ import annotations

from distribution_manager.core.etcd.records import Drain, encode_record, node_drain_key
from distribution_manager.core.limits import RESULT_BOUND_MS, TIMEOUT_ROUND_TRIPS
from tests.simulation.cluster.crowded_world import CrowdedWorld

STEADY = {"duration_ms": 4_000, "step_ms": 20}


def test_a_far_learner_takes_the_place_of_a_near_replica() -> None:
    world = CrowdedWorld(after_ms=0)
    shard = world.add_queue("a b")
    world.drive({shard: 50}, 500, 20)
    world.put(node_drain_key("b"), encode_record(Drain(evacuate=True)))
    world.drive({shard: 50}, **STEADY)
    assert world.nodes_of(shard) == "a c"
    world.check_messages()


def test_a_far_node_with_a_new_store_gets_its_vote() -> None:
    world = CrowdedWorld()
    shard = world.add_queue()
    world.drive({shard: 50}, 500, 20)
    world.replace_store("c")
    world.drive({shard: 50}, **STEADY)
    assert world.record_of(shard).replicas[2].incarnation == "c2"
    world.check_messages()


def test_a_queue_fails_back_to_a_far_region() -> None:
    world = CrowdedWorld()
    shard = world.add_queue(PreferredPrimaryRegion="c", Failback="true")
    world.drive({shard: 50}, 8_000, 20)
    assert world.record_of(shard).primary == "c"
    world.check_messages()


def test_commits_do_not_wait_long_for_a_learner_that_falls_silent() -> None:
    world = CrowdedWorld(after_ms=0)
    shard = world.add_queue("a b")
    world.drive({shard: 50}, 500, 20)
    world.put(node_drain_key("b"), encode_record(Drain(evacuate=True)))
    replication = world.managers["m1"].core.ownership.leaders()[0].replication
    while replication.pace_of is None:
        assert world.ms < 5_000
        world.send_to(shard, 1)
        world.run(10)
    world.deaf.add("c")
    acknowledged = world.sent_to[shard]
    world.run(RESULT_BOUND_MS)
    assert world.sent_to[shard] <= acknowledged + 2, "only answers that were on their way"
    world.run(TIMEOUT_ROUND_TRIPS * 90)
    assert replication.commit_seq == replication.last.seq
