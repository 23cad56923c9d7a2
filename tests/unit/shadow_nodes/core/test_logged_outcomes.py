"""The outcomes of operations: they are the same after a restart, and are deleted with the log entries."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from shadow_nodes.core import checkpoint_policy, logged_outcomes
from shadow_nodes.core.async_losses import Losses
from shadow_nodes.core.history import read_page
from shadow_nodes.core.replica import Replica
from shadow_nodes.core.replica_appending import append, commit
from shadow_nodes.core.replica_checkpoints import checkpoint_due, checkpoint_written, make_checkpoint
from shadow_nodes.core.replica_fencing import fence
from shadow_nodes.core.store_interface import ReplicaRecord, Store
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.memory import MemoryStore
from shadowq.now import Now
from shadowq.protocol.commands import (
    Accept,
    Command,
    Content,
    Delete,
    Entry,
    Items,
    Operation,
    OutboxMessage,
    Receive,
    Refusal,
    Send,
    Session,
    encode,
)
from shadowq.protocol.log_pages import Given, LogPage, OperationOutcome, Repeated, Taken
from shadowq.protocol.node_messages import LOG_START, Append, Fence, Position, Token

SHARD = "0000000000000007/0"
TOKEN = Token(1, 11)
LIFE = 5
LOG_BYTES = 1 << 20


class Shard:
    """A replica that the test drives. Every call of ``do`` is one entry."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.replica = Replica(ReplicaRecord(SHARD), store, LOG_BYTES, Losses("n"))
        fence(self.replica, Fence(SHARD, TOKEN), "i", Now(0, 0))
        self.seq = 0

    def do(self, *commands: Command, counter: int = 0) -> int:
        """Returns the entry's seq."""
        self.seq += 1
        operations = [Operation(0, counter or self.seq * 10 + place, one) for place, one in enumerate(commands)]
        entry = encode(Entry(1, self.seq, 1_000 * self.seq, [Session(LIFE, 0)], operations))
        previous = Position(1, self.seq - 1, 0) if self.seq > 1 else LOG_START
        message = Append(SHARD, TOKEN, previous, [entry], self.seq, want_results=False)
        append(self.replica, message, Now(0, 10**12))
        commit(self.replica, message, None)
        self.write()
        return self.seq

    def write(self) -> None:
        if checkpoint_due(self.replica):
            make_checkpoint(self.replica, trim_log=False)
        write = self.replica.writes.take(self.replica.committed.seq)
        if write is not None:
            self.store.write([write])
            self.replica.writes.written()
            if write.checkpoint is not None:
                checkpoint_written(self.replica)

    def restart(self) -> None:
        (record,) = self.store.read_records()
        self.replica = Replica(record, self.store, LOG_BYTES, Losses("n"))

    def page(self, after_seq: int = 0, since_ms: int | None = None) -> LogPage:
        return read_page(self.replica, after_seq, since_ms, 0)

    def outcomes(self) -> dict[int, list[tuple[int, OperationOutcome]]]:
        return dict(self.page().outcomes)


@pytest.fixture(params=["memory", "log"])
def shard(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shard]:
    store: Store = MemoryStore("one") if request.param == "memory" else LogStore(tmp_path / "s")
    yield Shard(store)
    store.close()


def apply_examples(shard: Shard) -> dict[int, list[tuple[int, OperationOutcome]]]:
    """Applies some entries, and returns their expected outcomes."""
    messages = [OutboxMessage(number, (9, number, 0), Content("l"), 1, "q") for number in (1, 2, 3)]
    sent = shard.do(Send([Content("a"), Content("b")]), Send([Content("c")]))
    taken = shard.do(Receive(2))
    deleted = shard.do(Delete([(1, 1)]), Delete([(2, 7)]))
    empty = shard.do(Send([Content("d")]), Receive(1), Receive(10), Receive(10))
    copied = shard.do(Send([Content("a"), Content("b")]), counter=sent * 10)
    shard.do(Accept("0000000000000008/0", messages[:2]))
    again = shard.do(Accept("0000000000000008/0", messages))
    return {
        taken: [(0, Given([(1, 1, (LIFE, 10, 0)), (2, 1, (LIFE, 10, 1))]))],
        deleted: [(1, Items([Refusal.HANDLE_EXPIRED]))],
        empty: [(1, Given([(3, 1, (LIFE, 11, 0))])), (2, Given([(4, 1, (LIFE, 40, 0))])), (3, Given([]))],
        copied: [(0, Repeated())],
        again: [(0, Taken(2))],
    }


def test_a_page_has_the_outcomes_of_its_entries(shard: Shard) -> None:
    expected = apply_examples(shard)
    page = shard.page()
    assert dict(page.outcomes) == expected
    assert (page.begins, page.committed_seq, page.after_seq, len(page.entries)) == (LOG_START, shard.seq, 0, shard.seq)
    assert dict(shard.page(3).outcomes) == {seq: one for seq, one in expected.items() if seq > 3}


def test_outcomes_are_the_same_after_a_restart(shard: Shard) -> None:
    expected = apply_examples(shard)
    shard.restart()
    assert shard.outcomes() == expected


def test_outcomes_are_written_with_a_checkpoint(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_ROWS_MAX", 4)
    monkeypatch.setattr(logged_outcomes, "OUTCOME_CHUNK_BYTES", 1)
    expected = apply_examples(shard)
    assert shard.store.read_outcomes(SHARD, 0, shard.seq), "the checkpoints have written some"
    assert shard.outcomes() == expected
    shard.restart()
    assert shard.outcomes() == expected


def test_outcomes_can_be_read_while_their_checkpoint_is_written(shard: Shard) -> None:
    expected = apply_examples(shard)
    make_checkpoint(shard.replica, trim_log=False)
    write = shard.replica.writes.take(shard.replica.committed.seq)
    assert write is not None
    assert write.checkpoint is not None
    assert shard.outcomes() == expected
    shard.store.write([write])
    shard.replica.writes.written()
    checkpoint_written(shard.replica)
    assert shard.outcomes() == expected


def test_outcomes_are_deleted_with_their_entries(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_ROWS_MAX", 1)
    shard.replica.retained.share_bytes = 200
    for _ in range(30):
        shard.do(Send([Content("x" * 20)]))
        shard.do(Receive(1))
    page = shard.page()
    assert page.begins.seq == page.after_seq > 30
    receives = [seq for seq in range(page.begins.seq + 1, shard.seq + 1) if seq % 2 == 0]
    assert [seq for seq, _ in page.outcomes] == receives
    kept = shard.store.read_outcomes(SHARD, 0, shard.seq)
    assert [seq for seq, _ in logged_outcomes.outcomes_between(kept, 0, shard.seq)] == receives


def test_many_outcomes_make_a_checkpoint_due(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    """Until then they take memory. A queue that is always empty changes too few rows to need a checkpoint."""
    monkeypatch.setattr(checkpoint_policy, "OUTCOME_BYTES_MAX", 200)
    for _ in range(60):
        shard.do(Receive(1))
    assert shard.replica.retained.outcomes.size_bytes < 200
    assert shard.store.read_outcomes(SHARD, 0, shard.seq)
    assert len(shard.outcomes()) == 60


def test_a_page_can_begin_at_a_time(shard: Shard) -> None:
    apply_examples(shard)
    assert shard.page(since_ms=3_000).after_seq == 2
    assert shard.page(since_ms=3_001).after_seq == 3
    assert shard.page(since_ms=1).after_seq == 0
    late = shard.page(since_ms=10**9)
    assert (late.after_seq, late.entries) == (shard.seq, [])


def test_replicas_of_one_log_make_their_checkpoints_at_different_entries() -> None:
    """Otherwise all of them would pause together, and the queue with them."""
    shards = [Shard(MemoryStore(incarnation)) for incarnation in "ab"]
    seqs: list[set[int]] = [set(), set()]
    for _ in range(1_000):
        for shard, found in zip(shards, seqs, strict=True):
            shard.do(Send([Content("x")] * 10))
            found.add(shard.replica.checkpoint.seq)
    assert min(map(len, seqs)) > 10
    assert len(seqs[0] & seqs[1]) <= 2
