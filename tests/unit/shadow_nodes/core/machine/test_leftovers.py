"""A Tick that would free only a little memory comes late. No other Tick does."""

from __future__ import annotations

import pytest

from shadow_nodes.core.machine.state import LEFTOVER_BYTES_MAX, LEFTOVER_KEPT_MS_MAX
from shadowq.protocol.commands import Export, Recall, Receive, Tick, Upgrade
from shadowq.protocol.limits import SESSION_IDLE_MS
from tests.unit.shadow_nodes.core.machine.machine_driver import START_MS, Shard

DELAY_MS = 3_600_000


def used_once(**settings):
    shard = Shard(**settings)
    shard.machine._state.outbox.id = 5 * LEFTOVER_KEPT_MS_MAX + DELAY_MS
    shard.do(Upgrade(3))
    shard.send("a" * 5_000)
    shard.do(Receive(1))
    return shard


def test_a_few_leftovers_are_freed_late_also_after_a_restart():
    shard = used_once()
    shard.restart()
    shard.now = shard.summary().next_tick_ms
    assert shard.now == START_MS + SESSION_IDLE_MS + DELAY_MS
    shard.do(Tick())
    assert shard.summary().next_tick_ms == START_MS + shard.machine.settings.retention_ms


def test_messages_expire_on_time():
    assert used_once(retention_ms=600_000).summary().next_tick_ms == START_MS + 600_000


MORE = {
    "results": lambda shard: [shard.send("b") for _ in range(40)],
    "contents": lambda shard: (shard.send(*["b" * (LEFTOVER_BYTES_MAX // 10)] * 10), shard.do(Receive(10))),
    "an export": lambda shard: (shard.send("b" * 3_000), shard.do(Export(0, 10))),
    "a bar": lambda shard: shard.do(Recall(b"x" * 12, 2)),
}


@pytest.mark.parametrize("what", MORE)
def test_more_leftovers_are_freed_on_time(what):
    shard = used_once()
    MORE[what](shard)
    assert shard.summary().next_tick_ms == START_MS + SESSION_IDLE_MS
