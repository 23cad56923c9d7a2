"""What a node writes and keeps while its disk is nearly full, and what it refuses while the disk is full."""

from __future__ import annotations

import pytest

from shadow_nodes.core import checkpoint_policy
from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.core.replica_checkpoints import make_checkpoint
from shadow_nodes.core.retained_log import SHORT_LOG_BYTES_MAX
from shadow_nodes.core.store_interface import ShardWrite
from shadowq.now import Now
from shadowq.protocol.commands import (
    Command,
    Content,
    Delete,
    Entry,
    Operation,
    Purge,
    Receive,
    Send,
    Session,
    encode,
    shard_key,
)
from shadowq.protocol.limits import LOG_RETAINED_BYTES_DEFAULT
from shadowq.protocol.node_messages import LOG_START, Append, Fence, Hello, Learn, Load, NoRoom, Position, Token
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.simulation.cluster.faulty_store import FaultyStore

SHARD, OTHER = shard_key(7, 0), shard_key(8, 0)
TOKEN = Token(1, 1)
NOW = Now(1_000, 1_700_000_000_000)
BODY = "x" * (SHORT_LOG_BYTES_MAX // 4)


class Store(FaultyStore):
    """A store whose ``has_space_to_reclaim`` is set by the test."""

    has_space_to_reclaim = False


class Node:
    def __init__(self) -> None:
        self.store = Store("a")
        self.ends = {SHARD: 0, OTHER: 0}
        self.start()
        self.core.receive(1, [Fence(shard, TOKEN) for shard in self.ends], NOW)
        self.write()

    def start(self) -> None:
        self.core = NodeCore(NodeConfig("a", "r", "c", LOG_RETAINED_BYTES_DEFAULT), self.store)
        self.core.connected(1, Hello(OLDEST_DATA, "c", "m", 1, "r", NEWEST), NOW)

    def write(self) -> list[ShardWrite]:
        """Writes one batch."""
        batch = self.core.take_batch()
        self.store.write(batch.writes)
        self.core.written(batch)
        return batch.writes

    def measure(self, *, has_room: bool) -> int:
        """Reports the load, and writes batches until there is nothing more to write. Returns their number."""
        self.core.room.measured(Load(has_room=has_room))
        batches = 0
        while self.write():
            batches += 1
        return batches

    def do(self, command: Command, shard: str = SHARD) -> None:
        """Appends and commits an entry, without writing it."""
        before = self.ends[shard]
        seq = self.ends[shard] = before + 1
        data = encode(Entry(1, seq, NOW.clock_ms, [Session(1, seq)], [Operation(0, seq, command)]))
        previous = Position(1, before, 0) if before else LOG_START
        self.core.receive(1, [Append(shard, TOKEN, previous, [data], seq, want_results=False)], NOW)

    def send(self, count: int, shard: str = SHARD) -> None:
        for _ in range(count):
            self.do(Send([Content(BODY)]), shard)
            self.write()

    def log_start(self, shard: str = SHARD) -> int:
        return next(record.log_start.seq for record in self.store.read_records() if record.shard == shard)

    def contents(self) -> int:
        return sum(kind == Kind.CONTENT for kind, _, _ in self.store.read_rows(SHARD))


def test_on_a_nearly_full_disk_a_checkpoint_deletes_the_log() -> None:
    node = Node()
    node.send(20)
    node.measure(has_room=True)
    assert node.log_start() == 0, "the log is shorter than LOG_RETAINED_BYTES_DEFAULT, so it is kept"
    node.measure(has_room=False)
    assert (node.log_start(), node.contents()) == (20, 20)


def test_on_a_nearly_full_disk_a_short_log_is_kept_for_replicas_slightly_behind() -> None:
    node = Node()
    node.send(2)
    node.measure(has_room=False)
    assert node.log_start() == 0
    node.measure(has_room=False)
    assert node.log_start() == 2


@pytest.mark.parametrize("command", [Purge(), Delete([(key, 1) for key in range(1, 11)])])
def test_a_nearly_full_disk_frees_deleted_messages_without_further_entries(command: Command) -> None:
    node = Node()
    node.send(10)
    node.do(Receive(10))
    node.measure(has_room=False)
    node.measure(has_room=False)
    assert node.contents() == 10
    node.do(command)
    node.write()
    assert node.contents() == 10, "no checkpoint is due after one small entry"
    node.measure(has_room=False)
    assert node.contents() == 0
    node.measure(has_room=False)
    assert node.log_start() == 12
    assert node.measure(has_room=False) == 0, "there is nothing left to free"


def test_a_disk_with_room_gets_no_extra_checkpoints() -> None:
    node = Node()
    node.send(10)
    node.core.room.measured(Load(has_room=False))
    node.do(Purge())
    assert node.measure(has_room=True) == 1, "only the entry is written: further checkpoints are cancelled"
    assert node.log_start() == 0


def test_on_a_nearly_full_disk_the_log_from_before_a_restart_is_deleted_too() -> None:
    node = Node()
    node.send(10)
    make_checkpoint(node.core.replicas[SHARD], trim_log=False)
    node.do(Purge())
    node.write()
    node.start()
    for _ in range(2):
        node.measure(has_room=False)
    assert node.log_start() == 11


def test_space_is_freed_for_one_shard_at_a_time() -> None:
    """A checkpoint takes space before it frees any, so many at once would not fit."""
    node = Node()
    node.send(10)
    node.send(10, OTHER)
    node.store.has_space_to_reclaim = True
    assert node.measure(has_room=False) == 0, "it waits until the space of the last checkpoint is reclaimed"
    node.store.has_space_to_reclaim = False
    assert [write.shard for write in node.write()] == [SHARD]
    node.send(1, OTHER)
    assert (node.log_start(), node.log_start(OTHER)) == (10, 11)


def test_a_batch_has_one_checkpoint_at_most(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_ROWS_MAX", 1)
    node.do(Send([Content(BODY)]))
    node.do(Send([Content(BODY)]), OTHER)
    checkpoints = [[write.checkpoint is not None for write in node.write()] for _ in range(3)]
    assert checkpoints == [[True, False], [True], []]


def test_while_the_disk_is_full_fences_and_appends_are_refused() -> None:
    node = Node()
    node.core.take_sends()
    node.core.out_of_room = True
    replica = node.core.replicas[SHARD]
    append = Append(SHARD, TOKEN, LOG_START, [], 0, want_results=True)
    node.core.receive(1, [Fence(SHARD, Token(2, 2)), append, Learn(SHARD, TOKEN, "b")], NOW)
    node.core.receive(1, [Fence(shard_key(9, 0), TOKEN)], NOW)
    assert [type(message) for _, message in node.core.take_sends()] == [NoRoom] * 4
    assert replica.promised == TOKEN
    assert list(node.core.replicas) == [SHARD, OTHER]
    batch = node.core.take_batch()
    assert not batch.must_be_written
    assert not batch.sends
