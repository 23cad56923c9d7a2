"""A client's retry meets the earlier attempts of its call, whichever managers and shards they went to."""

from __future__ import annotations

import random

import pytest

from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.shard import attempt_bars
from shadow_nodes.core.machine import Machine
from shadowq.protocol.commands import (
    FINGERPRINT_BYTES,
    UNNUMBERED,
    Batch,
    Content,
    Recall,
    Receive,
    Refusal,
    Refused,
    Send,
    Sent,
)
from shadowq.protocol.node_messages import Answered, Applied
from tests.simulation.cluster.sharded_world import ShardedWorld, bodies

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


@pytest.mark.parametrize("acknowledge", ["majority", "first"])
@pytest.mark.parametrize("then", ["nothing", "takeover", "no list", "overflow"])
def test_the_commit_does_not_acknowledge_a_fenced_send(
    acknowledge: str, then: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if then == "overflow":
        monkeypatch.setattr(attempt_bars, "BARS_MAX", 0)
    if then == "no list":  # as if the answer were lost
        monkeypatch.setattr(Machine, "barred_calls", lambda _: None)
    world = ShardedWorld(1, Acknowledge=acknowledge)
    world.ask(Recall(CALL, 0, 1))
    if then in ("takeover", "no list"):
        world.crash("m1")
        world.ask(None, manager="m2", within_ms=15_000)
    world.run(500)
    assert send(world, "m2", 1) == (Verdict.DONE, Sent([Refusal.RETRIED]))


def test_other_sends_need_no_result_beside_an_inherited_fence() -> None:
    world = ShardedWorld(1)
    world.ask(Recall(b"o" * FINGERPRINT_BYTES, 0, 1))
    world.crash("m1")
    world.ask(None, manager="m2", within_ms=15_000)
    world.run(500)
    world.loses = lambda source, target, message: isinstance(message, Applied | Answered)
    assert send(world, "m2", 1) == STORED


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("seed", range(4))
def test_attempts_in_any_order_store_what_is_acknowledged_once(shards: int, seed: int) -> None:
    """Some retries get no further than their Recall. In half of the runs, the home shard's owner dies."""
    world, chance, crashes = ShardedWorld(shards), random.Random(seed), bool(seed % 2)
    clients = [(1, 2, 3), (1, 2, 2), (UNNUMBERED,) * 3, (UNNUMBERED, UNNUMBERED, 2)]
    if shards == 1 and not crashes:
        clients += [(1, 1, 1), (1, UNNUMBERED, 2)]
    managers, answers = ["m1", "m2", "m3"], []
    for number in range(24):
        call = bytes([1 + number]) * FINGERPRINT_BYTES
        for place, attempt in enumerate(chance.sample(chance.choice(clients), 3)):
            if crashes and (number, place) == (12, 1):
                world.crash(managers.pop(0))
            if attempt > 1 and chance.random() < 0.5:
                world.submit(Recall(call, 0, 1), manager=chance.choice(managers))
            else:
                command = Send([Content(str(number))], calls=call, attempt=attempt)
                answers.append((str(number), world.submit(command, manager=chance.choice(managers))))
            world.run(chance.choice([0, 10, 50, 200]))
    world.run(5_000)
    replicas = world.nodes["a"].core.replicas
    stored = [one.content.body for shard in world.stored.shard_keys for one in replicas[shard].machine.browse()]
    acknowledged = {
        body
        for body, got in answers
        for verdict, result, _ in got
        if verdict is Verdict.DONE and result not in (Sent([Refusal.RETRIED]), Refused(Refusal.RETRIED))
    }
    assert set() < acknowledged <= set(stored)
    assert len(stored) == len(set(stored))
