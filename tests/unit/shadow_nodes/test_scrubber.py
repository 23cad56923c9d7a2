"""A queue that may not be in a node's region leaves its files soon after it is erased."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest

from shadow_nodes import scrubber
from shadow_nodes.storage.log_store import LogStore
from shadowq.protocol.commands import Configure, Entry, Operation, QueueRecord, Session, Settings, Upgrade, encode
from shadowq.protocol.node_messages import Retire, Retired, Token
from shadowq.protocol.versions import NEWEST
from shadowq.runtime.clock import Clock
from tests.unit.shadow_nodes.conftest import Connect, StartNode
from tests.unit.shadow_nodes.node_harness import LIFE, SHARD, files_in, sends_entry

OTHER = "00000000000000ff/0"


async def test_a_forbidden_queue_leaves_the_files(
    start_node: StartNode, connect: Connect, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "PAUSE_MS", 0)
    monkeypatch.setattr(scrubber, "POLL_SECONDS", 0.01)
    server = await start_node(LogStore(tmp_path))
    manager = await connect(server)
    record = QueueRecord(1, msgspec.json.encode({"name": "q", "attributes": {"AllowedRegions": "r2,r3"}}))
    operations = [Operation(0, 1, Upgrade(NEWEST)), Operation(0, 2, Configure(Settings(1), record))]
    for shard in (SHARD, OTHER):
        await manager.fence(shard)
    await manager.append(1, sends_entry(1, body="it stays"), commit=1, shard=OTHER)
    await manager.append(1, encode(Entry(1, 1, Clock().now().clock_ms, [Session(LIFE, 0)], operations)), commit=1)
    await manager.append(2, sends_entry(2, body="card 4111"), commit=2)
    assert any(b"card 4111" in data for data in files_in(tmp_path).values())
    await manager.send(Retire(SHARD, Token(2, 1)))
    await manager.take(Retired)
    async with asyncio.timeout(20):
        while not (tmp_path / scrubber.SCRUBBED).exists():  # noqa: ASYNC110 - no event tells of it
            await asyncio.sleep(0.01)
    files = files_in(tmp_path)
    assert scrubber.EXPUNGE not in files
    assert [any(text in data for data in files.values()) for text in (b"card 4111", b"it stays")] == [False, True]
