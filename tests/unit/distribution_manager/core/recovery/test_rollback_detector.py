"""A store that was set back to an older state has no vote until the others have filled it again."""

from __future__ import annotations

import copy

from distribution_manager.core.etcd.records import (
    StoreAgeRecord,
    encode_record,
    shard_record_key,
    store_age_key,
)
from distribution_manager.core.events import StoreSetBack
from distribution_manager.core.limits import SET_LOGGED_TIMEOUT_MS
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.recovery.rolled_back_shards import SetBackShard, set_back_shards
from shadowq.protocol.commands import Batch, Content, Delete, Receive, Send
from shadowq.protocol.limits import STORE_AGE_INTERVAL_MS
from shadowq.protocol.node_messages import Load, Pong
from shadowq.protocol.versions import OLDEST_DATA
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.faulty_store import FaultyStore
from tests.simulation.cluster.stopped_world import StoppedWorld, old_log
from tests.simulation.cluster.virtual_cluster import World

MINUTE_MS = 60_000


def send(world: World, body: str, manager: str = "m1") -> None:
    assert world.ask(Send([Content(body)]), manager=manager, within_ms=9_000)[0] is Verdict.DONE


def send_for(world: World, duration_ms: int) -> list[str]:
    """Sends a message each second, so that stores grow older."""
    bodies = [f"at {world.ms + place}" for place in range(0, duration_ms, 1_000)]
    for body in bodies:
        send(world, body)
        world.run(1_000)
    return bodies


def backup(world: World, node: str) -> FaultyStore:
    return copy.deepcopy(world.nodes[node].store)


def received(world: World, manager: str) -> set[str]:
    bodies: set[str] = set()
    while True:
        _, result, _ = world.ask(Receive(10, MINUTE_MS), manager=manager, within_ms=9_000)
        assert isinstance(result, Batch)
        if not result.messages:
            return bodies
        bodies |= {message.content.body for message in result.messages}


def waiting_shards(world: World) -> list[SetBackShard]:
    """Those that wait for an operator."""
    return set_back_shards(world.managers["m1"].core.env)


def set_back(world: World) -> list[str]:
    """The nodes whose stores the managers that live have found to be set back."""
    events = [event for manager in world.managers.values() if manager.alive for event in manager.events]
    return [event.node for event in events if isinstance(event, StoreSetBack)]


def test_a_disk_that_was_set_back_loses_nothing() -> None:
    """P1: b is away while a and c acknowledge. Then c's disk forgets that, b returns, and a is lost."""
    world = World(managers=2)
    send_for(world, 12_000)
    old = backup(world, "c")
    world.crash("b")
    sent = send_for(world, 12_000)
    world.crash("c")
    world.nodes["c"].store = old
    world.start("c")
    world.start("b")
    world.run(5_000)
    events = [event for event in world.managers["m1"].events if isinstance(event, StoreSetBack)]
    assert [event.node for event in events] == ["c"]
    assert events[0].newest_ms < events[0].until_ms
    assert len(world.nodes["c"].incarnation) > len("c1")
    world.run(5_000)
    assert world.record.version > 1, "the set names the store by its new incarnation"
    world.crash("a")
    world.crash("m1")
    assert set(sent) <= received(world, "m2")


def test_managers_keep_their_queues_when_most_disks_were_set_back() -> None:
    """Nodes that count as others from then on still say which managers they see."""
    world = World(managers=3)
    send_for(world, 12_000)
    old = {node: backup(world, node) for node in "ab"}
    send_for(world, 12_000)
    for node, store in old.items():
        world.crash(node)
        world.nodes[node].store = store
        world.start(node)
    world.run(5_000)
    send(world, "x")
    epoch = world.record.epoch
    world.run(5_000)
    assert world.record.epoch == epoch


def test_it_is_noticed_although_etcd_was_set_back_and_all_managers_were_restarted() -> None:
    world = World(managers=1)
    send_for(world, 12_000)
    old, old_etcd = backup(world, "c"), world.etcd.backup()
    send_for(world, 12_000)
    world.crash("m1")
    world.crash("c")
    world.etcd.restore(old_etcd)
    world.nodes["c"].store = old
    world.start("c")
    world.start("m1")
    world.run(2 * STORE_AGE_INTERVAL_MS)
    assert [event.node for event in world.managers["m1"].events if isinstance(event, StoreSetBack)] == ["c"]


def test_a_crash_is_no_step_back() -> None:
    world = World(managers=2)
    for _ in range(4):
        send_for(world, 7_000)
        for node in world.nodes:
            world.crash(node)
        for node in world.nodes:
            world.start(node)
    world.run(5_000)
    assert {node.incarnation for node in world.nodes.values()} == {"a1", "b1", "c1"}


def test_an_answer_that_was_late_is_no_step_back() -> None:
    """The store grew older after it had answered, and its disk was slow."""
    world = World()
    send_for(world, 7_000)
    manager = world.managers["m1"]
    old, asked_ms = manager.core.rollback_detector._known["b"], manager.now().monotonic_ms
    newer = StoreAgeRecord(incarnation=old.incarnation, age=old.age + 1, written_ms=old.written_ms)
    world.put(store_age_key("b"), encode_record(newer))
    late = Pong(asked_ms, old.written_ms + MINUTE_MS, Load(), old.age, old.written_ms)
    manager.step(manager.core.nodes.hear, "b", [late])
    assert set_back(world) == []


def test_it_is_noticed_although_the_clock_was_set_back_as_well() -> None:
    """As in a machine that was restored from a snapshot. The manager is new, too."""
    world = World(managers=2)
    send_for(world, 12_000)
    old = backup(world, "c")
    world.crash("b")
    sent = send_for(world, 30_000)
    for name in ("c", "m1", "m2", "a"):
        world.crash(name)
    world.nodes["c"].store = old
    world.nodes["c"].clock.offset_ms = -MINUTE_MS
    for name in ("c", "b", "m2"):
        world.start(name)
    world.run(3_000)
    world.nodes["c"].clock.offset_ms = 0
    world.run(3_000)
    assert set_back(world) == ["c"]
    world.start("a")
    assert set(sent) <= received(world, "m2")


def test_an_owner_knows_what_a_store_has_confirmed_though_it_was_set_back_by_seconds() -> None:
    """Its age does not show that. If the owner gave up, the next one would count the store's vote."""
    world = World(managers=2)
    send_for(world, 12_000)
    world.crash("b")
    old = backup(world, "c")
    sent = send_for(world, 3_000)
    world.crash("c")
    old.identity = world.nodes["c"].store.identity  # as if no Pong had told of these writes
    world.nodes["c"].store = old
    world.crash("a")
    world.start("c")
    world.run(300)
    world.start("b")
    world.run(12_000)
    assert set_back(world) == ["c"]
    assert world.record.version == 1, "a and c may have served a successor: only a can say that they have not"
    world.start("a")
    assert set(sent) <= received(world, "m1")


def test_the_same_old_disk_is_noticed_again_before_the_store_was_filled() -> None:
    """Then the replica set still names the store as the copy does."""
    world = World()
    send_for(world, 12_000)
    old = backup(world, "c")
    world.crash("b")
    sent = send_for(world, 12_000)
    for name in ("a", "c", "m1"):
        world.crash(name)
    world.nodes["c"].store = copy.deepcopy(old)
    world.start("c")
    world.start("m1")
    send_ages_ms = 2 * STORE_AGE_INTERVAL_MS
    world.run(send_ages_ms)
    assert set_back(world) == ["c"]
    world.crash("c")
    world.nodes["c"].store = old
    world.start("c")
    world.start("b")
    world.run(5_000)
    assert set_back(world) == ["c", "c"]
    world.start("a")
    assert set(sent) <= received(world, "m1")


def test_an_operator_who_accepts_old_stores_keeps_what_the_good_one_has() -> None:
    world = World(delays={("m1", "a"): 60})
    send_for(world, 12_000)
    old = {node: backup(world, node) for node in "bc"}
    sent = send_for(world, 12_000)
    for name in ("b", "c", "m1"):
        world.crash(name)
    for name in "bc":
        world.nodes[name].store = old[name]
        world.start(name)
    world.start("m1")
    world.run(5_000)
    (waiting,) = waiting_shards(world)
    world.write_key(shard_record_key(SHARD), encode_record(waiting.accepted))
    world.run(SET_LOGGED_TIMEOUT_MS + 2_000)
    assert set(sent) <= received(world, "m1")
    assert {replica.incarnation for replica in world.record.replicas} == {
        node.incarnation for node in world.nodes.values()
    }


def test_a_former_replica_whose_disk_was_set_back_deletes_its_data_once_more() -> None:
    world = World(spares="d", heal_after_ms=3_000)
    send_for(world, 12_000)
    old = backup(world, "c")
    world.crash("c")
    world.run(8_000)
    assert world.members == "abd"
    world.start("c")
    world.run(2_000)
    assert world.nodes["c"].core.replicas[SHARD].blank
    world.crash("c")
    world.nodes["c"].store = old
    world.start("c")
    assert not world.nodes["c"].core.replicas[SHARD].blank
    world.run(5_000)
    assert world.nodes["c"].core.replicas[SHARD].blank


def test_a_former_replica_is_retired_although_it_was_set_back_to_before_its_queue_s_record() -> None:
    world = StoppedWorld(OLDEST_DATA, old_log(OLDEST_DATA, "1", "2"), managers=1, spares="d", heal_after_ms=3_000)
    old = backup(world, "c")
    world.run(2_000)
    world.crash("c")
    send_for(world, 8_000)
    world.start("c")
    world.run(2_000)
    assert world.nodes["c"].core.replicas[SHARD].blank
    world.crash("c")
    world.nodes["c"].store = old
    world.start("c")
    replica = world.nodes["c"].core.replicas[SHARD]
    assert (replica.blank, replica.machine.queue.version) == (False, 0)
    world.run(5_000)
    assert world.nodes["c"].core.replicas[SHARD].blank


def test_a_disk_that_was_set_back_within_one_generation_has_no_vote() -> None:
    """P1: only a and c have the message, and the owner that knew this is gone."""
    world = World(managers=2)
    send_for(world, 12_000)
    world.crash("b")
    old = backup(world, "c")
    sent = send_for(world, 1_000)
    assert world.nodes["c"].store.identity.age == old.identity.age
    for name in ("a", "c", "m1"):
        world.crash(name)
    world.nodes["c"].store = old
    world.start("c")
    world.start("b")
    world.run(12_000)
    assert set_back(world) == ["c"]
    world.start("a")
    assert set(sent) <= received(world, "m2")


def test_if_all_disks_were_set_back_the_queue_waits_for_an_operator() -> None:
    world = World(managers=1)
    first = send_for(world, 12_000)
    old = {node: backup(world, node) for node in world.nodes}
    send_for(world, 12_000)
    last_ms = world.managers["m1"].core.env.now.clock_ms
    for name in world.nodes:
        world.crash(name)
        world.nodes[name].store = old[name]
        world.start(name)
    world.run(5_000)
    assert world.ask(Send([Content("more")]), within_ms=15_000)[0] is Verdict.EXPIRED
    (waiting,) = waiting_shards(world)
    assert waiting.newest_ms < last_ms <= waiting.until_ms, "the operator is told of the last messages, too"
    world.write_key(shard_record_key(SHARD), encode_record(waiting.accepted))
    world.run(SET_LOGGED_TIMEOUT_MS + 2_000)
    assert waiting_shards(world) == []
    assert set(first) <= received(world, "m1")


def test_what_an_operator_accepts_is_filled_again_though_nobody_uses_the_queue() -> None:
    """Until then a single disk may have all that is left."""
    world = World(managers=2)
    send_for(world, 12_000)
    old = {node: backup(world, node) for node in "bc"}
    send_for(world, 12_000)
    for name in ("b", "c", "m1", "m2"):
        world.crash(name)
    for name in "bc":
        world.nodes[name].store = old[name]
        world.start(name)
    world.start("m1")
    world.start("m2")
    world.run(5_000)
    (waiting,) = waiting_shards(world)
    world.write_key(shard_record_key(SHARD), encode_record(waiting.accepted))
    world.run(SET_LOGGED_TIMEOUT_MS + 10_000)
    assert {replica.incarnation for replica in world.record.replicas} == {
        node.incarnation for node in world.nodes.values()
    }


def test_an_operator_may_accept_a_copy_that_is_older_than_the_store_s_last_incarnation() -> None:
    """The same backup is restored a second time, after the others had filled the store again."""
    world = World()
    sent = send_for(world, 12_000)
    old = {node: backup(world, node) for node in "bc"}
    sent += send_for(world, 12_000)
    for name in "bc":
        world.crash(name)
        world.nodes[name].store = copy.deepcopy(old[name])
        world.start(name)
        sent += send_for(world, 12_000)
    assert set_back(world) == ["b", "c"]
    for name in ("b", "c", "m1"):
        world.crash(name)
    for name in "bc":
        world.nodes[name].store = old[name]
        world.start(name)
    world.start("m1")
    world.run(5_000)
    (waiting,) = waiting_shards(world)
    assert waiting.newest_ms < waiting.until_ms
    world.write_key(shard_record_key(SHARD), encode_record(waiting.accepted))
    world.run(SET_LOGGED_TIMEOUT_MS + 2_000)
    assert set(sent) <= received(world, "m1")


def test_a_disk_that_was_set_back_together_with_etcd_while_another_replica_was_behind() -> None:
    """P1: only a knows better, and its link is up 40 ms later than those of b and c, which are a quorum."""
    world = World()
    send_for(world, 12_000)
    old, old_etcd = backup(world, "c"), world.etcd.backup()
    world.crash("b")
    sent = send_for(world, 20_000)
    for name in ("c", "m1"):
        world.crash(name)
    world.nodes["c"].store = old
    world.etcd.restore(old_etcd)
    world.delays = {("m1", "a"): 40}
    for name in ("c", "b", "m1"):
        world.start(name)
    world.submit(Send([Content("after")]))
    world.run(9_000)
    assert set(sent) <= received(world, "m1")


def test_a_newer_disk_does_not_vote_after_an_older_copy_has_run_in_its_place() -> None:
    """P1: all disks and etcd are restored and go on. Then the first disk of c returns, which knows nothing of that.

    It remembers that a and b lack something, too. So each of them is filled again by the other.
    """
    world = World()
    send_for(world, 12_000)
    old, old_etcd = {node: backup(world, node) for node in world.nodes}, world.etcd.backup()
    send_for(world, 30_000)
    first_disk = backup(world, "c")
    for name in (*world.nodes, "m1"):
        world.crash(name)
    world.etcd.restore(old_etcd)
    for name in world.nodes:
        world.nodes[name].store = old[name]
        world.start(name)
    world.start("m1")
    world.run(3_000)
    sent = send_for(world, 7_000)
    world.crash("c")
    world.nodes["c"].store = first_disk
    world.start("c")
    world.run(5_000)
    assert set_back(world)[0] == "c"
    assert "another history" in world.nodes["c"].core.replicas[SHARD].quarantined, "its data is kept for an operator"
    assert set(sent) <= received(world, "m1")


def test_a_clock_that_is_set_right_is_no_step_back() -> None:
    """Stores are compared by the time at which they were written, too."""
    world = World(managers=2)
    send_for(world, 1_000)
    for node in world.nodes.values():
        node.clock.offset_ms = 60 * MINUTE_MS
    send_for(world, 12_000)
    for node in world.nodes.values():
        node.clock.offset_ms = 0
    send_for(world, 12_000)
    for name in (*world.nodes, *world.managers):
        world.crash(name)
    for name in (*world.nodes, *world.managers):
        world.start(name)
    send_for(world, 7_000)
    assert set_back(world) == []


def test_the_age_of_a_node_that_has_gone_again_is_told_to_others() -> None:
    """The only manager that knew it dies as well."""
    world = World()
    send_for(world, 12_000)
    old = backup(world, "c")
    ages, recorded = world.managers["m1"].core.rollback_detector._known, world.managers["m1"].core.directory.store_ages
    while ages["c"].age <= old.identity.age or ages["c"].age == recorded["c"][0].age:
        send(world, "more")
        world.run(100)
    world.crash("c")
    world.run(2 * STORE_AGE_INTERVAL_MS)
    world.crash("m1")
    world.nodes["c"].store = old
    world.start("c")
    world.start("m1")
    world.run(3_000)
    assert set_back(world) == ["c"]


def test_an_operator_hears_of_a_node_that_is_only_away() -> None:
    """P1: a has everything. Without a word about it, b and c would go on without what only a and c had."""
    world = World()
    send_for(world, 12_000)
    old = backup(world, "c")
    world.crash("b")
    sent = send_for(world, 12_000)
    for name in ("a", "c", "m1"):
        world.crash(name)
    world.nodes["c"].store = old
    for name in ("b", "c", "m1"):
        world.start(name)
    world.run(5_000)
    (waiting,) = waiting_shards(world)
    assert waiting.away == ("a",)
    world.start("a")
    world.run(5_000)
    assert waiting_shards(world) == []
    assert set(sent) <= received(world, "m1")


def test_an_old_disk_is_noticed_although_an_empty_one_has_run_in_its_place() -> None:
    """P1: a and c acknowledge, and both are lost. An empty disk does not help c, so an old copy is put back."""
    world = World()
    send_for(world, 12_000)
    old = backup(world, "c")
    world.crash("b")
    sent = send_for(world, 12_000)
    for name in ("a", "c", "m1"):
        world.crash(name)
    for store in (world.nodes["c"].new_store(), old):
        world.nodes["c"].store = store
        world.start("c")
        world.start("m1")
        world.run(12_000)
        world.crash("c")
        world.crash("m1")
    for name in ("b", "c", "m1"):
        world.start(name)
    world.run(5_000)
    assert len(world.nodes["c"].incarnation) > len("c1")
    world.start("a")
    assert set(sent) <= received(world, "m1")


def test_it_is_noticed_although_etcd_remembers_only_the_store_before() -> None:
    """The disk was replaced, and both etcd and the new disk were set back later."""
    world = World(managers=2)
    send_for(world, 12_000)
    old_etcd = world.etcd.backup()
    world.crash("c")
    world.nodes["c"].store = world.nodes["c"].new_store()
    world.start("c")
    send_for(world, 30_000)
    old = backup(world, "c")
    send_for(world, 21_000)
    for name in ("c", "m1", "m2"):
        world.crash(name)
    world.nodes["c"].store = old
    world.etcd.restore(old_etcd)
    for name in ("c", "m1", "m2"):
        world.start(name)
    world.run(15_000)
    assert "c" in set_back(world)


def test_a_receipt_handle_from_before_does_not_delete_a_later_message() -> None:
    """P1: consumers repeat a delete while the queue waits for the operator. Its message is lost, and others come."""
    world = World()
    send_for(world, 12_000)
    assert received(world, "m1")
    old = {node: backup(world, node) for node in "abc"}
    send_for(world, 12_000)
    _, result, _ = world.ask(Receive(10, 12 * 60 * MINUTE_MS))
    assert isinstance(result, Batch)
    handles = [(message.key, message.delivery) for message in result.messages]
    for node, store in old.items():
        world.crash(node)
        world.nodes[node].store = store
        world.start(node)
    world.run(15_000)
    (waiting,) = waiting_shards(world)
    world.write_key(shard_record_key(SHARD), encode_record(waiting.accepted))
    world.run(5_000)
    sent = send_for(world, 12_000)
    world.ask(Receive(10, 100))
    world.ask(Delete(handles))
    world.run(1_000)
    assert set(sent) <= received(world, "m1")
