"""When a manager is cut off, and which requests it then refuses."""

from __future__ import annotations

import itertools
from collections.abc import Mapping

import pytest

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import (
    ManagerProcess,
    ManagerRecord,
    NodeRecord,
    ReplicaId,
    ShardRecord,
    encode_record,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Change, KeyValue
from distribution_manager.core.events import ReachChanged
from distribution_manager.core.failover.partition_detector import (
    BACK_AFTER_MS,
    BACK_AFTER_RELAPSE_MS,
    CUT_OFF_AFTER_MS,
    DOUBT_AFTER_MS,
    RELAPSE_MS,
    PartitionDetector,
)
from distribution_manager.core.limits import SHARD_LOOK_MS
from distribution_manager.core.manager_messages import Greeting, Verdict
from distribution_manager.core.metadata.etcd_cache import Directory
from shadowq.now import Now
from shadowq.protocol.commands import Content, Receive, Send, ShardKey
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, OPERATION_HOLD_MS, SILENCE_BOUND_MS
from shadowq.protocol.node_messages import Welcome
from tests.simulation.cluster.sharded_world import ShardedWorld
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])
NOTICED_MS = SILENCE_BOUND_MS + CUT_OFF_AFTER_MS + 3 * HEARTBEAT_INTERVAL_MS


class Map:
    """A manager of region a. Each letter is a region with one node; ``sets``: how many shards each replica set has."""

    def __init__(self, regions: str, sets: Mapping[str, int], staffed: str | None = None) -> None:
        self.directory = directory = Directory()
        self.env = Environment(ManagerProcess(manager="me", process_id=1), "a", directory, lambda: 1)
        self.reach = PartitionDetector(self.env)
        self.shards: dict[str, ShardKey] = {}
        self.is_deaf = False
        for name in regions:
            directory.nodes[name] = NodeRecord(node=name, region=name, address="127.0.0.1:1", incarnation="1")
        for name in regions if staffed is None else staffed:
            directory.managers[name] = ManagerRecord(
                manager=name, process_id=1, region=name, address="127.0.0.1:1", endpoint="", pid=1
            )
        for number, nodes in enumerate(nodes for nodes, count in sets.items() for _ in range(count)):
            self.shards[nodes] = f"{number:016x}/0"
            self.place(self.shards[nodes], nodes)

    def place(self, shard: ShardKey, nodes: str) -> None:
        replicas = tuple(ReplicaId(node=node, incarnation="1") for node in nodes)
        record = encode_record(ShardRecord(primary=nodes[0], replicas=replicas))
        self.directory.learn(KeyValue(shard_record_key(shard), record, self.env.now.monotonic_ms + 1))
        assert shard in self.directory.shards
        self.reach.shard_changed(shard)

    def link(self, nodes: str, **managers: str | None) -> None:
        """To these and no others. ``managers``: by region, the nodes that it says it has links to."""
        links, now_ms = self.env.links, self.env.now.monotonic_ms
        links.nodes.clear()
        links.managers.clear()
        for node in nodes:
            links.node_up(node, Welcome(1, "c", node, node, "1", 0), now_ms)
        for name, told in managers.items():
            links.manager_up(Greeting(1, "c", name, 1, name), now_ms)
            if told is not None:
                self.reach.hear(name, told)

    def run(self, duration_ms: int = NOTICED_MS, step_ms: int = HEARTBEAT_INTERVAL_MS) -> str:
        for _ in range(-(-duration_ms // step_ms)):
            now_ms = self.env.now.monotonic_ms + step_ms
            self.env.now = self.env.clock.now = Now(now_ms, now_ms)
            if not self.is_deaf:
                for link in self.env.links.nodes.values():
                    link.heard_ms = now_ms
                for other in self.env.links.managers.values():
                    other.heard_ms = now_ms
            self.reach.tick()
        return self.reach.cut_off

    def refused(self) -> set[str]:
        return {nodes for nodes, shard in self.shards.items() if self.reach.refuses(shard)}


def running(regions: str = "abc") -> Map:
    one = Map(regions, {"abc": 1})
    one.link(regions)
    assert not one.run()
    return one


@pytest.mark.parametrize(
    ("regions", "sets", "nodes", "managers", "refused"),
    [
        pytest.param("abc", {"abc": 1}, "a", {"a": "a"}, {"abc"}, id="an isolated region"),
        pytest.param("abc", {"abc": 1}, "a", {"a": None}, {"abc"}, id="... with a manager that has not said yet"),
        pytest.param("abc", {"abc": 1, "a": 9, "b": 1}, "a", {}, {"abc", "b"}, id="... with queues of its own"),
        pytest.param("abc", {}, "a", {}, set(), id="... without queues"),
        pytest.param("abc", {"abc": 1}, "ac", {"c": "abc"}, None, id="the link to b is cut"),
        pytest.param("abc", {"abc": 1}, "a", {"c": "abc"}, None, id="through another manager"),
        pytest.param("abc", {"abc": 1}, "a", {"c": None}, None, id="... that has not said yet"),
        pytest.param("abc", {"abc": 1}, "a", {"c": "c"}, {"abc"}, id="two views make no quorum"),
        pytest.param("abcde", {"abc": 1}, "ab", {"b": "ab"}, None, id="few regions with most replicas"),
        pytest.param("abcde", {"bcd": 1}, "abe", {"e": "abe"}, {"bcd"}, id="most regions with few replicas"),
        pytest.param("abcde", {"abc": 1, "cde": 9}, "ab", {"b": "ab"}, {"cde"}, id="few regions with few queues"),
        pytest.param("abc", {"c": 9, "bc": 9}, "ab", {}, None, id="all queues needed the dark region"),
        pytest.param("ab", {"ab": 1, "b": 9}, "a", {}, None, id="one of two regions is no minority"),
        pytest.param("bcd", {"bcd": 1}, "bc", {}, None, id="no node in its own region"),
        pytest.param("bcd", {"b": 1}, "", {}, {"b"}, id="... and isolated"),
        pytest.param("", {}, "", {}, None, id="no node has joined"),
    ],
)
def test_the_verdict(
    regions: str, sets: dict[str, int], nodes: str, managers: dict[str, str | None], refused: set[str] | None
) -> None:
    """``refused`` None: it is not cut off."""
    one = Map(regions, sets)
    one.link(nodes, **managers)
    assert bool(one.run()) == bool(one.reach.doubt) == (refused is not None)
    assert one.refused() == (refused or set())


def test_the_loss_of_a_minority_that_leaves_any_quorum_cuts_off_nobody_else() -> None:
    sets = ["".join(nodes) for size in (1, 2, 3) for nodes in itertools.combinations("abcde", size)]
    for few, many in itertools.permutations([*sets, "abcde"], 2):
        if any(2 * len(set(nodes) - set("de")) > len(nodes) for nodes in (few, many)):
            one = Map("abcde", {few: 1, many: 3})
            one.link("abc")
            assert not one.run(), (few, many)


def test_long_dead_nodes_do_not_count() -> None:
    one = Map("abcde", {}, staffed="ab")
    one.link("ab")
    assert not one.run()


def test_it_follows_replica_sets_that_change_or_go() -> None:
    one = Map("abcde", {"cde": 1})
    one.link("abcde")
    one.run()
    one.link("abc")
    assert one.run()
    shard = one.shards["cde"]
    one.place(shard, "bcd")
    assert not one.refused()
    one.run(HEARTBEAT_INTERVAL_MS)
    one.place(shard, "cde")
    assert one.refused()
    one.directory.changes([Change(key=shard_record_key(shard), value=None, mod_revision=1 << 40)])
    one.reach.shard_changed(shard)
    assert not one.run()


def test_a_deaf_manager_doubts_first() -> None:
    one = running()
    one.link("abc", b="abc")
    one.is_deaf = True
    assert not one.run(DOUBT_AFTER_MS + 1)
    assert one.reach.doubt
    assert not one.refused()
    assert one.run() == "it reaches no node"


def test_a_manager_that_was_stalled_does_not_doubt() -> None:
    one = running()
    one.is_deaf = True
    assert not one.run(60_000, step_ms=60_000)
    assert not one.reach.doubt


def test_links_that_come_and_go_change_the_verdict_once() -> None:
    one = running()
    for away_ms in (CUT_OFF_AFTER_MS, CUT_OFF_AFTER_MS, NOTICED_MS, HEARTBEAT_INTERVAL_MS, NOTICED_MS):
        one.link("a")
        assert bool(one.run(away_ms)) == (away_ms != CUT_OFF_AFTER_MS)
        one.link("abc")
        assert not one.refused(), "what can be served is served at once"
        one.run(BACK_AFTER_MS)
    assert not one.run(HEARTBEAT_INTERVAL_MS)
    assert [bool(event.cut_off) for event in one.env.work.events if isinstance(event, ReachChanged)] == [True, False]


@pytest.mark.parametrize(("well_ms", "back_after_ms"), [(0, BACK_AFTER_RELAPSE_MS), (RELAPSE_MS, BACK_AFTER_MS)])
def test_after_a_relapse_it_waits_longer(well_ms: int, back_after_ms: int) -> None:
    one = running()
    for nodes, duration_ms in (("a", NOTICED_MS), ("abc", NOTICED_MS + well_ms), ("a", NOTICED_MS)):
        one.link(nodes)
        assert bool(one.run(duration_ms)) == (nodes == "a")
    one.link("abc")
    assert one.run(back_after_ms)
    assert not one.run(HEARTBEAT_INTERVAL_MS)


def test_a_manager_that_starts_is_ready_with_its_first_quorum() -> None:
    one = Map("abc", {"abc": 1})
    assert one.run()
    one.link("ab")
    assert not one.run(HEARTBEAT_INTERVAL_MS)


def test_the_only_manager_refuses_only_after_a_long_outage() -> None:
    one = Map("abc", {"abc": 1}, staffed="")
    one.link("a")
    assert one.run()
    assert not one.refused()
    one.run(OPERATION_HOLD_MS)
    assert one.refused()


# --- in a cluster --------------------------------------------------------------------------------------------------


def cut_off(world: World) -> list[str]:
    return [name for name, manager in world.managers.items() if manager.core.reach.cut_off]


def separate(world: World, these: set[str], those: set[str]) -> None:
    """Silently."""
    world.loses = lambda source, target, _: bool({source, target} & these and {source, target} & those)


@pytest.mark.parametrize("owner", ["m1", "m2"])
def test_an_isolated_manager_ends_what_waits_and_refuses_what_comes(owner: str) -> None:
    world = World(managers=3)
    world.ask(Receive(1), manager=owner)
    poll = world.submit(Receive(1), wait_ms=20_000)
    world.run(50)
    separate(world, {"m1", "a"}, {"m2", "b", "m3", "c", "etcd"})
    send = world.submit(SEND)
    world.run(NOTICED_MS)
    assert cut_off(world) == ["m1"]
    assert poll == send == [(Verdict.EXPIRED, None, None)], "the outcome is unknown"
    assert world.ask(SEND, within_ms=1)[0] is Verdict.EXPIRED
    assert world.ask(SEND, manager="m2")[0] is Verdict.DONE
    broken = [("m1", peer) for peer in ("m2", "b", "m3", "c")] + list(itertools.product(("m2", "m3"), ("m1", "a")))
    for pair in broken:
        world.unlink(*pair)
    world.run(NOTICED_MS)
    separate(world, set(), set())
    for pair in broken:
        world.link(*pair)
    world.run(10_000)
    assert not cut_off(world)
    assert world.ask(SEND)[0] is Verdict.DONE


def test_a_long_poll_of_a_queue_with_several_shards_ends_too() -> None:
    world = ShardedWorld(shards=2)
    poll = world.submit(Receive(1), wait_ms=20_000)
    world.run(500)
    separate(world, {"m1", "a"}, {"m2", "b", "m3", "c", "etcd"})
    world.run(NOTICED_MS)
    assert poll == [(Verdict.EXPIRED, None, None)]
    assert world.ask(Receive(1), wait_ms=20_000, within_ms=2 * SHARD_LOOK_MS)[0] is Verdict.EXPIRED


def test_managers_tell_each_other_that_they_have_no_quorum() -> None:
    world = World(managers=3)
    world.ask(SEND)
    world.crash("b")
    world.crash("c")
    world.run(NOTICED_MS)
    assert cut_off(world) == ["m1", "m2", "m3"]


@pytest.mark.parametrize(
    ("these", "those"),
    [({"m1", "a"}, {"m2", "b"}), ({"m1", "m2", "m3"}, {"etcd"}), ({"m1"}, {"a", "b", "c"})],
    ids=["one link", "etcd", "all nodes of one manager"],
)
def test_failures_that_cut_off_nobody(these: set[str], those: set[str]) -> None:
    world = World(managers=3)
    world.ask(SEND, manager="m3")
    separate(world, these, those)
    world.run(2 * NOTICED_MS)
    assert not cut_off(world)
    assert world.ask(SEND)[0] is Verdict.DONE
