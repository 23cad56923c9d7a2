"""What a node skips for speed when many replicas are busy is only postponed."""

import pytest

from shadow_nodes.core import checkpoint_policy, checkpoint_scheduler
from shadow_nodes.core.checkpoint_scheduler import SMALL_ENTRIES_PER_CHECK, SMALL_ENTRY_BYTES_MAX
from shadow_nodes.core.shard_clock import ShardClock
from shadowq.now import Now
from shadowq.protocol.commands import Content, Redrive, Send
from shadowq.protocol.node_messages import Append, Position
from tests.unit.shadow_nodes.core.test_disk_nearly_full import NOW, SHARD, TOKEN, Node


@pytest.fixture
def node(monkeypatch):
    """Every batch counts as one of many shards, and every entry makes a checkpoint due."""
    monkeypatch.setattr(checkpoint_scheduler, "ALL_CHECKED_SHARDS_MAX", 0)
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_ROWS_MAX", 1)
    return Node()


def checkpoints_after(node, body):
    node.do(Send([Content(body)]))
    return node.write()[0].checkpoint is not None


def test_a_checkpoint_waits_for_a_few_small_entries_and_for_no_large_one(node):
    made = [checkpoints_after(node, "small") for _ in range(SMALL_ENTRIES_PER_CHECK)]
    assert made == [False] * (SMALL_ENTRIES_PER_CHECK - 1) + [True]
    assert checkpoints_after(node, "x" * SMALL_ENTRY_BYTES_MAX)


def test_the_commit_notice_brings_a_postponed_checkpoint(node):
    assert not checkpoints_after(node, "small")
    node.core.receive(1, [Append(SHARD, TOKEN, Position(1, 1, 0), [], 1, want_results=False)], NOW)
    assert node.write()[0].checkpoint is not None


def test_a_time_is_allowed_without_a_check_only_if_the_check_would_pass():
    clock = ShardClock()
    clock.confirm(1_000_000, Now(0, 0))
    assert not clock.too_late(2_000_000, 0, 0, Now(10, 1_000_000)), "the machine may have been paused"
    assert not clock.too_late(clock.allowed_ms, 0, 0, Now(10, 10)), "its Unix clock was set back again"
    clock.promise(5, Now(10, 10))
    assert clock.allowed_ms == 0


def test_no_checkpoint_waits_if_small_entries_fill_the_outbox(node, monkeypatch):
    body_bytes = 100_000
    for _ in range(SMALL_ENTRIES_PER_CHECK):
        checkpoints_after(node, "x" * body_bytes)
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_COPIED_BYTES_MAX", body_bytes)
    for _ in range(SMALL_ENTRIES_PER_CHECK):
        node.do(Redrive(task="t", target="other", max_messages=1))
        assert body_bytes <= sum(node.core.replicas[SHARD].machine.unwritten_outbox_bytes()) < 2 * body_bytes
        node.write()
