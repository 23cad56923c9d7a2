"""A consumer beside a shadow gets no stand-in for a lost message."""

from __future__ import annotations

from itertools import product

import pytest

from distribution_manager.core.manager_messages import Reply, Verdict
from shadowq.protocol.commands import Configure, Content, Receive, Send, Settings
from shadowq.protocol.node_messages import Delegate, Pong
from tests.simulation.cluster.cluster import SHARD
from tests.unit.distribution_manager.core.consensus.test_delegations import REGIONS, TRIP_MS, bodies, sent
from tests.unit.shadow_nodes.core.test_repairs import Backlog, real_files

__all__ = ["real_files"]


def distant_backlog(size_bytes: int = 200, name: str = "q") -> Backlog:
    """Message 4 of 10 is lost. m1 owns the shard, and m2 is beside node b."""
    delays = {(one, other): TRIP_MS // 2 for one, other in product(REGIONS, REGIONS) if REGIONS[one] != REGIONS[other]}
    world = Backlog(10, size_bytes, name, managers=3, delays=delays)
    world.flip("abc", 4)
    world.scrub()
    return world


@pytest.mark.parametrize(("name", "withheld"), [("q", {4}), ("q.fifo", {4, 6, 8})])
def test_a_shadow_delivers_no_stand_in(name: str, withheld: set[int]) -> None:
    world = distant_backlog(name=name)
    answer = world.ask(Receive(10, 30_000), manager="m2", within_ms=5_000)
    assert sent(world, Delegate)
    assert sorted(bodies(answer)) == [body for number, body in enumerate(world.bodies) if number not in withheld]


def test_nobody_waits_for_a_late_shadow_that_would_not_deliver() -> None:
    """Without the lost message, so large a result would be left to b."""
    world = distant_backlog(10_000)
    world.loses = lambda source, target, message: (source, target) == ("b", "m1") and isinstance(message, Pong)
    while not world.managers["m1"].leader(SHARD).replication.is_held("b"):
        for _ in range(4):
            world.submit(Send([Content("y" * 250_000)]))
        world.run(TRIP_MS)
    answer = world.ask(Receive(10, 30_000), manager="m2", within_ms=5_000)
    assert sorted(bodies(answer)) == world.bodies[:4] + world.bodies[5:]
    assert Verdict.DELEGATED not in [reply.verdict for reply in sent(world, Reply)]


def test_a_delegated_receive_that_makes_a_dead_letter_is_repeated_before_anything_is_withheld() -> None:
    """The owner cannot know before then that the shadow has delivered none of these messages."""
    world = distant_backlog()
    world.ask(Configure(Settings(version=99, max_receive_count=1, dead_letter_queue="dlq")))
    world.ask(Receive(1, 0))
    answer = world.ask(Receive(10, 30_000), manager="m2", within_ms=5_000)
    assert sorted(bodies(answer)) == world.bodies[1:4] + world.bodies[5:]
    assert [reply.verdict for reply in sent(world, Reply)] == [Verdict.DELEGATED, Verdict.DONE]
