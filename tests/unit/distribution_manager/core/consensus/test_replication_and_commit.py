"""How replicas follow the owner's log, and which of them count."""

from __future__ import annotations

import copy
from itertools import product
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

import pytest

from distribution_manager.core.consensus.replication_and_commit import FollowerState, Replication, _Ballot
from distribution_manager.core.environment import Environment
from distribution_manager.core.link_health.links import Links
from distribution_manager.core.manager_messages import Verdict
from shadowq.now import Now
from shadowq.protocol.commands import Content, Send
from shadowq.protocol.node_messages import (
    Appended,
    Fenced,
    Learn,
    Position,
    Token,
    ToNode,
)
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World

SEND = Send([Content("body")])

TOKEN = Token(3, 7)


class FakeEnvironment:
    """All nodes are linked. a is the nearest. ``sources``: the nodes that followers were asked to copy from."""

    now = Now(1_000, 1_000)

    def __init__(self) -> None:
        self.sources: list[str] = []
        self.links = Links(Mock(), "here", Mock(), Mock(), self.send)
        self.links.linked, self.links.distance_ms = lambda node: True, ord

    def address(self, node: str) -> str:
        return node

    def send(self, node: str, message: ToNode) -> None:
        if isinstance(message, Learn):
            self.sources.append(message.source)

    def send_deferred(self, node: str) -> None:
        pass


def fenced(seq: int) -> Fenced:
    position = Position(2, seq, 0)
    return Fenced(SHARD, TOKEN, "1", position, position, 0, 0)


def test_if_a_source_sends_nothing_another_one_is_chosen() -> None:
    env = FakeEnvironment()
    replication = Replication(SHARD, TOKEN, cast("Environment", env), Position(2, 100, 0), [])
    for node in "abc":
        replication.follow(node)
    replication.fenced("a", fenced(100))
    replication.fenced("b", fenced(100))
    for _ in range(3):  # c reports each time that it has received nothing
        replication.fenced("c", fenced(0))
    assert env.sources == ["a", "b", "a"]
    replication.appended("c", Appended(SHARD, TOKEN, 50))
    assert env.sources == ["a", "b", "a", "a"], "a has sent something, so it stays the source"


def test_a_replica_catches_up_under_steady_load() -> None:
    """P6: a learning replica must reach the entries that the owner still keeps, although new ones keep coming."""
    world = World(delays={("m1", "c"): 20})
    large = Send([Content("x" * 200_000)])
    for _ in range(20):
        world.ask(large)
    world.replace_store("c")
    owner = world.managers["m1"]
    for _ in range(1_500):
        world.submit(SEND)
        world.run(2)
        if owner.leader(SHARD).replication.followers["c"].state is FollowerState.STREAMING:
            break
    else:
        raise AssertionError("it never keeps up")
    world.run(2_000)
    assert {replica.incarnation for replica in world.record.replicas} == {"a1", "b1", "c2"}


def test_a_replica_with_another_history_does_not_vote() -> None:
    """c's disk is restored to an older state, and a dies. So b and c continue without entries that a and c had
    acknowledged.

    When a returns, it has committed other entries than the owner. It must not count as a holder of the owner's log.
    """
    world = World()
    world.ask(SEND)
    world.crash("b")
    backup = copy.deepcopy(world.nodes["c"].store)
    for _ in range(20):
        world.ask(SEND)
    world.run(1_000)
    world.crash("c")
    world.crash("a")
    backup.identity = world.nodes["c"].store.identity  # it was set back by seconds, which its age does not show
    world.nodes["c"].store = backup
    world.start("b")
    world.start("c")
    owner = world.managers["m1"]
    owner.step(owner.owners[SHARD].lose)
    assert world.ask(SEND, within_ms=9_000)[0] is Verdict.DONE
    world.start("a")
    world.run(3_000)
    assert owner.leader(SHARD).replication.followers["a"].matched == 0
    replica = world.nodes["a"].core.replicas[SHARD]
    assert replica.machine.messages() == 20, "as many as it knew to be committed when it died"
    assert "another history" in replica.quarantined
    world.crash("b")
    answers = world.submit(SEND)
    world.run(5_000)
    assert answers == [], "c alone is no quorum"


@pytest.mark.parametrize(("followers", "needed"), [(2, 2), (3, 2), (3, 3), (5, 3)])
def test_a_ballot_holds_what_enough_followers_hold(followers, needed):
    for matched in product(range(3), repeat=followers):
        ballot = _Ballot([SimpleNamespace(matched=seq) for seq in matched], needed)
        assert ballot.held() == max(seq for seq in range(3) if sum(one >= seq for one in matched) >= needed)
