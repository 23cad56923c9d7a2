"""With many queues, a manager does a bounded amount of work at a time, and none for queues that are idle."""

from __future__ import annotations

import gc
from collections import Counter
from math import ceil
from types import FunctionType, ModuleType

import msgspec
import pytest

from distribution_manager.core.consensus import replication_and_commit
from distribution_manager.core.etcd.records import (
    Drain,
    Tombstone,
    encode_record,
    meta_key,
    node_drain_key,
    queue_key,
    shard_record_key,
    tombstone_key,
)
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from distribution_manager.core.failover import succession
from distribution_manager.core.limits import (
    ADOPTIONS_MAX,
    CLAIMS_RECORDED_MAX,
    IDLE_AFTER_MS,
    IDLE_OWNERS_TOLD_MAX,
    LEARNER_BYTES_MAX,
    LEARNER_BYTES_MIN,
    LEARNERS_MAX,
    SHARD_LISTS_INTERVAL_MS,
    TIMERS_PER_TURN_MAX,
)
from distribution_manager.core.manager_messages import Handoff, Verdict
from distribution_manager.core.timers import STALE_SLACK, Timers
from shadow_nodes.core.machine import Machine
from shadowq.protocol.commands import Content, Receive, Seal, Send, shard_key
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS
from shadowq.protocol.node_messages import Appended, Fence, Shards
from tests.counting import lines_run
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.sharded_world import ShardedWorld
from tests.simulation.cluster.virtual_cluster import World

QUEUES = 4 * IDLE_OWNERS_TOLD_MAX
SEND = Send([Content("body")])


def crowded(managers: int = 1, spares: str = "") -> World:
    """m1 owns all queues. SHARD is the last one whose owner is told any news."""
    world = World(managers=managers, spares=spares)
    numbers = range(100, 99 + QUEUES)
    for number in numbers:
        queue = msgspec.structs.replace(world.queue, queue_id=f"{number:016x}", name=f"q{number}")
        world.write_key(queue_key(queue.name), queue.queue_id.encode())
        world.write_key(meta_key(queue.queue_id), encode_record(queue))
        world.write_key(shard_record_key(shard_key(number, 0)), encode_record(world.record))
    world.run(20)
    for number in numbers:
        world.managers["m1"].take(shard_key(number, 0))
    world.ask(SEND)
    world.run(2_000)
    assert len(world.managers["m1"].core.ownership.leaders()) == QUEUES
    world.sent.clear()
    return world


def primaries(world: World) -> Counter[str]:
    return Counter(owner.record.primary for owner in world.managers["m1"].owners.values())


@pytest.mark.parametrize("held_bytes", [0, LEARNER_BYTES_MAX // 4, 100 * LEARNER_BYTES_MAX])
def test_an_evacuation_copies_many_small_queues_at_once_and_few_deep_ones(held_bytes, monkeypatch):
    summary = Machine.summary
    monkeypatch.setattr(
        Machine, "summary", lambda *given: msgspec.structs.replace(summary(*given), held_bytes=held_bytes)
    )
    world, most = crowded(spares="d"), 0
    core = world.managers["m1"].core
    world.put(node_drain_key("c"), encode_record(Drain(since_ms=1, evacuate=True)))
    for _ in range(60):
        world.run(50)
        most = max(most, sum(bool(record.learner) for record, _ in core.directory.shards.values()))
    each_bytes = min(LEARNER_BYTES_MIN + held_bytes, LEARNER_BYTES_MAX)
    assert most == ceil(LEARNERS_MAX * LEARNER_BYTES_MAX / each_bytes)
    assert core.planner.repair.finished >= min(QUEUES, 3 * most)


def test_idle_queues_replace_a_dead_primary_a_few_at_a_time() -> None:
    world = crowded()
    world.crash("a")
    for _ in range(20):
        before = primaries(world)["a"]
        world.run(HEARTBEAT_INTERVAL_MS)
        assert before - primaries(world)["a"] <= 2 * IDLE_OWNERS_TOLD_MAX
    assert primaries(world)["a"] == 0


@pytest.mark.parametrize("nodes", ["a", "c", "bc", "abc"])
def test_idle_owners_set_no_alarms_while_nodes_are_away(nodes: str) -> None:
    world = crowded()
    for node in nodes:
        world.crash(node)
    world.run(10_000)
    before = world.managers["m1"].alarms
    world.run(10_000)
    assert world.managers["m1"].alarms == before


def test_a_node_that_returns_is_fenced_for_a_few_queues_at_a_time() -> None:
    world = crowded()
    world.crash("c")
    world.run(3_000)
    world.start("c")
    for _ in range(12):
        world.sent.clear()
        world.run(HEARTBEAT_INTERVAL_MS)
        assert sum(isinstance(message, Fence) for _, _, message in world.sent) <= 2 * IDLE_OWNERS_TOLD_MAX
    assert all(leader.is_current_voter("c") for leader in world.managers["m1"].core.ownership.leaders())


@pytest.mark.slow
def test_what_all_owners_keep_for_a_dead_node_has_one_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication_and_commit, "AWAY_WINDOWS_BYTES_MAX", 100_000)
    world = crowded()
    manager = world.managers["m1"]
    leaders = manager.core.ownership.leaders()
    world.crash("c")
    world.run(3_000)
    for leader in leaders:
        manager.input_now(manager.submit, leader.shard, Send([Content("x" * 10_000)]), 0, lambda *_: None)
    world.run(1_000)
    assert 80_000 < sum(leader.replication.window_bytes for leader in leaders) <= 100_000
    next(owner for owner in manager.owners.values() if owner.state.replication.window_bytes).lose()
    world.start("c")
    world.run(20_000)
    assert all(leader.is_current_voter("c") for leader in manager.core.ownership.leaders())
    assert manager.core.env.all_owners.kept_windows_bytes == 0


def test_a_link_that_breaks_for_a_moment_moves_no_primary() -> None:
    world = crowded()
    world.unlink("m1", "a")
    world.run(10)
    world.link("m1", "a")
    world.run(6_000)
    assert primaries(world) == {"a": QUEUES}


@pytest.mark.parametrize("sent_before", [False, True])
def test_a_queue_in_use_does_not_wait_for_its_turn(sent_before: bool) -> None:
    world = crowded()
    answers = world.submit(Receive(1)) if sent_before else None
    world.crash("a")
    world.run(5)
    answers = world.submit(Receive(1)) if answers is None else answers
    world.run(20)
    assert [verdict for verdict, _, _ in answers] == [Verdict.DONE]


def test_an_owner_that_was_not_told_yet_counts_no_answer_of_a_new_store() -> None:
    world = crowded()
    manager = world.managers["m1"]
    leader = manager.core.ownership.leader(SHARD)
    assert leader is not None
    world.crash("c")
    world.run(5)
    world.nodes["c"].store = world.nodes["c"].new_store()
    world.start("c")
    world.run(10)
    assert manager.core.env.links.linked("c")
    assert leader.is_current_voter("c"), "it was not told yet"
    manager.step(manager.core.nodes.hear, "c", [Appended(SHARD, leader.token, 99)])
    assert leader.replication.followers["c"].matched < 99


def test_a_primary_that_was_slow_once_stays() -> None:
    """On an idle queue it has no further entry by which it could show that it is well."""
    world = World()
    world.ask(SEND)
    world.run(1_000)
    answers = world.submit(Receive(1))
    world.run(2)
    world.nodes["a"].pause()
    world.run(400)
    world.nodes["a"].resume()
    world.run(3_000)
    assert answers
    assert world.record.primary == "a"


@pytest.mark.slow
def test_orphans_are_adopted_no_faster_than_their_takeovers_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(succession, "CLAIM_REPLICAS_MIN", 4)  # Every takeover needs etcd.
    world = crowded(managers=2)
    world.delays["m2", "etcd"] = 1_500
    world.crash("m1")
    world.run(2_500)
    assert len(world.managers["m2"].owners) == ADOPTIONS_MAX
    del world.delays["m2", "etcd"]
    world.run(10_000)
    assert len(world.managers["m2"].core.ownership.leaders()) == QUEUES


def test_takeovers_without_a_quorum_do_not_pile_up() -> None:
    world = crowded()
    for name in ("m1", "b", "c"):
        world.crash(name)
    world.start("m1")
    world.run(25_000)
    assert len(world.managers["m1"].owners) == ADOPTIONS_MAX


def test_a_manager_that_restarts_gets_its_idle_queues_back() -> None:
    world = crowded(managers=2)
    world.crash("m1")
    world.run(5)
    world.start("m1")
    world.run(6_000)
    assert len(world.managers["m1"].owners) == QUEUES


def test_a_manager_that_stops_hands_over_what_was_used_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distribution_manager.core.moves.handoff.HANDOFFS_AT_STOP_MAX", 1)
    world = crowded(managers=2)
    world.managers["m1"].offer_shards()
    assert [message.shard for _, _, message in world.sent if isinstance(message, Handoff)] == [SHARD]


def test_a_queue_that_etcd_lacks_is_found_on_any_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shadow_nodes.core.node.SHARDS_LISTED_PER_TICK", 10)
    world = crowded()
    for number in (100, 150, 7):
        keys = (meta_key(f"{number:016x}"), shard_record_key(shard_key(number, 0)))
        world.etcd.transact(Transaction([], [Remove(key) for key in keys]))
    world.run(10_000)
    assert max(len(message.shards) for _, _, message in world.sent if isinstance(message, Shards)) == 10
    assert world.managers["m1"].core.cleanup.unlisted.count == 3


def test_a_list_that_began_before_a_restore_of_etcd_does_not_count() -> None:
    cleanup = World().managers["m1"].core.cleanup
    cleanup.hear("a", Shards([SHARD], more=True))
    cleanup.suspect_restore()
    cleanup.hear("a", Shards([], first=False))
    assert not cleanup.unlisted._answered


def test_timers_that_are_due_together_take_several_turns() -> None:
    timers = Timers()
    for number in range(TIMERS_PER_TURN_MAX + 1):
        timers.wake(str(number), 1)
    assert [len(timers.take_due(1)) for _ in range(3)] == [TIMERS_PER_TURN_MAX, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 3])
def test_idle_consumers_of_one_queue_cost_linearly(shards: int) -> None:
    def cost(consumers: int) -> int:
        world = World() if shards == 1 else ShardedWorld(shards)
        world.ask(None)
        for _ in range(consumers):
            world.submit(Receive(1), wait_ms=20_000)
            world.run(3)
        return lines_run(lambda: world.run(1_000))

    assert cost(300) < 10 * cost(30)


def mentions(root: object, text: str) -> set[str]:
    """The paths of types by which strings with this text can be reached from ``root``, except through functions."""
    found, seen, left = set(), set(), [(root, "")]
    while left:
        item, path = left.pop()
        if isinstance(item, str) and text in item:
            found.add(path)
        elif id(item) not in seen and not isinstance(item, type | FunctionType | ModuleType):
            seen.add(id(item))
            parts = [*gc.get_referents(item), *(item if isinstance(item, dict) else ())]
            left += [(part, f"{path}/{type(item).__name__}") for part in parts]
    return found


@pytest.mark.slow
def test_a_deleted_queue_leaves_nothing_in_managers_nodes_or_etcd() -> None:
    world = World(managers=2)
    for command in (SEND, Receive(1), Seal()):
        world.ask(command, manager="m2")
        world.run(1_000)
    holders = [world.etcd._items, *(process.core for process in world.processes.values())]
    assert all(mentions(holder, QUEUE_ID) for holder in holders)
    tombstone = Put(tombstone_key(QUEUE_ID), encode_record(Tombstone(name="q", deleted_ms=1, replicas=(*"abc",))))
    keys = (queue_key("q"), meta_key(QUEUE_ID), shard_record_key(SHARD))
    world.etcd.transact(Transaction([], [*map(Remove, keys), tombstone]))
    world.run(2 * SHARD_LISTS_INTERVAL_MS)
    assert [path for holder in holders for path in mentions(holder, QUEUE_ID)] == []
    assert world.managers["m1"].core.directory.names == []


def test_a_page_of_names_costs_the_same_wherever_it_begins() -> None:
    directory = crowded().managers["m1"].core.directory
    assert next(directory.queue_names("q15")) == "q150"
    assert lines_run(lambda: next(directory.queue_names("q15"))) < QUEUES / 4


@pytest.mark.slow
def test_claims_of_many_shards_are_written_to_etcd_a_few_at_a_time() -> None:
    world = crowded(managers=2)
    world.delays["m2", "etcd"] = 4_000
    world.crash("m1")
    world.run(3_500)
    core = world.managers["m2"].core
    assert len(core.ownership.leaders()) == QUEUES
    assert CLAIMS_RECORDED_MAX <= core.env.transactions_under_way < CLAIMS_RECORDED_MAX + 5
    del world.delays["m2", "etcd"]
    world.run(10_000)
    assert {record.owner for record, _ in core.directory.shards.values()} == {core.env.me}


@pytest.mark.slow
def test_orphans_are_left_to_the_first_successor_for_a_while() -> None:
    world = crowded(managers=3)
    world.crash("m1")
    world.run(5_000)
    assert [world.managers[name].core.ownership.takeovers for name in ("m2", "m3")] == [QUEUES, 0]


def test_replaced_alarms_wake_nobody_and_do_not_pile_up() -> None:
    timers, far_ms = Timers(), 10**9
    timers.wake("idle", far_ms - 1)
    for now_ms in range(5 * STALE_SLACK):
        timers.wake("used", far_ms)
        timers.wake("used", now_ms)
        assert timers.take_due(now_ms) == ["used"]
    assert len(timers._heap) <= STALE_SLACK + 2
    assert timers.take_due(far_ms - 1) == ["idle"]
    assert timers.next_ms() is None


def idle_world(managers: int = 1) -> World:
    world = crowded(managers)
    world.run(IDLE_AFTER_MS + 2_000)
    assert all(manager.core.env.idleness.is_idle for manager in world.managers.values())
    return world


@pytest.mark.slow
def test_queues_that_were_used_together_write_no_wave_of_entries_when_idle() -> None:
    world = crowded()
    before = {leader: leader.replication.last.seq for leader in world.managers["m1"].core.ownership.leaders()}
    world.run(200_000)
    assert sum(leader.replication.last.seq - seq for leader, seq in before.items()) < QUEUES // 20


@pytest.mark.slow
def test_an_idle_manager_does_less_until_the_next_request() -> None:
    world = idle_world()
    core = world.managers["m1"].core
    idle = lines_run(core.tick)
    world.ask(SEND)
    assert lines_run(core.tick) + lines_run(core.tick) > 2 * 2 * idle


@pytest.mark.slow
@pytest.mark.parametrize("process", ["m1", "c"])
def test_a_failure_ends_idleness(process: str) -> None:
    world = idle_world(managers=2)
    world.crash(process)
    world.run(2 * HEARTBEAT_INTERVAL_MS)
    assert not world.managers["m2"].core.env.idleness.is_idle
    world.run(IDLE_AFTER_MS + 15_000)
    assert world.managers["m2"].core.env.idleness.is_idle == (process == "m1"), "a missing node may need a repair"


def test_an_idle_manager_logs_a_step_of_the_clocks_at_its_full_pace() -> None:
    world = idle_world()
    for process in (*world.nodes.values(), *world.managers.values()):
        process.clock.offset_ms += 3_600_000
    world.run(4_000)
    assert all(leader.sequencer.unix_offset_ms > 3_500_000 for leader in world.managers["m1"].core.ownership.leaders())
