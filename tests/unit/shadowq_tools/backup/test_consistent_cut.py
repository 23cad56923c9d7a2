"""The cut, against a search through all cuts; and at a point in time, with shards whose clocks differ."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distribution_manager.admin.backup_messages import Access
from distribution_manager.core.etcd.records import QueueMetadata
from shadowq.protocol.commands import Accept, Command, Entry, Operation, Receive, Settle, encode
from shadowq.protocol.copies import LogEntry
from shadowq.protocol.node_messages import Position
from shadowq_tools.backup.consistent_cut import Effect, consistent_cut
from shadowq_tools.backup.manifest import LogPiece, Manifest, ShardCopy, Snapshot
from shadowq_tools.backup.repository import writing
from shadowq_tools.backup.restore_plan import Wish, make_plan
from tests.backups import Place

SHARDS = "abc"
EFFECTS = st.lists(st.tuples(st.integers(1, 4), st.tuples(st.sampled_from(SHARDS), st.integers(1, 5))), max_size=4)


@given(st.fixed_dictionaries(dict.fromkeys(SHARDS, EFFECTS)))
def test_it_is_the_greatest_consistent_cut(effects: dict[str, list[Effect]]) -> None:
    consistent = [
        cut
        for cut in (dict(zip(SHARDS, ends, strict=True)) for ends in product(range(5), repeat=3))
        if all(seq > cut[shard] or needed <= cut[other] for shard in SHARDS for seq, (other, needed) in effects[shard])
    ]
    assert consistent_cut(dict.fromkeys(SHARDS, 4), effects) == max(consistent, key=lambda cut: sum(cut.values()))


@pytest.mark.parametrize(
    ("accepted_ms", "at_ms", "ends"), [(9_500, 9_700, [0, 0]), (10_900, 10_500, [1, 0]), (10_900, 11_000, [2, 1])]
)
def test_a_point_in_time_has_no_entry_without_its_cause(
    tmp_path: Path, accepted_ms: int, at_ms: int, ends: list[int]
) -> None:
    logs: dict[str, list[tuple[int, Command]]] = {
        "jobs": [(10_000, Receive()), (10_020, Settle(1, (("dead/0", 1),)))],
        "dead": [(accepted_ms, Accept("jobs/0@1", [], causes=(("jobs/0", 1),)))],
    }
    repository, shards = Place(tmp_path).repository, {}
    with writing(repository) as writer:
        for name, log in logs.items():
            entries = [
                LogEntry(1, seq, encode(Entry(1, seq, time_ms, [], [Operation(0, seq, command)])), 0)
                for seq, (time_ms, command) in enumerate(log, 1)
            ]
            piece = LogPiece(writer.add(entries), 1, len(log), 0, log[-1][0])
            shards[f"{name}/0"] = ShardCopy([Snapshot()], [piece], Position(1, len(log), 0), in_step=True)
        queues = [QueueMetadata(queue_id=name, name=name) for name in logs]
        writer.commit(Manifest(2, "0.2", 1, 20_000, "cut", queues, shards, Access(), []))
    assert [shard.end_seq for shard in make_plan(repository, Wish(at_ms=at_ms)).shards.values()] == ends
