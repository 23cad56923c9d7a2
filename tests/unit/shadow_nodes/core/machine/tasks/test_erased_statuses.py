"""An erasure of the history takes the statuses of ended tasks with it."""

import pytest

from shadow_nodes.core.machine.tasks import timers
from shadow_nodes.core.machine.tasks.ended_tasks import ERASED_RECHECK_MS
from shadowq.protocol.commands import Content, Delete, Describe, EraseHistory, Receive, Report, Submit, Tick, Upgrade
from shadowq.protocol.tasks import Course, Phase, TaskOptions, TaskRules, WorkReport
from shadowq.protocol.versions import ERASED_STATUSES
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, handles


def shard_at(version=ERASED_STATUSES):
    shard = Shard(rules=TaskRules(status_ms=86_400_000))
    shard.do(Upgrade(version))
    return shard


def submit(shard, name, *after, progress="secret arguments"):
    shard.do(Submit([Content("", task=TaskOptions(name=name, after=after, first_progress=progress))]))


def finish(shard, result="secret result"):
    shard.do(Delete(handles(shard.do(Receive(1))), (result,)))


def status(shard, name):
    return shard.do(Describe([(name, "")])).found[0]


def stored(shard):
    shard.at(shard.counter + 1, Tick(), answered_below=shard.counter + 1)
    shard.counter += 1
    shard.checkpoint()
    return b"".join(value for _, _, value in shard.store.sorted_rows())


def test_statuses_go_at_once_and_leave_the_rows_in_steps(monkeypatch):
    monkeypatch.setattr(timers, "WORK_PER_ENTRY", 0)
    shard, names = shard_at(), [f"secret {number}" for number in range(80)]
    for name in names:
        submit(shard, name)
        finish(shard, "secret result" * (1_000 if name == names[0] else 1))
    submit(shard, "failed")
    shard.do(Report([(*handles(shard.do(Receive(1)))[0], WorkReport(Course.FAIL, error="secret", may_drop=True))]))
    assert status(shard, "failed").failures
    submit(shard, "waits", progress="kept")
    shard.do(EraseHistory())
    assert shard.do(Describe([(name, "") for name in (*names, "failed")])).found == [None] * 81
    assert b"secret" in stored(shard)
    shard.restart()
    shard.now += 1
    finish(shard, "later")
    while shard.machine.is_erasing:
        assert shard.summary().next_tick_ms == timers.AT_ONCE_MS
        shard.do(Tick())
    assert b"secret" not in stored(shard)
    assert (status(shard, "waits").progress, status(shard, "waits").result) == ("kept", "later")


def test_a_result_stays_only_while_a_task_needs_it():
    shard = shard_at()
    submit(shard, "parent")
    submit(shard, "child", "parent", progress="")
    finish(shard)
    shard.do(EraseHistory())
    shard.now += 2 * ERASED_RECHECK_MS
    parent = status(shard, "parent")
    assert (parent.phase, parent.result, parent.progress) == (Phase.DONE, "secret result", "")
    finish(shard, "")
    shard.now += ERASED_RECHECK_MS
    assert (status(shard, "parent"), status(shard, "child").phase) == (None, Phase.DONE)


@pytest.mark.parametrize(("version", "stays"), [(ERASED_STATUSES - 1, True), (ERASED_STATUSES, False)])
def test_the_rule_begins_with_its_version(version, stays):
    shard = shard_at(version)
    submit(shard, "task")
    finish(shard)
    shard.do(EraseHistory())
    assert (status(shard, "task") is not None) == stays
