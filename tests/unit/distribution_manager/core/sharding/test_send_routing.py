"""Which shard of a standard queue takes a task."""

from __future__ import annotations

import pytest

from shadowq.protocol.commands import FINGERPRINT_BYTES, Content, Refusal, Refused, Sent, Submit, TaskOffer
from shadowq.protocol.tasks import ANY_SHARD_KEY_PREFIX, TaskOptions
from tests.simulation.cluster.sharded_world import ShardedWorld

CALL = b"c" * FINGERPRINT_BYTES


def task(group_id="", **options):
    return Content("x", group_id=group_id, task=TaskOptions(**options))


def test_a_task_goes_to_the_near_shard_unless_its_batch_must_meet_others():
    world = ShardedWorld()
    for free in task(priority=5), task(delay_ms=60_000), task(unique_key=ANY_SHARD_KEY_PREFIX + "k"):
        world.ask(Submit([free]), manager="m3")
    assert world.held() == [0, 0, 3]
    for bound in task(name="n"), task(unique_key="k"), task("tenant"):
        world.ask(Submit([task(), bound]), manager="m3")
    assert world.held() == [6, 0, 3]


def test_a_key_for_any_shard_holds_within_each():
    world = ShardedWorld()
    for manager in "m2", "m3", "m3":
        world.ask(Submit([task(unique_key=ANY_SHARD_KEY_PREFIX + "k")]), manager=manager)
    assert world.held() == [0, 1, 1]


def test_a_retry_in_another_region_finds_the_task():
    world = ShardedWorld()
    first = world.ask(Submit([task()], calls=CALL), manager="m3")[1]
    assert world.ask(Submit([task()], calls=CALL, attempt=2), manager="m2")[1] == first
    assert world.held() == [0, 0, 1]


@pytest.mark.parametrize("late_at", ["m1", "m3"])
def test_a_first_attempt_after_its_retry_stores_no_task(late_at):
    world = ShardedWorld()
    world.ask(Submit([task()], calls=CALL, attempt=2), manager="m2")
    assert world.ask(Submit([task()], calls=CALL), manager=late_at)[1] == Sent([Refusal.RETRIED])
    assert world.held() == [0, 1, 0]


def test_a_full_shard_passes_a_task_on():
    world = ShardedWorld(MaxMessagesPerShard="10")
    for count in 10, 1:
        world.ask(Submit([task()] * count), manager="m3")
    assert world.held() == [0, 1, 10]


@pytest.mark.slow
def test_a_closed_shard_refuses_tasks_and_keeps_delayed_ones():
    world = ShardedWorld()
    world.ask(Submit([task(delay_ms=20_000)]), manager="m3")
    world.change(Shards="1")
    world.reach("open", "idle", "closed")
    results = []
    world.managers["m3"].submit(
        world.stored.shard(2), TaskOffer([task()]), 0, lambda *answer: results.append(answer[2])
    )
    world.run(20_000)
    assert results == [Refused(Refusal.CLOSED)]
    assert world.take("m1", 10) == ["x"]
