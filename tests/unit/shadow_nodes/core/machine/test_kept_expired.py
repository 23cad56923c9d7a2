"""A queue that keeps expired messages makes dead letters of those that ask for nothing, too."""

import pytest

from shadow_nodes.core.machine.backlog import memory_window
from shadowq.protocol.commands import Receive, Redrive, Settle, Tick, Upgrade
from shadowq.protocol.tasks import TaskRules
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard

RETENTION_MS, COUNT = 60_000, 1_500


def expired(version, fifo):
    settings = {"dead_letter_queue": "dead", "max_receive_count": 9, "rules": TaskRules(keeps_expired=True)}
    shard = Shard(retention_ms=RETENTION_MS, fifo=fifo, content_based_deduplication=True, **settings)
    shard.do(Upgrade(version))
    shard.send(*map(str, range(COUNT)), group_id="g" * fifo)
    shard.now += RETENTION_MS
    return shard


def dead_letters(shard, command):
    found = []
    for _ in range(60):
        shard.do(command)
        shard.restart()
        if waiting := list(shard.machine.read_outbox(0, COUNT)):
            found += [(one.target, one.content.body) for one in waiting]
            shard.do(Settle(0, lanes={"dead": waiting[-1].number}))
    assert shard.summary().held == 0
    return found


@pytest.mark.parametrize("fifo", [False, True], ids=["standard", "fifo"])
@pytest.mark.parametrize("command", [Tick(), Receive(10), Redrive("task", 10, "other")], ids=type)
@pytest.mark.slow
def test_whatever_meets_them_none_is_deleted(monkeypatch, command, fifo):
    monkeypatch.setattr(memory_window, "FIFO_WINDOW_MESSAGES" if fifo else "STANDARD_WINDOW_MESSAGES", 200)
    assert dead_letters(expired(6, fifo), command) == [("dead", str(number)) for number in range(COUNT)]


def test_version_5_deletes_them():
    assert dead_letters(expired(5, False), Tick()) == []
