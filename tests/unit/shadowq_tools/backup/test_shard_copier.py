"""Where a backup turns when a node cannot give its log."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from distribution_manager.admin.backup_messages import LOG_BEGINS_LATER, Mark
from shadowq.client.admin import ClusterError
from shadowq.protocol.commands import encode
from shadowq.protocol.node_messages import Position
from shadowq_tools.backup import shard_copier
from shadowq_tools.backup.manifest import Snapshot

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
