"""What a replica tells ``shadowq doctor`` about its consumers."""

from __future__ import annotations

from shadow_nodes.core.machine.diagnostics.late_deletes import LATE_APART_MS, LATE_DELETES_MIN, LATE_WITHIN_MS
from shadowq.protocol.commands import Delete, Receive, Tick
from shadowq.protocol.tasks import TaskRules
from tests.unit.shadow_nodes.core.machine.machine_driver import handles
from tests.unit.shadow_nodes.core.machine.tasks.test_task_edges import upgraded


def test_late_deletes_count_while_they_are_recent_and_frequent() -> None:
    shard = upgraded()
    for pause_ms in [0] * 10 + [LATE_APART_MS] * (LATE_DELETES_MIN - 1):  # one stall is not enough
        shard.now += pause_ms
        assert not shard.machine.consumption(shard.now).late_deletes
        shard.send("slow")
        first = shard.do(Receive(visibility_timeout_ms=0))
        shard.do(Receive())
        shard.do(Delete(handles(first)))
    assert shard.machine.consumption(shard.now).late_deletes
    assert not shard.machine.consumption(shard.now + LATE_WITHIN_MS).late_deletes
    for _ in range(300):
        shard.send("quick")
        shard.do(Delete(handles(shard.do(Receive()))))
    assert not shard.machine.consumption(shard.now).late_deletes


def test_a_backoff_hides_no_message_at_which_consumers_fail() -> None:
    shard = upgraded(rules=TaskRules(backoff_ms=60_000))
    shard.send("1/0")
    shard.do(Receive(visibility_timeout_ms=1))
    shard.now += 1_000
    shard.do(Tick())
    assert shard.machine.consumption(shard.now).deliveries == 1
