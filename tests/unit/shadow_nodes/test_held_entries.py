"""The driver releases what the shaper holds. core/test_write_shaper.py has the order and the bounds."""

import pytest

from shadow_nodes.group_commit_driver import NodeDriver
from shadowq.protocol.node_messages import Appended, Ping, Pong
from tests.unit.shadow_nodes.node_harness import DecidedStore, append, sends_entry


@pytest.fixture
async def server(start_node, monkeypatch):
    """It has a write limit. Neither ticks nor measurements wake its driver."""
    monkeypatch.setattr(NodeDriver, "_tick", lambda self: None)
    server = await start_node(DecidedStore())
    server._load_timer.cancel()
    monkeypatch.setattr(server.core.shaper.limit, "written", lambda *_: None)
    server.core.shaper.limit._hold(1_000, 600_000, server.driver.now().monotonic_ms)
    return server


async def test_held_entries_are_written_in_turn_without_further_input(server, connect):
    manager = await connect(server)
    await manager.fence()
    await manager.send(*(append(seq, sends_entry(seq, body="x" * 140_000)) for seq in (1, 2, 3)))
    assert [(await manager.take(Appended)).seq for _ in range(3)] == [1, 2, 3]


async def test_a_held_entry_that_is_malformed_closes_only_its_link(server, connect):
    manager, other = await connect(server), await connect(server, name="m2", process_id=6)
    await manager.fence()
    await manager.send(append(1, b"no entry"))
    with pytest.raises(AssertionError, match="closed"):
        await manager.take(Appended)
    await other.send(Ping(1))
    await other.take(Pong)
