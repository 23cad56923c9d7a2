"""Which replicas the status calls behind."""

from __future__ import annotations

import msgspec
import pytest

from distribution_manager.admin.api import _replica
from shadowq.protocol.commands import Content, Send
from shadowq.protocol.limits import LAG_MAX, LAG_MS_MAX
from shadowq.protocol.node_messages import Append, Inspect, Inspected, Inspection
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])


@pytest.fixture
def world() -> World:
    """The queue has long been idle. From now on, c gets no appends."""
    made = World()
    made.ask(SEND)
    made.run(5 * LAG_MS_MAX)
    made.loses = lambda source, target, message: target == "c" and isinstance(message, Append)
    return made


def inspect(world: World) -> dict[str, Inspection]:
    manager = world.managers["m1"]
    for node in "abc":
        manager.step(manager.core.env.send, node, Inspect(0, [SHARD]))
    world.run(10)
    return {node: message.shards[0] for node, _, message in world.sent if isinstance(message, Inspected)}


def behind(seen: dict[str, Inspection]) -> list[str]:
    return [node for node in seen if _replica(node, seen)["behind"]]


def test_what_counts_is_the_age_of_the_first_missing_entry(world: World) -> None:
    world.ask(SEND)
    world.run(LAG_MS_MAX // 2)
    assert behind(inspect(world)) == []
    for _ in range(6):
        world.ask(SEND)
        world.run(LAG_MS_MAX // 2)
        assert behind(inspect(world)) == ["c"]


def test_the_end_of_a_short_burst_stays_due(world: World) -> None:
    loses, world.loses = world.loses, lambda *_: False
    world.ask(SEND)
    world.loses = loses
    world.ask(SEND)
    world.run(LAG_MS_MAX)
    assert behind(inspect(world)) == ["c"]
    world.ask(SEND)
    world.run(LAG_MS_MAX // 2)
    assert behind(inspect(world)) == ["c"]


def test_an_answer_from_a_moment_ago_is_not_behind(world: World) -> None:
    world.loses = lambda *_: False
    for _ in range(6):
        earlier = inspect(world)["c"]
        world.ask(SEND)
        world.run(LAG_MS_MAX // 2)
        assert behind(inspect(world) | {"c": earlier}) == []


def test_a_replica_that_lacks_only_a_commit_notice_is_not_behind(world: World) -> None:
    world.loses = lambda source, target, message: target == "c" and isinstance(message, Append) and not message.entries
    world.ask(SEND)
    world.run(LAG_MS_MAX)
    seen = inspect(world)
    assert (_replica("c", seen)["lag"], behind(seen)) == (1, [])


def test_nodes_of_release_0_3_are_judged_by_entries(world: World) -> None:
    fields = msgspec.to_builtins(inspect(world)["c"])[: Inspection.__struct_fields__.index("due_seq")]
    old = msgspec.convert(fields, Inspection)
    for lag, expected in ((LAG_MAX - 1, []), (LAG_MAX, ["c"])):
        ahead = msgspec.structs.replace(old, committed_seq=old.applied_seq + lag, applied_seq=old.applied_seq + lag)
        assert behind({"a": ahead, "c": old}) == expected
