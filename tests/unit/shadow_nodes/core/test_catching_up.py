"""Copying from another node, while owners and writes interfere. Acknowledged entries must never be lost."""

from __future__ import annotations

import pytest

from shadow_nodes.core.machine import Machine
from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.core.replica_catch_up import Pull
from shadow_nodes.core.replica_checkpoints import make_checkpoint
from shadow_nodes.core.store_interface import LogEntry
from shadowq.now import Now
from shadowq.protocol.commands import Content, Entry, Operation, Send, Session, encode, shard_key
from shadowq.protocol.limits import LOG_RETAINED_BYTES_DEFAULT
from shadowq.protocol.node_messages import (
    LOG_START,
    Append,
    Appended,
    Erase,
    Fence,
    Gap,
    Hello,
    Inspect,
    Learn,
    Position,
    Retire,
    Stale,
    Token,
    ToManager,
    ToNode,
)
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.simulation.cluster.faulty_store import FaultyStore

SHARD = shard_key(7, 0)
LINK = 1
NOW = Now(1_000, 1_700_000_000_000)
OLD, NEW = Token(1, 11), Token(2, 22)


def entry(epoch: int, seq: int, body: str = "body") -> bytes:
    send = Operation(0, seq, Send([Content(body)]))
    return encode(Entry(epoch, seq, NOW.clock_ms, [Session(epoch, 0)], [send]))


class Node:
    """A node's core on a store in memory. ``write`` does what the driver does."""

    def __init__(self, name: str) -> None:
        self.store = FaultyStore(name)
        self.core = NodeCore(NodeConfig(name, name, "test", LOG_RETAINED_BYTES_DEFAULT), self.store)
        self.core.connected(LINK, Hello(OLDEST_DATA, "test", "m1", 5, "r1", NEWEST), NOW)

    def receive(self, *messages: ToNode) -> None:
        self.core.receive(LINK, list(messages), NOW)

    def write(self) -> list[ToManager]:
        batch = self.core.take_batch()
        self.store.write(batch.writes)
        self.core.written(batch)
        for reading in self.core.copies.take_snapshot_loads():
            self.core.loaded(reading, reading.read())
        return [message for _, message in [*self.core.take_sends(), *batch.sends]]

    def append(self, token: Token, previous: Position, seqs: range, commit_seq: int, epoch: int | None = None) -> None:
        entries = [entry(epoch or token.epoch, seq) for seq in seqs]
        self.receive(Append(SHARD, token, previous, entries, commit_seq, want_results=False))

    @property
    def last(self) -> Position:
        return self.core.replicas[SHARD].log.last


def test_a_late_snapshot_does_not_delete_acknowledged_entries() -> None:
    """P1: the old owner has started the copy. The new owner's Appends arrive before the snapshot is complete."""
    source = Node("source")
    source.receive(Fence(SHARD, OLD))
    source.append(OLD, LOG_START, range(1, 6), 5)
    make_checkpoint(source.core.replicas[SHARD], trim_log=False)
    source.write()
    record, chunks = source.store.snapshot(SHARD, 1 << 20)

    node = Node("node")
    node.receive(Fence(SHARD, OLD), Learn(SHARD, OLD, "source:1"))
    node.write()
    (pull,) = node.core.copies.take_pulls()
    for rows in chunks:
        node.store.stage(SHARD, 1, record.checkpoint, rows)

    node.receive(Fence(SHARD, NEW))
    node.write()
    node.append(NEW, LOG_START, range(1, 6), 0, epoch=OLD.epoch)
    node.append(NEW, Position(1, 5, 0), range(6, 9), 0)
    assert Appended(SHARD, NEW, 8) in node.write()
    assert not node.core.copies.install(pull, 1, record.checkpoint), "the Appends have ended that copy"

    node.receive(Learn(SHARD, NEW, "source:1"))
    (pull,) = node.core.copies.take_pulls()
    node.core.copies.install(pull, 1, record.checkpoint)
    node.write()
    node.write()

    assert node.last == Position(2, 8, 0)
    assert [item.seq for item in node.store.read_log(SHARD, 5, 99, 1 << 20)] == [6, 7, 8]
    assert node.core.replicas[SHARD].committed.seq >= 5, "entries that the snapshot has are committed"


def test_a_snapshot_replaces_a_conflicting_tail() -> None:
    source = Node("source")
    source.receive(Fence(SHARD, NEW))
    source.append(NEW, LOG_START, range(1, 4), 3)
    make_checkpoint(source.core.replicas[SHARD], trim_log=False)
    source.write()
    record, chunks = source.store.snapshot(SHARD, 1 << 20)

    node = Node("node")
    node.receive(Fence(SHARD, OLD))
    node.append(OLD, LOG_START, range(1, 9), 0)
    node.receive(Fence(SHARD, NEW), Learn(SHARD, NEW, "source:1"))
    node.write()
    (pull,) = node.core.copies.take_pulls()
    for rows in chunks:
        node.store.stage(SHARD, 1, record.checkpoint, rows)
    assert node.core.copies.install(pull, 1, record.checkpoint)
    node.write()

    assert node.last == Position(2, 3, 0)
    assert node.core.replicas[SHARD].committed == Position(2, 3, 0)


def test_a_quarantined_replica_takes_only_a_snapshot_that_deletes_no_acknowledged_entry() -> None:
    """P1: the entries that it acknowledged before its state machine failed are on its disk."""
    node = Node("node")
    node.receive(Fence(SHARD, OLD), Learn(SHARD, OLD, "source:1"))
    node.append(OLD, LOG_START, range(1, 9), 0)
    assert Appended(SHARD, OLD, 8) in node.write()
    (pull,) = node.core.copies.take_pulls()
    node.core.replicas[SHARD].quarantined = "for the test"
    assert not node.core.copies.snapshot_wanted(pull, Position(1, 5, 0))
    assert not node.core.copies.install(pull, 1, Position(1, 5, 0))
    assert node.core.copies.take_pulls() == [], "the owner must send another Learn"
    node.receive(Learn(SHARD, OLD, "source:1"))
    (pull,) = node.core.copies.take_pulls()
    assert node.core.copies.snapshot_wanted(pull, Position(1, 8, 0))


def test_other_nodes_get_committed_entries_only_once_they_are_written() -> None:
    """P1, P3: while a former owner's tail is being replaced on disk, no other node may copy it as committed."""
    node = Node("node")
    node.receive(Fence(SHARD, OLD))
    node.append(OLD, LOG_START, range(1, 4), 1)
    node.write()
    node.receive(Fence(SHARD, NEW))
    node.write()

    node.append(NEW, Position(1, 1, 0), range(2, 4), 3)
    batch = node.core.take_batch()
    ticket = node.store.begin(batch.writes)
    served = node.core.log_for(SHARD, 1)
    assert served == []

    node.store.finish(ticket)
    node.core.written(batch)
    served = node.core.log_for(SHARD, 1)
    assert served is not None
    assert [(item.epoch, item.seq) for item in served] == [(2, 2), (2, 3)]


def test_a_running_copy_reports_its_progress_to_the_owner() -> None:
    """P6: under load there are always more entries to copy.

    If only the end was reported, the replica would never be ready.
    """
    node = Node("node")
    node.receive(Fence(SHARD, OLD), Learn(SHARD, OLD, "source:1"))
    node.write()
    (pull,) = node.core.copies.take_pulls()
    node.core.copies.pulled(pull, [LogEntry(1, seq, entry(1, seq), 0) for seq in (1, 2)])
    assert Appended(SHARD, OLD, 2) in node.write()
    assert len(node.core.copies.take_pulls()) == 1, "the copy continues"


def test_a_quarantined_replica_does_not_repeat_a_useless_copy() -> None:
    node = Node("node")
    node.receive(Fence(SHARD, OLD), Learn(SHARD, OLD, "source:1"))
    node.write()
    (pull,) = node.core.copies.take_pulls()
    node.core.replicas[SHARD].quarantined = "for the test"
    node.core.copies.pulled(pull, [LogEntry(1, 1, entry(1, 1), 0)])
    assert node.core.copies.take_pulls() == []


def test_an_owner_is_refused_once_entries_of_its_successor_were_copied() -> None:
    """P8: the old owner has started the copy, but the source already serves the next owner. The old one's Appends do
    not fit the copied log."""
    node = Node("node")
    node.receive(Fence(SHARD, OLD))
    node.append(OLD, LOG_START, range(1, 3), 2)
    node.receive(Learn(SHARD, OLD, "source:1"))
    node.write()
    (pull,) = node.core.copies.take_pulls()
    node.core.copies.pulled(pull, [LogEntry(NEW.epoch, seq, entry(NEW.epoch, seq), 0) for seq in (3, 4)])
    node.write()
    assert node.last == Position(NEW.epoch, 4, 0)

    node.append(OLD, Position(OLD.epoch, 2, 0), range(3, 6), 2)
    answers = node.write()
    assert [item for item in answers if isinstance(item, Stale)] == [Stale(SHARD, OLD, Token(NEW.epoch, 0))]
    assert node.last == Position(NEW.epoch, 4, 0)


# --- when a snapshot may replace the log -----------------------------------------------------------------------------


@pytest.fixture
def learner() -> Node:
    """A node that was sent a Learn. It has the entries 1 to 20, and knows that the first 5 are committed."""
    node = Node("node")
    node.receive(Fence(SHARD, OLD))
    node.append(OLD, LOG_START, range(1, 21), 5)
    node.receive(Learn(SHARD, OLD, "source:1"))
    node.write()
    return node


def test_entries_after_a_snapshot_stay_if_the_log_agrees_with_it(learner: Node) -> None:
    (pull,) = learner.core.copies.take_pulls()
    assert not learner.core.copies.install(pull, 1, Position(1, 18, 0))
    replica = learner.core.replicas[SHARD]
    assert (replica.committed, replica.log.last) == (Position(1, 18, 0), Position(1, 20, 0))
    assert learner.core.copies.take_pulls() == [Pull(SHARD, "source:1", 18, pull.copy_number)]


@pytest.mark.parametrize("position", [Position(2, 18, 0), Position(1, 21, 0)])
def test_a_snapshot_whose_position_is_not_in_the_log_replaces_it(learner: Node, position: Position) -> None:
    (pull,) = learner.core.copies.take_pulls()
    assert learner.core.copies.snapshot_wanted(pull, position)
    learner.store.stage(SHARD, 1, position, [])
    assert learner.core.copies.install(pull, 1, position)
    assert learner.core.replicas[SHARD].installing


def test_a_snapshot_of_an_erased_shard_is_not_installed(learner: Node) -> None:
    (pull,) = learner.core.copies.take_pulls()
    learner.receive(Erase(SHARD))
    assert not learner.core.copies.install(pull, 1, Position(1, 21, 0))


def test_a_copy_that_began_before_the_replica_retired_is_ignored(learner: Node) -> None:
    """Retiring has deleted the rows that were staged before, so the copy has lost its beginning."""
    (before,) = learner.core.copies.take_pulls()
    learner.store.stage(SHARD, 1, Position(2, 30, 0), [])
    learner.receive(Retire(SHARD, OLD))
    learner.write()
    learner.receive(Fence(SHARD, OLD), Learn(SHARD, OLD, "source:2"))
    learner.store.stage(SHARD, 1, Position(2, 30, 0), [])
    assert not learner.core.copies.install(before, 1, Position(2, 30, 0))
    learner.core.copies.pulled(before, [LogEntry(1, 1, entry(1, 1), 0)])
    learner.core.copies.pull_failed(before)
    assert learner.core.replicas[SHARD].blank
    (pull,) = learner.core.copies.take_pulls()
    assert (pull.source, pull.after_seq) == ("source:2", 0)
    assert learner.core.copies.snapshot_wanted(pull, Position(2, 30, 0))


def test_while_an_installed_snapshot_is_loaded_the_shard_refuses_appends(learner: Node) -> None:
    """Loading a deep queue takes seconds. If the replica is erased meanwhile, the loaded state is ignored."""
    (pull,) = learner.core.copies.take_pulls()
    position = Position(2, 30, 0)
    learner.store.stage(SHARD, 1, position, Machine().take_changes().puts)
    assert learner.core.copies.install(pull, 1, position)
    batch = learner.core.take_batch()
    learner.store.write(batch.writes)
    learner.core.written(batch)
    (reading,) = learner.core.copies.take_snapshot_loads()
    replica = learner.core.replicas[SHARD]

    learner.append(OLD, Position(1, 20, 0), range(21, 22), 20)
    learner.receive(Fence(SHARD, NEW), Inspect(1, None, digest=True))
    assert [type(message) for _, message in learner.core.take_batch().sends] == [Gap]
    assert learner.core.log_for(SHARD, 5) is None

    machine = reading.read()
    assert learner.core.copies.awaited(reading)
    learner.core.loaded(reading, machine)
    assert not replica.installing
    assert replica.committed == replica.machine.applied == position
    assert learner.core.copies.take_pulls() == [Pull(SHARD, "source:1", 30, pull.copy_number)]

    learner.receive(Erase(SHARD))
    assert not learner.core.copies.awaited(reading)
    learner.core.loaded(reading, machine)
    assert learner.core.replicas == {}
