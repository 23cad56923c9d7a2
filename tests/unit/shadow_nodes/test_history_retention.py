"""Whether a replica whose log begins late goes on to copy the history."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from shadow_nodes.core import history
from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.replica_checkpoints import make_checkpoint
from shadow_nodes.history_retention import HistoryRetention
from shadow_nodes.storage.memory import MemoryStore
from shadowq.now import Now
from shadowq.protocol.commands import Content, Delete, Receive, Send, Upgrade
from tests.unit.shadow_nodes.core.test_logged_outcomes import Shard

NOW_MS, PERIOD_MS = 3_600_000, 60_000


def check(shard):
    core = SimpleNamespace(
        config=SimpleNamespace(history_ms=PERIOD_MS),
        expire_history=lambda replica: history.expire(replica, NOW_MS - PERIOD_MS),
    )
    driver = SimpleNamespace(core=core, now=lambda: Now(NOW_MS, NOW_MS))
    HistoryRetention(driver, None, None, None)._check(shard.replica, None)
    shard.write()


def consume(shard):
    (message,) = shard.replica.machine.browse()
    shard.do(Receive(1), Delete([(message.key, 1)]))


@pytest.fixture
def shard():
    """One message has come and gone, and another waits. Nothing has happened within the period."""
    shard = Shard(MemoryStore("one"))
    shard.do(Upgrade(log_versions.HISTORY))
    shard.do(Send([Content("gone")]))
    consume(shard)
    shard.do(Send([Content("waits")]))
    return shard


def test_a_new_replica_of_a_quiet_queue_wants_the_sends_of_its_waiting_messages(shard):
    make_checkpoint(shard.replica, trim_log=False)
    shard.replica.retained.trim(shard.replica.checkpoint, kept=0, forced=True)
    shard.write()
    shard.restart()
    check(shard)
    assert shard.replica.lacks_history


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_restarted_replica_does_not_want_what_it_has_let_expire(shard, is_empty):
    if is_empty:
        consume(shard)
    check(shard)
    assert shard.replica.log.start.seq == shard.seq - 1
    shard.restart()
    check(shard)
    assert not shard.replica.lacks_history
