"""The command Restore: what source and target know of each other afterwards, also after a restart."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from shadow_nodes.core.machine.tasks.timers import WORK_PER_ENTRY
from shadowq.protocol.commands import (
    Accept,
    Content,
    Delete,
    Entry,
    Export,
    Operation,
    OutboxMessage,
    Receive,
    Restore,
    Session,
    Submit,
    Tick,
    Upgrade,
    outbox_name,
    shard_key,
)
from shadowq.protocol.tasks import Action, TaskOptions, TaskRules
from tests.unit.shadow_nodes.core.machine.machine_driver import START_MS, Shard, bodies, handles

OLD, NEW = shard_key(1, 0), shard_key(2, 0)
HOUR_MS = 3_600_000


class Saved(Shard):
    """A shard whose backup is ten hours old when it is restored."""

    offset_ms = 0

    def entry(self, operations: list[Operation], sessions: list[Session]) -> Entry:
        self.offset_ms += 10 * HOUR_MS * isinstance(operations[0].command, Restore)
        return replace(super().entry(operations, sessions), unix_offset_ms=self.offset_ms)

    def submit(self, body: str, options: TaskOptions, count: int = 1, group_id: str = "") -> None:
        contents = [Content(body, group_id=group_id, deduplication_id=f"{body}{n}", task=options) for n in range(count)]
        self.do_all(Upgrade(2), Submit(contents))


@pytest.mark.parametrize(("cut", "arrived"), [("same", ["a", "b"]), ("other", ["a", "a", "b"])])
def test_a_target_knows_a_source_only_if_both_are_of_one_cut(cut: str, arrived: list[str]) -> None:
    source, target = Shard(max_receive_count=1, dead_letter_queue="dead"), Shard()
    for shard in (source, target):
        shard.do(Upgrade(2))
    source.send("a", "b")
    source.do_all(Receive(10, 0), Receive(10, 0))
    target.do(Accept(outbox_name(OLD, source.summary().outbox_id), list(source.machine.read_outbox(0, 1))))
    commands = Restore(OLD, "same", {"dead": "dead-2"}, "jobs-2"), Restore(shard_key(3, 0), cut)
    for shard, command in zip((source, target), commands, strict=True):
        shard.restart()
        shard.do(command)
        shard.restart()
    waiting = list(source.machine.read_outbox(0, 10))
    assert [message.target for message in waiting] == ["dead-2", "dead-2"]
    for _ in range(2):
        target.do(Accept(outbox_name(NEW, source.summary().outbox_id), waiting))
        target.restart()
    assert bodies(target.do(Receive(10))) == arrived


def test_a_message_that_stays_in_an_outbox_through_two_restores_arrives_once() -> None:
    source, target = Shard(max_receive_count=1, dead_letter_queue="dead"), Shard()
    source.send("a")
    source.do_all(Upgrade(2), Receive(10, 0), Receive(10, 0))
    for key in (OLD, NEW, shard_key(3, 0)):
        target.do_all(
            Upgrade(2), Accept(outbox_name(key, source.summary().outbox_id), list(source.machine.read_outbox(0, 1)))
        )
        source.do(Restore(key, f"cut of {key}"))
        target.do(Restore(shard_key(9, 0), f"cut of {key}"))
        target.restart()
    assert bodies(target.do(Receive(10))) == ["a"]


def test_a_time_of_day_stays_and_a_delay_in_seconds_runs_on() -> None:
    shard = Saved(retention_ms=HOUR_MS // 2)
    shard.submit("overdue", TaskOptions(delay_until_unix_ms=START_MS + 5 * HOUR_MS))
    shard.submit("at eleven", TaskOptions(delay_until_unix_ms=START_MS + 11 * HOUR_MS))
    shard.submit("in two hours", TaskOptions(delay_ms=2 * HOUR_MS))
    shard.restart()
    shard.do(Restore(OLD, "cut"))
    for body in ("overdue", "at eleven", "in two hours"):
        assert bodies(shard.do(Receive(10))) == [body]
        shard.restart()
        shard.now += HOUR_MS - 1
        assert bodies(shard.do(Receive(10))) == []
        shard.now += 1


@pytest.mark.parametrize("others", [0, 3 * WORK_PER_ENTRY])
def test_with_the_backups_age_a_delay_in_seconds_ends_when_it_would_have(others: int) -> None:
    """A task that comes while the earlier ones are retimed keeps its whole delay."""
    shard = Saved(retention_ms=HOUR_MS // 2)
    shard.submit("much later", TaskOptions(delay_ms=99 * HOUR_MS), others + 1)
    shard.submit("at eleven", TaskOptions(delay_ms=11 * HOUR_MS))
    shard.do(Restore(OLD, "cut", age_ms=10 * HOUR_MS))
    shard.restart()
    shard.submit("new", TaskOptions(delay_ms=2 * HOUR_MS))
    for body, due_ms in ("at eleven", START_MS + HOUR_MS), ("new", shard.now + 2 * HOUR_MS):
        shard.now = due_ms - 1
        assert [bodies(shard.do(Receive(10))) for _ in range(3)] == [[]] * 3
        shard.now += 1
        assert bodies(shard.do(Receive(10))) == [body]


@pytest.mark.parametrize("fifo", [False, True])
def test_no_task_is_received_after_its_deadline_while_a_deep_queue_is_retimed(fifo: bool) -> None:
    shard = Saved(fifo=fifo)
    shard.submit("late", TaskOptions(expires_unix_ms=START_MS + HOUR_MS), 3 * WORK_PER_ENTRY, "g")
    shard.submit("in time", TaskOptions(expires_unix_ms=START_MS + 11 * HOUR_MS), 2, "g")
    shard.do(Restore(OLD, "cut"))
    shard.restart()
    assert shard.summary().next_tick_ms <= shard.now
    assert bodies(shard.do(Receive(10))) == ["in time"] * 2
    assert shard.summary().next_tick_ms > shard.now


@pytest.mark.parametrize("targets", [{}, {"dead": "dead-2"}])
def test_a_renamed_queue_sends_nothing_to_the_original_dead_letter_queue(targets: dict[str, str]) -> None:
    shard = Saved(max_receive_count=1, dead_letter_queue="dead", rules=TaskRules(on_deadline=Action.DEAD_LETTER))
    shard.submit("late", TaskOptions(expires_unix_ms=START_MS + 1))
    shard.do(Restore(OLD, "cut", targets, "jobs-2"))
    shard.now += 1
    shard.do(Tick())
    assert [message.target for message in list(shard.machine.read_outbox(0, 10))] == list(targets.values())


def test_a_renamed_queue_keeps_the_position_and_the_batch_of_its_bridges() -> None:
    shard, partition = Saved(), "kafka/topic/id/0/0"
    record = OutboxMessage(7, (0, 0, 0), Content("a"), 0, "", redriven=True)
    shard.do_all(Upgrade(2), Accept(partition, [record], after=0))
    shard.do(Export(0, 10))
    shard.do(Restore(OLD, "cut", {}, "jobs-2"))
    shard.restart()
    assert shard.do(Accept(partition, [], after=0)).position == 7
    assert bodies(shard.do(Export(0, 10))) == ["a"]


@pytest.mark.parametrize(("new_name", "told"), [("", ["expired", "done"]), ("jobs-2", ["done"])])
def test_a_renamed_queue_reports_no_failure_of_the_originals_tasks(new_name: str, told: list[str]) -> None:
    shard = Saved()
    shard.submit("a", TaskOptions(expires_unix_ms=START_MS + 1, reply_to="expired"))
    shard.submit("b", TaskOptions(reply_to="done"))
    shard.do(Restore(OLD, "cut", {}, new_name))
    shard.restart()
    shard.now += 1
    shard.do(Delete(handles(shard.do(Receive(10)))))
    assert [message.target for message in list(shard.machine.read_outbox(0, 10))] == told
