"""Where a backup turns when a node cannot give its log, or when the log leaves the queue's history."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from distribution_manager.admin.backup_messages import LOG_BEGINS_LATER, Mark
from shadowq.client.admin import ClusterError
from shadowq.protocol.commands import Entry, encode
from shadowq.protocol.copies import LogEntry
from shadowq.protocol.node_messages import Position
from shadowq_tools.backup import shard_copier
from shadowq_tools.backup.manifest import LogPiece, ShardCopy, Snapshot

DAMAGE = "log entry 6 is damaged"


@pytest.mark.parametrize(("damaged", "failure"), [("a", ""), ("c", ""), ("abc", DAMAGE)])
def test_a_snapshot_replaces_a_log_that_only_a_damaged_node_has(monkeypatch, damaged, failure):
    def download(_path, query, _take):
        if "after" in query:
            raise ClusterError(DAMAGE if query["node"] in damaged else LOG_BEGINS_LATER)
        return Snapshot(Position(1, 9, 0))

    monkeypatch.setattr(shard_copier, "BACKOFF", SimpleNamespace(after=lambda _: 0))
    admin = SimpleNamespace(call=lambda _: encode(Mark(1, 9, [*"abc"])), download=download)
    work = SimpleNamespace(advance=lambda *_: None)
    copier = shard_copier.ShardCopier(admin, None, work, "q/0", copy=None, from_start=True)
    copier.catch_up()
    assert (copier.failure, copier.took_snapshot) == (failure, not failure)


@pytest.mark.parametrize(
    ("ended_seq", "aging_seq", "snapshots", "first_seqs"),
    [(0, 0, [4], [1]), (2, 4, [4], [5]), (4, 5, [4, 9], [5]), (5, 7, [9], [])],
)
def test_a_copy_begins_within_the_history_and_gets_its_next_snapshot_early(ended_seq, aging_seq, snapshots, first_seqs):
    entries = [LogEntry(1, seq, encode(Entry(1, seq, 0, [], [])), 0) for seq in range(1, 10)]
    mark = Mark(1, 9, ["a"], last=Position(1, 9, 0), ended_seq=ended_seq, aging_seq=aging_seq)
    admin = SimpleNamespace(call=lambda _: encode(mark), download=lambda *_: Snapshot(mark.last))
    writer = SimpleNamespace(add=lambda _: "chunk", repository=SimpleNamespace(entries=lambda _: entries))
    former = ShardCopy([Snapshot(Position(1, 4, 0))], [LogPiece("chunk", 1, 9, 0, 0)], mark.last)
    work = SimpleNamespace(advance=lambda *_: None)
    copier = shard_copier.ShardCopier(admin, writer, work, "q/0", copy=former, from_start=True)
    copier.catch_up()
    assert [one.checkpoint.seq for one in copier.copy.snapshots] == snapshots
    assert [one.first_seq for one in copier.copy.log] == first_seqs
