"""The count of recent receives, against a list of all of them."""

from __future__ import annotations

import random

import pytest

from shadow_nodes.core.machine.tasks.fairness_and_rate_limits import RATE_STEP_MS, RATE_STEPS, ConsumerLoad
from shadowq.protocol.commands import Content, Purge, Receive, Submit, Tick, Upgrade
from shadowq.protocol.tasks import Limits, TaskRules
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, bodies


@pytest.mark.parametrize(("receives", "period_ms"), [(1, 5_000), (20, 60_000), (200, 1_000), (300, 86_400_000)])
def test_no_period_has_more_receives_than_its_limit_and_none_is_held_back_for_long(receives, period_ms):
    limits, load, chance = Limits(0, receives, period_ms), ConsumerLoad(), random.Random(1)
    late_ms = RATE_STEP_MS + (period_ms // RATE_STEPS if receives > RATE_STEPS else 0)
    now_ms, times_ms = 10**9, []
    while len(times_ms) < 4 * receives + 20:
        now_ms += chance.randrange(period_ms // receives)
        room = load.room(limits, now_ms)
        most, least = (receives - sum(one > now_ms - period_ms - ms for one in times_ms) for ms in (0, late_ms))
        assert least <= room <= most
        assert len(load.recent) <= RATE_STEPS + 2
        if room:
            load.count_receive(limits, now_ms)
            times_ms.append(now_ms)
        else:
            more_ms = load.more_room_ms(limits, now_ms)
            assert load.room(limits, more_ms - 1) == 0 < load.room(limits, more_ms)
    assert load.room(Limits(0, 5), now_ms + 1_000 + RATE_STEP_MS) == 5


@pytest.mark.parametrize("fifo", [False, True])
@pytest.mark.parametrize(("version", "at_once"), [(5, ["a", "b"]), (6, ["b"])])
def test_a_purge_keeps_the_rate_of_a_group(fifo, version, at_once):
    rules = TaskRules(group_limits=Limits(0, 1, 60_000))
    shard = Shard(fifo=fifo, content_based_deduplication=True, rules=rules)
    shard.do(Upgrade(version))
    shard.do(Submit([Content("first", group_id="a")]))
    assert bodies(shard.do(Receive(10))) == ["first"]
    shard.do(Purge())
    shard.restart()
    shard.do(Submit([Content(name, group_id=name) for name in "ab"]))
    assert bodies(shard.do(Receive(10))) == at_once
    shard.now += 61_000
    shard.do(Tick())
    assert "a" in bodies(shard.do(Receive(10)))
