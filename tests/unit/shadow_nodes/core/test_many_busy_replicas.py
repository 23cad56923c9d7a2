"""What a node skips for speed when many replicas are busy is only postponed."""

import pytest

from shadow_nodes.core import checkpoint_policy
from shadow_nodes.core.checkpoint_policy import UNCOUNTED_BYTES_MAX, UNCOUNTED_ENTRIES_MAX
from shadow_nodes.core.shard_clock import ShardClock
from shadowq.now import Now
from shadowq.protocol.commands import Content, Redrive, Send
from tests.unit.shadow_nodes.core.test_disk_nearly_full import SHARD, Node


@pytest.fixture
def node(monkeypatch):
    """Its rows were just counted, and were few. From now on, any count makes a checkpoint due."""
    node = Node()
    assert not checkpoints_after(node, "x" * UNCOUNTED_BYTES_MAX)
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_ROWS_MAX", 1)
    return node


def checkpoints_after(node, body):
    node.do(Send([Content(body)]))
    return node.write()[0].checkpoint is not None


def test_a_checkpoint_waits_for_a_few_small_entries(node):
    made = [checkpoints_after(node, "small") for _ in range(UNCOUNTED_ENTRIES_MAX)]
    assert made == [False] * (UNCOUNTED_ENTRIES_MAX - 1) + [True]


def test_a_checkpoint_waits_for_no_large_entry(node):
    assert checkpoints_after(node, "x" * UNCOUNTED_BYTES_MAX)


def test_a_time_is_allowed_without_a_check_only_if_the_check_would_pass():
    clock = ShardClock()
    clock.confirm(1_000_000, Now(0, 0))
    assert not clock.too_late(2_000_000, 0, 0, Now(10, 1_000_000)), "the machine may have been paused"
    assert not clock.too_late(clock.allowed_ms, 0, 0, Now(10, 10)), "its Unix clock was set back again"
    clock.promise(5, Now(10, 10))
    assert clock.allowed_ms == 0


def test_no_checkpoint_waits_if_small_entries_fill_the_outbox(monkeypatch):
    node, body_bytes = Node(), 100_000
    for _ in range(UNCOUNTED_ENTRIES_MAX):
        checkpoints_after(node, "x" * body_bytes)
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_COPIED_BYTES_MAX", body_bytes)
    for _ in range(UNCOUNTED_ENTRIES_MAX):
        node.do(Redrive(task="t", target="other", max_messages=1))
        assert body_bytes <= sum(node.core.replicas[SHARD].machine.unwritten_outbox_bytes()) < 2 * body_bytes
        node.write()
