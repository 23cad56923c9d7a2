"""A client's retry meets the earlier attempts of its call, whichever managers and shards they went to."""

from __future__ import annotations

import pytest

from distribution_manager.core.cluster.manager_messages import Verdict
from shadowq.protocol.commands import FINGERPRINT_BYTES, Batch, Content, Receive, Refusal, Refused, Send, Sent
from tests.cluster.sharded_world import ShardedWorld, bodies

CALL = b"c" * FINGERPRINT_BYTES
STORED = (Verdict.DONE, None)


def send(world: ShardedWorld, manager: str, attempt: int) -> tuple[Verdict, object]:
    return world.ask(Send([Content("x")], calls=CALL, attempt=attempt), manager=manager, within_ms=15_000)[:2]


def first_id(world: ShardedWorld, manager: str) -> object:
    _, result = send(world, manager, 2)
    assert isinstance(result, Sent)
    assert isinstance(result.messages[0], tuple)
    return result.messages[0][1]


def test_a_retry_in_another_region_gets_the_first_id() -> None:
    world = ShardedWorld()
    assert send(world, "m3", 1) == STORED
    ids = {first_id(world, manager) for manager in ("m1", "m2", "m3")}
    assert world.held() == [0, 0, 1]
    batch = world.ask(Receive(10), manager="m3")[1]
    assert isinstance(batch, Batch)
    assert {one.message_id for one in batch.messages} == ids


@pytest.mark.parametrize("late_at", ["m1", "m2", "m3"])
def test_a_first_attempt_that_comes_after_its_retry_stores_nothing(late_at: str) -> None:
    world = ShardedWorld()
    assert send(world, "m2", 2) == STORED
    send(world, late_at, 1)
    assert world.held() == [0, 1, 0]


@pytest.mark.parametrize("apart_ms", [0, 60, 150, 250])
def test_retries_at_the_same_time_store_one_message(apart_ms: int) -> None:
    world = ShardedWorld()
    world.submit(Send([Content("x")], calls=CALL, attempt=2), manager="m3")
    world.run(apart_ms)
    send(world, "m2", 3)
    assert sum(world.held()) == 1


def test_a_shard_that_has_become_idle_still_answers_for_its_sends() -> None:
    world = ShardedWorld(MessageRetentionPeriod="5")
    send(world, "m3", 1)
    world.change(Shards="1")
    world.reach("open", "idle", "idle")
    first_id(world, "m1")
    assert world.held() == [0, 0, 0]


def test_a_shard_that_opens_after_a_retry_bars_the_first_attempt() -> None:
    world = ShardedWorld(1)
    assert send(world, "m2", 2) == STORED
    world.change(Shards="3")
    world.reach("open", "open", "open")
    assert send(world, "m3", 1) == (Verdict.DONE, Sent([Refusal.RETRIED]))
    assert world.held() == [1, 0, 0]


def test_a_retry_finds_room_outside_a_full_home_shard() -> None:
    world = ShardedWorld(MaxMessagesPerShard="10")
    world.ask(Send([Content("full")] * 10), manager="m1")
    assert send(world, "m1", 2) == STORED
    first_id(world, "m3")
    assert world.held() == [10, 1, 0]


def test_a_retry_fails_while_a_shard_cannot_say_whether_it_has_the_message() -> None:
    world = ShardedWorld()
    silent = world.stored.shard(2)
    world.loses = lambda source, target, message: getattr(message, "shard", None) == silent
    assert send(world, "m1", 2) == (Verdict.EXPIRED, None)
    assert world.held() == [0, 0, 0]


def test_a_retry_is_known_after_its_owner_has_died() -> None:
    world = ShardedWorld(1)
    send(world, "m1", 1)
    world.crash("m1")
    first_id(world, "m2")
    assert world.held() == [1]


@pytest.mark.parametrize("shards", [1, 3])
def test_a_retried_receive_gets_the_same_deliveries_without_waiting(shards: int) -> None:
    world = ShardedWorld(shards)
    world.give("m3", "x", "y")
    first = world.ask(Receive(10, 60_000, calls=CALL), manager="m3")[1]
    again = world.ask(Receive(10, 60_000, calls=CALL, attempt=2), 20_000, manager="m2")[1]
    assert isinstance(first, Batch)
    assert isinstance(again, Batch)
    assert again.messages == first.messages != []


@pytest.mark.parametrize("shards", [1, 3])
def test_earlier_attempts_that_still_wait_take_no_messages_from_a_retry(shards: int) -> None:
    world, waiting = ShardedWorld(shards), []
    for attempt, manager in enumerate(("m1", "m2", "m3"), 1):
        waiting.append(world.submit(Receive(10, 60_000, calls=CALL, attempt=attempt), 20_000, manager))
        world.run(500)
    world.give("m1", "x")
    world.run(1_500)
    assert bodies(waiting[2][0]) == ["x"]
    assert {answer[1] for answers in waiting[:2] for answer in answers} == {Refused(Refusal.RETRIED)}


@pytest.mark.parametrize("shards", [1, 3])
def test_a_retried_receive_that_has_reached_no_shard_fails(shards: int) -> None:
    """Its manager is back right afterwards. If it went on, the first attempt could take messages that nobody gets."""
    world = ShardedWorld(shards)
    world.give("m1", "x")
    refusals = iter([True] * shards)
    world.managers["m2"].core.router.refuses = lambda shard: next(refusals, False)
    assert world.ask(Receive(10, 60_000, calls=CALL, attempt=2), manager="m2")[:2] == (Verdict.EXPIRED, None)
