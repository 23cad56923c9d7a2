"""Scripts for rules of version 5 whose effect few seeds show. The audit of the profile ``tasks`` judges them."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from shadow_nodes.core.machine import Machine
from shadowq.protocol import commands
from shadowq.protocol.commands import Command, Content, Entry, Operation, Receive, Report, Session, Settings, Submit
from shadowq.protocol.ids import message_id
from shadowq.protocol.tasks import Course, TaskOptions, TaskRules, WorkReport
from tests.simulation.cli import run_seed
from tests.simulation.history import History
from tests.simulation.tasks.audit import Audit
from tests.simulation.tasks.evidence import Evidence, Move
from tests.simulation.tasks.ledger import Ledger

HOUR_MS = 3_600_000
RETENTION_MS = 20 * HOUR_MS
LEASE_MS = 12 * HOUR_MS


class AuditedShard:
    def __init__(self, max_receive_count: int) -> None:
        self.machine, self.now_ms = Machine(), 1_800_000_000_000
        self.evidence = Evidence()
        self.audit = Audit(Ledger("queue", {}, 5), History(), self.evidence)
        settings = Settings(1, retention_ms=RETENTION_MS, rules=TaskRules(status_ms=HOUR_MS), dead_letter_queue="dlq")
        self.do(commands.Upgrade(5))
        self.do(commands.Configure(replace(settings, max_receive_count=max_receive_count)))

    def do(self, command: Command, after_hours: int = 0) -> Any:
        self.now_ms += after_hours * HOUR_MS + 1
        seq = self.machine.applied.seq + 1
        entry = Entry(1, seq, self.now_ms, [Session(7, 0)], [Operation(0, seq, command)])
        results = self.machine.apply(entry)
        self.audit.enter(entry, results)
        return results[0]

    def submit(self, name: str, *after: str) -> None:
        self.do(Submit([Content(name, task=TaskOptions(name=name, after=after))]))

    def receive(self, after_hours: int = 0) -> tuple[int, int]:
        (message,) = self.do(Receive(1, LEASE_MS), after_hours).messages
        return message.key, message.delivery

    def redrive(self, place: int) -> None:
        """Brings back the dead letter that has this place in the outbox."""
        one = self.machine.outbox(0, 10)[place]
        self.audit.dead_lettered(message_id(*one.message_id))
        self.evidence.moves[one.number] = Move(5, self.now_ms, 0)
        self.do(commands.Accept(f"dlq/{place}", [replace(one, redriven=True, resumes=True)]))

    def check(self, name: str, after_hours: int = 0) -> None:
        self.do(commands.Describe([(name, "")]), after_hours)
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


def test_a_release_renews_a_retention_period() -> None:
    shard = AuditedShard(5)
    shard.submit("parent")
    shard.submit("child", "parent")
    shard.do(commands.Delete([shard.receive(after_hours=19)]))
    shard.check("child", after_hours=5)


def test_a_redriven_task_fails_if_its_dependency_has_failed_again() -> None:
    shard = AuditedShard(5)
    shard.submit("parent")
    shard.submit("child", "parent")
    shard.do(Report([(*shard.receive(), WorkReport(Course.FAIL, 0))]))
    shard.redrive(0)
    shard.do(Report([(*shard.receive(), WorkReport(Course.FAIL, 0))]))
    shard.redrive(1)
    shard.check("child")


def test_a_dead_letter_keeps_the_status_of_its_dependency() -> None:
    shard = AuditedShard(5)
    shard.submit("parent")
    shard.submit("child", "parent")
    shard.do(commands.Delete([shard.receive()]))
    shard.do(Report([(*shard.receive(), WorkReport(Course.FAIL, 0))]))
    shard.check("parent", after_hours=5)


@pytest.mark.slow
def test_a_seed_of_workflows_meets_what_it_is_for() -> None:
    report = run_seed(16, "tasks")
    assert report.violations == []
    assert {"a task is redriven", "a redriven task's dependency: awaits"} <= report.faults.keys()
