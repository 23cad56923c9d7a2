"""The reasons for takeovers and for changes of the record, which an owner writes into its log."""

from __future__ import annotations

import msgspec

from distribution_manager.core import change_reasons
from shadowq.protocol.commands import NO_REPLICA_SET, Content, Note, Open, Send, decode_entry
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.node import Node
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])


def audit(node: Node) -> list[Open | Note]:
    """Committed audit entries of a node's log."""
    entries = node.core.log_for(SHARD, 0) or []
    commands = [operation.command for item in entries for operation in decode_entry(item.data).operations]
    found = [command for command in commands if isinstance(command, Open | Note)]
    assert all(item.replica_set.version == item.version for item in found), "replicas remember the right set"
    return [msgspec.structs.replace(item, replica_set=NO_REPLICA_SET) for item in found]


def test_a_promotion_and_the_handoff_after_it_are_logged() -> None:
    world = World(managers=2)
    world.ask(SEND)
    world.managers["m1"].promote(SHARD, "b", "because")
    world.run(1_000)
    world.ask(SEND)
    world.run(100)
    nodes = ["a", "b", "c"]
    assert audit(world.nodes["c"]) == [
        Open("m1", change_reasons.GONE, "a", nodes, 1),
        Note("because", "a", "b", nodes, nodes, 1),
        Open("m2", change_reasons.HANDOFF, "b", nodes, 1),
    ]


def test_a_takeover_and_a_failed_primary_are_logged() -> None:
    world = World(managers=2)
    world.ask(SEND)
    world.crash("m1")
    world.ask(SEND, manager="m2", within_ms=5_000)
    world.crash("a")
    world.run(2_000)
    world.ask(SEND, manager="m2")
    world.run(100)
    _, taken, promoted = audit(world.nodes["c"])
    assert taken == Open("m2", change_reasons.GONE, "a", ["a", "b", "c"], 1)
    assert isinstance(promoted, Note)
    assert (promoted.cause, promoted.primary_before) == (change_reasons.FAILURE, "a")
    assert promoted.primary in {"b", "c"}


def test_a_replaced_store_is_logged() -> None:
    world = World()
    world.ask(SEND)
    world.replace_store("c")
    world.run(3_000)
    world.ask(SEND)
    world.run(100)
    nodes = ["a", "b", "c"]
    assert audit(world.nodes["a"])[1:] == [
        Note(change_reasons.UNSETTLED, "a", "a", nodes, nodes, 1),
        Note(change_reasons.NEW_STORE, "a", "a", nodes, nodes, 2),
    ]
