"""Replicas are spread over the nodes of a region, and come back to balance. No send fails meanwhile."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from distribution_manager.core.change_reasons import BUSIER_NODE, FULLER_NODE
from distribution_manager.core.etcd.records import (
    Drain,
    ReplicaId,
    ShardPlace,
    encode_record,
    meta_key,
    node_drain_key,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.events import MoveStage
from distribution_manager.core.load import node_rates
from distribution_manager.core.moves import node_balance
from distribution_manager.core.moves.node_balance import DEEP_AFTER, MOVES_AT_ONCE_MAX
from distribution_manager.core.moves.node_imbalance import Gap, NodeShares
from distribution_manager.core.placement import repair
from distribution_manager.core.placement.placement import placements
from shadowq.protocol.commands import Note, decode_entry
from shadowq.protocol.node_messages import Append, Appended
from tests.counting import lines_run
from tests.simulation.cluster.crowded_world import AFTER_MS, CrowdedWorld

LONG_MS = 3 * AFTER_MS


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_rates, "SWEEP_MS", 500)
    monkeypatch.setattr(node_rates, "RATE_SLOTS_MAX", 2)


def with_queues(count: int, nodes: str = "a b c", **settings: int) -> CrowdedWorld:
    world = CrowdedWorld(**settings)
    for _ in range(count):
        world.add_queue(nodes)
    world.run(500)
    return world


@pytest.mark.slow
def test_a_new_node_gets_its_share_a_few_at_a_time_and_nothing_moves_twice() -> None:
    world, learners = CrowdedWorld(), []
    for nodes in ("a b c", "b a c", "c b a") * 4:
        world.add_queue(nodes)
    world.etcd.listeners.append(
        lambda: learners.append(sum(bool(world.record_of(one).learner) for one in world.shards))
    )
    for name in ("a2", "a3"):
        world.add_node(name, "a")
    world.drive(dict.fromkeys(world.shards, 2), 14_000)
    assert world.counts("a", "a2", "a3") == [4, 4, 4]
    assert (len(world.moves()), max(learners)) == (8, MOVES_AT_ONCE_MAX)
    assert "".join(world.record_of(shard).primary[0] for shard in world.shards) == "abc" * 4
    assert not world.etcd.list_prefix("promotions/").items
    world.check_messages()


@pytest.mark.slow
@pytest.mark.parametrize("region", "abc")
def test_a_replica_moves_under_a_steady_load_and_both_logs_say_why(region: str) -> None:
    world = with_queues(2)
    world.add_node(f"{region}2", region)
    world.add_queue("a b c".replace(region, f"{region}2"), used=False)
    world.drive(dict.fromkeys(world.shards[:2], 100), 6_000, 20)
    (move,) = world.moves()
    assert (move.source, move.target, move.cause) == (region, f"{region}2", BUSIER_NODE)
    assert (
        move.why
        == f"{region} has 2 replicas and 200 messages a second; {region}2 has 1 replicas and 0 messages a second"
    )
    entries = (data for _, _, message in world.sent if isinstance(message, Append) for data in message.entries)
    commands = (operation.command for data in entries for operation in decode_entry(data).operations)
    assert BUSIER_NODE in {command.cause for command in commands if isinstance(command, Note)}
    world.check_messages()


@pytest.mark.slow
def test_the_load_of_all_managers_counts_and_replicas_follow_it_when_it_shifts() -> None:
    world = CrowdedWorld()
    world.add_node("a2", "a")
    first, second, *_ = (world.add_queue(nodes) for nodes in ("a b c", "b a c", "c b a2", "a2 b c"))

    def shares_a_node(one: str, other: str) -> bool:
        return world.nodes_of(one) == world.nodes_of(other)

    world.drive({first: 100, second: 100}, 10_000)
    assert not shares_a_node(first, second)
    assert world.counts("a", "a2") == [2, 2], "an idle queue has made room"
    pair = next((one, other) for one in (first, second) for other in world.shards[2:] if shares_a_node(one, other))
    world.drive(dict.fromkeys(pair, 100), 14_000)
    assert not shares_a_node(*pair)
    assert Counter(move.cause for move in world.moves()) == {BUSIER_NODE: 2, FULLER_NODE: 2}
    world.check_messages()


@pytest.mark.slow
def test_neither_one_busy_queue_nor_a_load_that_swings_moves_anything() -> None:
    world = CrowdedWorld(after_ms=5_000)
    world.add_node("a2", "a")
    shards = [world.add_queue(nodes) for nodes in ("a b c", "a b c", "a2 b c", "a2 b c")]
    for busy in (shards[:2], shards[2:]) * 2:
        world.drive(dict.fromkeys(busy, 100), 3_000)
    world.drive({shards[0]: 200}, 9_000)
    assert not world.moves()
    assert not any("promotions/" in repr(message) for _, target, message in world.sent if target == "etcd")


def test_a_node_whose_replicas_were_replaced_gets_its_share_when_it_is_back() -> None:
    world = with_queues(4, heal_after_ms=2_000)
    world.add_node("b2", "b")
    world.crash("b")
    world.wait(lambda: world.counts("b", "b2") == [0, 4])
    world.start("b")
    world.wait(lambda: world.counts("b", "b2") == [2, 2])
    world.check_messages()


@pytest.mark.parametrize(("nodes", "used"), [("a", True), ("a b c", False)])
def test_queues_without_shadows_and_queues_that_were_never_used_move_too(nodes: str, used: bool) -> None:
    world = CrowdedWorld()
    for _ in range(4):
        world.add_queue(nodes, used=used)
    world.add_node("a2", "a")
    world.wait(lambda: world.counts("a", "a2") == [2, 2])
    world.drive(dict.fromkeys(world.shards, 2), 500)
    world.check_messages()


OBSTACLES: dict[str, Callable[[CrowdedWorld], object]] = {
    "drained": lambda world: world.put(node_drain_key("a2"), encode_record(Drain())),
    "another member is drained": lambda world: world.put(node_drain_key("c"), encode_record(Drain())),
    "another member is away": lambda world: world.crash("c"),
    "a manager is not heard": lambda world: world.unlink("m1", "m3"),
    "nearly full": lambda world: world.set_disk("a2", "low"),
    "little room": lambda world: setattr(world.nodes["a2"], "disk_free", 0.15),
    "busy": lambda world: setattr(world.nodes["a2"], "cpu", 0.8),
}


@pytest.mark.parametrize("obstacle", [*OBSTACLES, "turned off", "none"])
def test_what_keeps_replicas_where_they_are(obstacle: str) -> None:
    world = with_queues(2, after_ms=0 if obstacle == "turned off" else AFTER_MS)
    world.add_node("a2", "a")
    OBSTACLES.get(obstacle, id)(world)
    world.run(LONG_MS)
    assert len(world.moves()) == (obstacle == "none")


@pytest.mark.slow
def test_a_deep_queue_moves_only_for_load_and_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_balance, "DEEP_MESSAGES", 0)
    world = with_queues(2)
    for shard in world.shards:
        world.managers["m1"].input_now(world.managers["m1"].submit, shard, None, 0, lambda *_: None)
    world.add_node("a2", "a")
    world.run(2 * DEEP_AFTER * AFTER_MS)
    world.drive(dict.fromkeys(world.shards, 100), DEEP_AFTER * AFTER_MS)
    assert not world.moves()
    world.drive(dict.fromkeys(world.shards, 100), LONG_MS)
    assert world.counts("a", "a2") == [1, 1]
    world.check_messages()


def test_a_queue_that_only_gets_messages_is_known_to_be_deep(monkeypatch: pytest.MonkeyPatch) -> None:
    """No receive and no count has renewed its owner's summary."""
    monkeypatch.setattr(node_balance, "DEEP_MESSAGES", 5)
    world = with_queues(2)
    world.drive(dict.fromkeys(world.shards, 10), 1_000)
    world.add_node("a2", "a")
    world.run(LONG_MS)
    assert not world.moves()


def test_no_move_brings_shards_of_one_queue_together() -> None:
    world = with_queues(4)
    single = list(world.shards)
    world.add_node("a2", "a")
    for home in [world.add_queue(used=False) for _ in range(2)]:
        queue, record = world.managers["m1"].directory.queues[home[:-2]], world.record_of(home)
        other = replace(record, primary="a2", replicas=(ReplicaId(node="a2", incarnation="a21"), *record.replicas[1:]))
        layout = tuple(ShardPlace(region="a", replicas=one.replicas, state="open") for one in (record, other))
        world.put(shard_record_key(queue.shard(1)), encode_record(other))
        world.put(
            meta_key(queue.queue_id),
            encode_record(replace(queue, shards=2, layout=layout, name=f"{queue.name}.fifo")),
        )
    world.run(LONG_MS)
    assert [move.shard in single for move in world.moves()] == [True, True]


INTERRUPTIONS: dict[str, Callable[[CrowdedWorld], object]] = {
    "a2: out of reach": lambda world: world.crash("a2"),
    "a2: draining": OBSTACLES["drained"],
    "a2: disk nearly full": OBSTACLES["nearly full"],
    "a repair comes first": lambda world: world.put(node_drain_key("c"), encode_record(Drain(evacuate=True))),
}


def copying() -> CrowdedWorld:
    world = with_queues(2)
    world.add_node("a2", "a")
    world.loses = lambda source, target, message: source == "a2" and isinstance(message, Appended)
    world.wait(lambda: any(world.record_of(shard).learner for shard in world.shards))
    return world


@pytest.mark.parametrize("why", INTERRUPTIONS)
def test_a_move_is_given_up_and_its_learner_let_go(why: str) -> None:
    world = copying()
    INTERRUPTIONS[why](world)
    world.check_messages()
    assert [move.why for move in world.moves(MoveStage.GIVEN_UP)] == [why]
    assert not any(world.record_of(shard).learner for shard in world.shards)


def test_the_next_owner_brings_the_balance_if_a_manager_dies_during_a_move() -> None:
    world = copying()
    world.crash("m1")
    world.etcd.revoke(world.managers["m1"].etcd.lease)
    world.run(1_000)
    world.loses = lambda *_: False
    world.wait(lambda: world.counts("a", "a2") == [1, 1])
    world.check_messages()


def test_a_shard_that_has_moved_needs_no_more_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its record names the former node for ever, and a busy owner is woken every millisecond."""
    world = CrowdedWorld()
    shards = [world.add_queue() for _ in range(2)]
    world.add_node("b2", "b")
    world.wait(lambda: world.counts("b2") == [1])
    world.run(1_000)
    monkeypatch.delattr(repair, "next_step")
    world.drive(dict.fromkeys(shards, 2), 2_000)
    world.check_messages()


@pytest.mark.parametrize("case", ["alone", "among many", "its record is written late"])
def test_a_restored_etcd_names_only_nodes_that_the_shard_has_left(case: str) -> None:
    """The autoscaler writes the record of a shard that is younger than the backup, with its first replica set."""
    world = CrowdedWorld()
    for region in "abc":
        world.add_node(f"{region}2", region)
    for _ in range(2):
        world.add_queue()
    backup, first_record = world.etcd.backup(), world.record_of(world.shards[0])
    world.managers["m1"].core.planner.node_balance._some_shards = lambda: world.shards[:1]  # type: ignore[method-assign]
    world.wait(lambda: world.nodes_of(world.shards[0]) == "a2 b2 c2")
    world.check_messages()
    world.balance_after_ms = 0
    for name in world.managers:
        world.crash(name)
    world.etcd.restore(backup)
    if case == "its record is written late":
        world.etcd.transact(Transaction([], [Remove(shard_record_key(world.shards[0]))]))
    for name in world.managers:
        world.start(name)
    if case == "among many":
        for manager in world.managers.values():
            manager.core.cleanup.orphans._found |= {f"{number:016x}/0": {"a2"} for number in range(1_000, 11_000)}
    world.run(1_000)
    if case == "its record is written late":
        world.put(shard_record_key(world.shards[0]), encode_record(first_record))
    world.drive(dict.fromkeys(world.shards, 2), 3_000)
    assert world.nodes_of(world.shards[0]) == "a2 b2 c2"
    world.check_messages()


# --- new queues ----------------------------------------------------------------------------------------------------


def place_one(world: CrowdedWorld) -> None:
    topology = world.managers["m1"].core.topology
    best = placements(topology.sites(), 3, topology, {"a": 1.0})[0]
    world.add_queue(" ".join(site.node for site in best.sites), used=False)


def test_new_queues_are_spread_before_they_are_used_and_avoid_a_busy_node() -> None:
    world = CrowdedWorld()
    world.add_node("a2", "a")
    world.run(500)
    for _ in range(6):
        place_one(world)
    assert world.counts("a", "a2") == [3, 3]
    world.nodes["a"].cpu = 0.8
    world.run(500)
    for _ in range(2):
        place_one(world)
    assert world.counts("a", "a2") == [3, 5]
    world.etcd.transact(Transaction([], [Remove(shard_record_key(shard)) for shard in world.shards]))
    world.run(50)
    assert not +world.managers["m1"].directory.replica_counts


# --- cost ----------------------------------------------------------------------------------------------------------


def test_queues_that_have_moved_are_idle_again() -> None:
    world = with_queues(4)
    world.add_node("a2", "a")
    world.run(2 * LONG_MS)
    alarms = world.managers["m1"].alarms
    world.run(LONG_MS)
    assert (world.counts("a", "a2"), world.managers["m1"].alarms) == ([2, 2], alarms)


@pytest.mark.slow
def test_a_gap_that_no_shard_can_narrow_costs_the_same_with_many_queues() -> None:
    def cost(queues: int) -> int:
        world = CrowdedWorld()
        for _ in range(queues):
            world.add_queue(used=False)
        world.add_node("a2", "a")
        world.crash("c")
        world.run(2 * AFTER_MS)
        return lines_run(world.managers["m1"].core.planner.node_balance.tick)

    assert 0 < cost(500) < 1.5 * cost(100)


@given(st.lists(st.tuples(st.sampled_from("xyz"), st.sampled_from([0, 60, 600, 3_000, 20_000])), max_size=30))
def test_moves_come_to_an_end_whichever_is_chosen(replicas: list[tuple[str, int]]) -> None:
    shares = NodeShares(Counter(), Counter(node for node, _ in replicas))
    for node, rate in replicas:
        shares.rates[node] += rate
    for _ in range(3 * len(replicas) + 1):
        options = [
            (place, gap)
            for place, (node, rate) in enumerate(replicas)
            for cause in (FULLER_NODE, BUSIER_NODE)
            for target in "xyz"
            if shares.narrows(gap := Gap(cause, node, target), rate)
        ]
        if not options:
            return
        place, gap = options[0]
        shares.move(gap, replicas[place][1])
        replicas[place] = (gap.target, replicas[place][1])
    pytest.fail("replicas go on moving")
