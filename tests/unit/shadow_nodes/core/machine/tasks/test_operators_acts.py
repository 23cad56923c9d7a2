"""Cancellations, repairs and redrives keep order, limits and permissions."""

from __future__ import annotations

from typing import Any

import pytest

from shadow_nodes.core.machine import Kind
from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.machine.tasks import operator_repairs
from shadowq.protocol.browsing import Browse, Cursor, Filter
from shadowq.protocol.commands import (
    DENIED,
    Accept,
    Act,
    Cancel,
    ChangeVisibility,
    Content,
    Delete,
    Describe,
    OutboxMessage,
    Receive,
    Redrive,
    Redriven,
    Refusal,
    Refused,
    Repair,
    Report,
    Submit,
    Tick,
    Upgrade,
)
from shadowq.protocol.tasks import Course, Limits, Phase, TaskOptions, TaskRules, WorkReport
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, bodies, handles

LEASE_MS = 30_000
RULES = {
    "fifo": TaskRules(status_ms=10**9),
    "queue limit": TaskRules(status_ms=10**9, queue_limits=Limits(1)),
    "group limit": TaskRules(status_ms=10**9, group_limits=Limits(1)),
}
STOPS = {
    "done": lambda key, number: Delete([(key, number)]),
    "released": lambda key, number: ChangeVisibility([(key, number, 0)]),
    "retry": lambda key, number: Report([(key, number, WorkReport(Course.RETRY, 5_000))]),
    "failed": lambda key, number: Report([(key, number, WorkReport(Course.FAIL))]),
    "operator": lambda key, number: Repair(Act.RELEASE, [(key, number)]),
    "lease": lambda key, number: Tick(),
}


def upgraded(**settings: Any) -> Shard:
    shard = Shard(content_based_deduplication=True, dead_letter_queue="dead", **settings)
    shard.do(Upgrade(6))
    return shard


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("stop", STOPS)
def test_a_cancelled_task_keeps_its_place_until_it_has_stopped(rule: str, stop: str) -> None:
    shard = upgraded(fifo=rule == "fifo", rules=RULES[rule])
    shard.do(Submit([Content(name, group_id="g", task=TaskOptions(name=name)) for name in "ab"]))
    (handle,) = handles(shard.do(Receive(1, LEASE_MS)))
    assert shard.do_all(Cancel([("a", "g")], running=True), Cancel([("a", "g")])) == [None, None]
    for _ in range(2):
        shard.now += LEASE_MS - 1
        assert shard.do(Report([(*handle, WorkReport(Course.KEEP, LEASE_MS))])).outcomes == [Refusal.CANCELLED]
        shard.restart()
        assert bodies(shard.do(Receive(1, again=[handle]))) == []
    shard.now += LEASE_MS * (stop == "lease")
    shard.do(STOPS[stop](*handle))
    assert (bodies(shard.do(Receive(10))), shard.machine.messages()) == (["b"], 1)
    assert shard.do(Describe([("a", "g")])).found[0].phase is Phase.CANCELLED


def test_a_cancelled_task_gives_up_its_unique_key_at_once() -> None:
    shard = upgraded(rules=RULES["queue limit"])
    submit = Submit([Content("x", task=TaskOptions(name="x", unique_key="k"))])
    first = shard.do(submit)
    shard.do_all(Receive(1), Cancel([("x", "")], running=True))
    second = shard.do(submit)
    shard.now += LEASE_MS
    assert first != second == shard.do(submit)


@pytest.mark.parametrize("act", [Act.MOVE, Act.DELETE])
def test_a_job_leaves_the_fifo_messages_behind_one_that_it_has_passed_over(act: Act) -> None:
    shard = upgraded(fifo=True)
    shard.do(Submit([Content(body, group_id=body[0]) for body in ("a1", "a2", "b1", "a3")]))
    shard.do(Receive(1, LEASE_MS))
    every = [(one.key, one.delivery) for one in shard.machine.browse()]
    assert shard.do(Repair(act, every[:3], "other", "job")).outcomes == [Refusal.NOT_WAITING, Refusal.NOT_WAITING, None]
    shard.now += LEASE_MS
    shard.restart()
    assert shard.do(Repair(act, every[3:], "other", "job")).outcomes == [Refusal.NOT_WAITING]
    shard.do(Repair(act, every, "other", "next job"))
    assert [one.content.body for one in list(shard.machine.read_outbox(0, 10))] == ["b1", "a1", "a2", "a3"] * (
        act is Act.MOVE
    )
    assert shard.summary().held == 0


@pytest.mark.parametrize("fifo", [False, True])
def test_a_redrive_stops_at_a_queue_that_is_not_permitted(fifo: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("STANDARD_WINDOW_MESSAGES", "FIFO_WINDOW_MESSAGES"):
        monkeypatch.setattr(memory_window, name, 1)
    shard, sources = upgraded(fifo=fifo), ["mine", "mine", "theirs"]
    content = Content("x", group_id="g" * fifo)
    shard.do(
        Accept("s/0", [OutboxMessage(n, (1, n, 0), content, shard.now, "", one) for n, one in enumerate(sources, 1)])
    )
    assert shard.do(Redrive("task", 10, permitted=("mine",))) == Redriven(2, DENIED)
    assert shard.do(Redrive("next task", 10)).count == 1
    assert [one.target for one in list(shard.machine.read_outbox(0, 10))] == sources


def test_a_cancelled_task_that_still_runs_is_not_listed_copied_or_salvaged() -> None:
    shard = upgraded(fifo=True)
    shard.do(Submit([Content(name, group_id="g", task=TaskOptions(name=name)) for name in "ab"]))
    shard.do(Receive(1, LEASE_MS))
    shard.do(Cancel([("a", "g")], running=True))
    page = shard.machine.page(Browse(0, Cursor(), Filter(), 10, True), shard.now)
    assert [one.message.content.body for one in page.found] == ["b"]


@pytest.mark.parametrize(
    ("version", "asked", "stays"),
    [(6, {}, True), (6, {"may_drop": True}, False), (5, {}, False), (5, {"must_stay": True}, True)],
)
def test_a_failed_task_is_dropped_only_on_request(version: int, asked: dict[str, bool], stays: bool) -> None:
    shard = Shard()
    shard.do_all(Upgrade(version), Submit([Content("a")]))
    (handle,) = handles(shard.do(Receive(1, LEASE_MS)))
    outcomes = shard.do(Report([(*handle, WorkReport(Course.FAIL, **asked))])).outcomes
    assert outcomes == [Refusal.NO_DEAD_LETTER_QUEUE if stays else None]
    shard.now += LEASE_MS
    assert bodies(shard.do(Receive(1))) == ["a"] * stays


def prepare(shard: Shard) -> int:
    """Returns how many entries it took until an act could begin."""
    return next(count for count in range(1, 100) if shard.do(Repair(Act.DELETE, [])) != Refused(Refusal.ADOPTING))


@pytest.mark.parametrize("kind", ["window", "tail", "delayed", "fifo"])
def test_an_act_adopts_few_messages_in_an_entry_and_reaches_all(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operator_repairs, "WORK_PER_ENTRY", 10)
    monkeypatch.setattr(memory_window, "STANDARD_WINDOW_MESSAGES", 20 if kind == "tail" else 40)
    shard = upgraded(fifo=kind == "fifo")
    shard.send(*map(str, range(40)), **{"fifo": {"group_id": "g"}, "delayed": {"delay_ms": 9_000}}.get(kind, {}))
    shard.restart()
    assert prepare(shard) == {"window": 1, "tail": 3, "delayed": 4, "fifo": 2}[kind]
    held = [(one.key, one.delivery) for one in shard.machine.browse()]
    assert shard.do(Repair(Act.DELETE, held[1::2])).outcomes == [None] * 20
    assert shard.do(Repair(Act.DELETE, held[1:2])).outcomes == [Refusal.UNKNOWN_MESSAGE]
    shard.restart()
    assert [one.content.body for one in shard.machine.browse()] == list(map(str, range(0, 40, 2)))


@pytest.mark.parametrize("fifo", [False, True])
def test_a_move_reads_small_contents_together(fifo: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    shard = upgraded(fifo=fifo)
    shard.send(*"abc", group_id="g" * fifo)
    held = [(one.key, one.delivery) for one in shard.machine.browse()]
    shard.restart()
    kinds, read = [], shard.store.read
    monkeypatch.setattr(shard.store, "read", lambda kind, key: kinds.append(kind) or read(kind, key))
    assert shard.do(Repair(Act.MOVE, held, "other")).outcomes == [None] * 3
    assert Kind.CONTENT not in kinds
    shard.restart()
    assert [one.content.body for one in shard.machine.read_lanes({}, 10)[1]] == [*"abc"]
