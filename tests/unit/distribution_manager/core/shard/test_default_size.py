"""``--default-max-bytes-per-shard``, for a queue that is older than the setting."""

from __future__ import annotations

import pytest

from shadowq.protocol.commands import Accept, Content, Delete, OutboxMessage, Receive, Refusal, Refused, Send
from tests.simulation.cluster.sharded_world import ShardedWorld

LARGE = Content("x" * 600)
EVICTS = {
    "OnFull": "dead-letter",
    "RedrivePolicy": '{"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:dead", "maxReceiveCount": 3}',
}


def limited(shards: int = 1, **attributes: str) -> ShardedWorld:
    world = ShardedWorld(shards, **attributes)
    for manager in world.managers.values():
        manager.core.env.all_owners.default_shard_bytes_max = 1_000
    return world


def fits(world: ShardedWorld) -> bool:
    world.run(700)
    return world.ask(Send([LARGE]), manager="m2")[1] != Refused(Refusal.FULL)


@pytest.mark.parametrize("attributes", [{}, EVICTS, {"Acknowledge": "first"}])
def test_a_full_queue_refuses_sends_until_it_is_drained(attributes: dict[str, str]) -> None:
    world = limited(**attributes)
    assert [fits(world) for _ in range(3)] == [True, True, False]
    assert world.held() == [2]
    (received,) = world.ask(Receive(1, 60_000))[1].messages
    world.ask(Delete([(received.key, received.delivery)]))
    assert [fits(world) for _ in range(2)] == [True, False]


def test_each_shard_has_the_limit_and_the_attribute_overrides_it() -> None:
    world = limited(2)
    assert [fits(world) for _ in range(5)] == [True] * 4 + [False]
    world.change(MaxBytesPerShard="2000000")
    assert fits(world)


def test_a_full_queue_takes_dead_letters() -> None:
    world = limited()
    assert not all(fits(world) for _ in range(3))
    world.ask(
        Accept("source", [OutboxMessage(1, (1, 1, 0), LARGE, world.managers["m1"].core.env.clock.unix_ms(), "source")])
    )
    assert world.held() == [3]
