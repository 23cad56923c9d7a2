"""Scripts for rules of tasks whose effect few seeds show. The audit of the profile ``tasks`` judges them."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from shadow_nodes.core.machine import Machine
from shadowq.protocol import commands
from shadowq.protocol.commands import (
    Command,
    Content,
    Entry,
    Operation,
    OutboxMessage,
    Receive,
    Report,
    Session,
    Settings,
    Submit,
)
from shadowq.protocol.ids import message_id
from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX, Course, TaskOptions, TaskRules, WorkReport
from shadowq.protocol.versions import NEWEST
from tests.simulation.cli import run_seed
from tests.simulation.history import History
from tests.simulation.tasks.audit import Audit
from tests.simulation.tasks.evidence import Evidence, Move
from tests.simulation.tasks.ledger import Ledger

START_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
RETENTION_MS = 20 * HOUR_MS
LEASE_MS = 12 * HOUR_MS


class AuditedShard:
    """Its dead letters go through a second machine, which decides what they bring back."""

    def __init__(self, max_receive_count: int = 5, *, fifo: bool = False, status_ms: int = HOUR_MS) -> None:
        self.machine, self.now_ms = Machine(), START_MS
        self.evidence, self.group = Evidence(), "group" if fifo else ""
        self.audit = Audit(Ledger("queue", {}), History(), self.evidence)
        self.settings = Settings(
            1,
            fifo=fifo,
            retention_ms=RETENTION_MS,
            rules=TaskRules(status_ms=status_ms),
            dead_letter_queue="dlq",
            max_receive_count=max_receive_count,
        )
        self.dead_letters: dict[str, OutboxMessage] = {}
        """By their bodies."""
        self.notices: list[OutboxMessage] = []
        self.do(commands.Upgrade(NEWEST))
        self.do(commands.Configure(self.settings))

    def do(self, command: Command, after_hours: int = 0) -> Any:
        self.now_ms += after_hours * HOUR_MS + 1
        seq = self.machine.applied.seq + 1
        entry = Entry(1, seq, self.now_ms, [Session(7, 0)], [Operation(0, seq, command)])
        results = self.machine.apply(entry)
        self.audit.enter(entry, results)
        if left := list(self.machine.read_outbox(0, 10)):
            self._take(left)
        return results[0]

    def _take(self, left: list[OutboxMessage]) -> None:
        for one in left:
            if one.copy:
                self.notices.append(one)
            else:
                self.audit.dead_lettered(message_id(*one.message_id))
                self.dead_letters[one.content.body] = one
        self.do(commands.Settle(left[-1].number))

    def submit(self, name: str, *after: str, body: str = "", **options: Any) -> None:
        task, body = TaskOptions(name=name, after=after, **options), body or name
        self.do(Submit([Content(body, group_id=self.group, deduplication_id=body if self.group else "", task=task)]))

    def receive(self, after_hours: int = 0) -> tuple[int, int]:
        (message,) = self.do(Receive(1, LEASE_MS), after_hours).messages
        return message.key, message.delivery

    def finish(self, after_hours: int = 0) -> None:
        self.do(commands.Delete([self.receive(after_hours)]))

    def fail(self) -> None:
        self.do(Report([(*self.receive(), WorkReport(Course.FAIL, 0))]))

    def redrive(self, body: str, after_hours: int = 0, began_hours_ago: int = 0) -> None:
        self.now_ms += after_hours * HOUR_MS + 1
        one, began_ms = self.dead_letters.pop(body), self.now_ms - began_hours_ago * HOUR_MS
        steps = (
            commands.Upgrade(NEWEST),
            commands.Configure(Settings(1, retention_ms=14 * 24 * HOUR_MS)),
            commands.Accept("queue/0", [replace(one, source="queue")]),
            commands.Redrive("task", 1, "", 0, began_ms),
        )
        holder, operations = Machine(), [Operation(0, *step) for step in enumerate(steps, 1)]
        holder.apply(Entry(1, 1, self.now_ms, [Session(8, 0)], operations))
        (back,) = list(holder.read_outbox(0, 1))
        self.evidence.moves[one.number] = Move(began_ms)
        self.do(commands.Accept(f"dlq/{one.number}", [replace(back, number=one.number, resumes=True)]))

    def check(self, name: str, after_hours: int = 0) -> None:
        self.do(commands.Describe([(name, self.group)]), after_hours)
        self.do(Receive(1), 0)
        assert self.audit.ledger.findings == {}


@pytest.mark.parametrize(
    ("max_receive_count", "report"),
    [
        (5, WorkReport(Course.RETRY, HOUR_MS)),
        (5, WorkReport(Course.RETRY, HOUR_MS, unstarted=True)),
        (0, WorkReport(Course.RETRY, HOUR_MS)),
        (0, WorkReport(Course.RETRY, HOUR_MS, unstarted=True, snoozed=True)),
        (0, WorkReport(Course.RETRY, 13 * HOUR_MS)),
    ],
)
def test_which_retries_renew_a_retention_period(max_receive_count: int, report: WorkReport) -> None:
    shard = AuditedShard(max_receive_count)
    shard.submit("task")
    shard.do(Report([(*shard.receive(after_hours=15), report)]))
    shard.check("task", after_hours=14)


@pytest.mark.parametrize(("failed_hours", "checked_hours"), [(15, 14), (15, 21), (5, 16)])
def test_a_failure_that_is_refused_renews_a_retention_period(failed_hours: int, checked_hours: int) -> None:
    shard = AuditedShard()
    shard.do(commands.Configure(replace(shard.settings, version=2, dead_letter_queue="", max_receive_count=0)))
    shard.submit("task")
    shard.do(Report([(*shard.receive(failed_hours), WorkReport(Course.FAIL))]))
    shard.check("task", checked_hours)
    assert shard.machine.messages() == (checked_hours == 14)


def test_a_release_renews_a_retention_period() -> None:
    shard = AuditedShard()
    shard.submit("parent")
    shard.submit("child", "parent")
    shard.finish(after_hours=19)
    shard.check("child", after_hours=5)


def failed_family(**options: Any) -> AuditedShard:
    shard = AuditedShard()
    shard.submit("parent")
    shard.submit("child", "parent", **options)
    shard.fail()
    return shard


def test_a_redriven_task_fails_if_its_dependency_has_failed_again() -> None:
    shard = failed_family()
    shard.redrive("parent", after_hours=2)
    shard.fail()
    shard.redrive("child", began_hours_ago=1)
    shard.check("child")
    assert "child" in shard.dead_letters


def test_a_dead_letter_keeps_the_status_of_its_dependency() -> None:
    shard = AuditedShard()
    shard.submit("parent")
    shard.submit("child", "parent")
    shard.finish()
    shard.fail()
    shard.check("parent", after_hours=5)


def test_a_reused_name_releases_no_redriven_task() -> None:
    shard = failed_family()
    shard.submit("parent", body="of another order")
    shard.finish()
    shard.redrive("child")
    shard.check("child")


def test_a_dependency_that_has_succeeded_stays_behind() -> None:
    shard = AuditedShard()
    shard.submit("first")
    shard.submit("second")
    shard.submit("child", "first", "second")
    shard.finish()
    shard.fail()
    shard.redrive("child")
    shard.check("child")


@pytest.mark.parametrize("option", ["delay_until_unix_ms", "expires_unix_ms"])
def test_a_redriven_task_that_was_waiting_keeps_its_times(option: str) -> None:
    shard = failed_family(**{option: START_MS + 5 * HOUR_MS})
    shard.redrive("parent")
    shard.redrive("child")
    shard.finish()
    shard.check("child")


def test_a_fifo_task_fails_after_all_its_dependencies() -> None:
    shard = AuditedShard(fifo=True)
    shard.submit("first")
    shard.submit("second")
    shard.submit("child", "first", "second")
    shard.fail()
    shard.fail()
    shard.check("child")
    assert list(shard.dead_letters) == ["first", "second", "child"]


def test_a_task_that_came_back_first_does_not_expire_before_its_dependency() -> None:
    shard = failed_family()
    shard.redrive("child")
    shard.redrive("parent", after_hours=10)
    shard.check("child", after_hours=15)


def test_a_fifo_task_lasts_as_long_as_its_head() -> None:
    shard = AuditedShard(fifo=True)
    shard.submit("head")
    shard.submit("next")
    shard.receive(after_hours=15)
    shard.check("next", after_hours=10)


def test_a_redriven_task_whose_key_is_taken_is_a_dead_letter_again() -> None:
    shard, key = AuditedShard(), f"{EXCLUSIVE_KEY_PREFIX}key"
    shard.submit("redriven", unique_key=key)
    shard.fail()
    shard.submit("holder", unique_key=key)
    shard.receive()
    shard.redrive("redriven")
    shard.submit("third", unique_key=key)
    shard.check("redriven")


def test_each_end_has_a_notice_of_its_own() -> None:
    shard = AuditedShard()
    shard.submit("task", reply_to="notices")
    shard.fail()
    shard.redrive("task")
    shard.finish(after_hours=2)
    target = AuditedShard()
    target.do(commands.Accept("queue/0", shard.notices))
    target.check("task")
    assert len(target.audit.ledger.courses) == 2


def test_a_dead_letter_keeps_its_status_if_the_status_retention_is_lowered() -> None:
    shard = AuditedShard(status_ms=13 * 24 * HOUR_MS)
    shard.submit("task")
    shard.fail()
    shard.do(commands.Configure(replace(shard.settings, version=2, rules=TaskRules(status_ms=HOUR_MS))))
    shard.check("task", after_hours=13 * 24)


@pytest.mark.slow
def test_a_seed_of_workflows_meets_what_it_is_for() -> None:
    report = run_seed(16, "tasks")
    assert report.violations == []
    assert {"a task is redriven", "a redriven task's dependency: awaits"} <= report.faults.keys()
