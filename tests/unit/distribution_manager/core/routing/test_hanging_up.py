"""A client that hangs up from a long poll takes no messages any more: the next consumer gets them at once."""

from __future__ import annotations

from typing import Any

import pytest

from distribution_manager.core.manager_messages import Verdict
from shadowq.protocol.commands import Batch, Content, Receive, Send
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import World


def poll(world: World, manager: str) -> Any:
    """Returns the poll, for ``hang_up``."""
    polls: list[Any] = []
    core = world.managers[manager].core

    def begin() -> None:
        polls.append(core.receive(SHARD, Receive(1, 30_000), 20_000, lambda *_: None))

    world.managers[manager].step(begin)
    return polls[0]


def received(world: World) -> list[str]:
    verdict, batch, _ = world.ask(Receive(10, 30_000))
    assert verdict is Verdict.DONE
    assert isinstance(batch, Batch)
    return [message.content.body for message in batch.messages]


@pytest.mark.parametrize("manager", ["m1", "m2"])
def test_a_poll_whose_client_has_hung_up_takes_no_messages(manager: str) -> None:
    """m1 owns the queue, m2 forwards to it."""
    world = World(managers=2)
    assert received(world) == []
    begun = poll(world, manager)
    world.run(100)
    world.managers[manager].step(begun.hang_up)
    world.run(100)
    world.ask(Send([Content("a")]))
    assert received(world) == ["a"]
    world.run(3_000)
    assert world.managers["m1"].core.router.open_requests == 0


def test_polls_of_a_manager_that_dies_take_no_messages() -> None:
    world = World(managers=2)
    assert received(world) == []
    poll(world, "m2")
    world.run(100)
    world.crash("m2")
    world.run(100)
    world.ask(Send([Content("a")]))
    assert received(world) == ["a"]


def test_a_poll_goes_on_when_only_the_link_to_the_owner_breaks() -> None:
    world = World(managers=2)
    answers = world.submit(Receive(1, 30_000), wait_ms=5_000, manager="m2")
    world.run(100)
    world.unlink("m2", "m1")
    world.run(500)
    world.link("m2", "m1")
    world.ask(Send([Content("a")]))
    world.run(2_000)
    ((verdict, batch, _),) = answers
    assert verdict is Verdict.DONE
    assert isinstance(batch, Batch)
    assert [message.content.body for message in batch.messages] == ["a"]
