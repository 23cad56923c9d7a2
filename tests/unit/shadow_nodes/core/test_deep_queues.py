"""A deep queue on a node, with the real bounds: what it keeps in memory, and what it reads at its start."""

from __future__ import annotations

import pytest

from shadow_nodes.core.machine import Kind, retention_and_purge
from shadow_nodes.core.machine.backlog.memory_window import REFILL_MESSAGES
from shadow_nodes.core.machine.backlog.message_table import READ_AHEAD_BELOW_BYTES
from shadow_nodes.core.machine.backlog.paged_queue import PAGE_MESSAGES
from shadow_nodes.core.machine.commands import sending
from shadow_nodes.core.machine.ordering.standard import StandardOrder
from shadow_nodes.core.replica_catch_up import LOG_KEPT_MS, SOURCE_SILENT_MS
from shadow_nodes.core.replica_checkpoints import expire_log
from shadowq.now import Now
from shadowq.protocol.commands import Configure, Content, Delete, Purge, Receive, Send, Settings, Tick, Upgrade
from shadowq.protocol.errors import UnreadableError
from shadowq.protocol.limits import EXPIRE_PER_ENTRY_MAX, MIB, STANDARD_WINDOW_MESSAGES
from shadowq.protocol.node_messages import Erase, Learn
from shadowq.protocol.versions import NEWEST
from tests.unit.shadow_nodes.core.test_disk_nearly_full import NOW, SHARD, TOKEN, Node

DEPTH = STANDARD_WINDOW_MESSAGES + 3_000


def fill(node: Node, count: int) -> None:
    for first in range(0, count, 1_000):
        node.do(Send([Content(f"{number}") for number in range(first, first + 1_000)]))
        node.write()


def consume(node: Node) -> list[str]:
    node.do(Receive(10))
    _, batch = node.core.replicas[SHARD].machine.answer(1, node.ends[SHARD])
    node.do(Delete([(message.key, message.delivery) for message in batch.messages]))
    node.write()
    return [message.content.body for message in batch.messages]


@pytest.fixture
def node() -> Node:
    node = Node()
    node.do(Upgrade(NEWEST))
    fill(node, DEPTH)
    return node


def test_only_the_window_is_in_memory_and_all_messages_come_in_order(node: Node) -> None:
    machine = node.core.replicas[SHARD].machine
    assert (machine.messages(), machine.messages_in_memory()) == (DEPTH, STANDARD_WINDOW_MESSAGES)
    assert len(machine._state.tail._rest._pages) == 2
    node.start()
    machine, received = node.core.replicas[SHARD].machine, []
    while bodies := consume(node):
        received += bodies
        assert machine.messages_in_memory() <= max(REFILL_MESSAGES, STANDARD_WINDOW_MESSAGES - len(received))
    assert received == [f"{number}" for number in range(DEPTH)]
    node.measure(has_room=False)
    assert [kind for kind, _, _ in node.store.read_rows(SHARD)] == [Kind.HEADER, Kind.SESSION, Kind.PAGE]


def test_a_backlog_expires_in_steps_and_leaves_no_rows(node: Node) -> None:
    node.do(Send([Content("not in the store yet")] * 500))
    node.do(Configure(Settings(version=1, retention_ms=0)))
    machine = node.core.replicas[SHARD].machine
    for left in range(DEPTH + 500, 0, -EXPIRE_PER_ENTRY_MAX):
        assert machine.messages() == left
        node.do(Tick())
    assert (machine.messages(), machine.contents_bytes, machine._state.table.held_bytes) == (0, 0, 0)
    node.measure(has_room=False)
    assert [kind for kind, _, _ in node.store.read_rows(SHARD)] == [Kind.HEADER, Kind.SESSION, Kind.PAGE]


def test_a_delayed_message_does_not_make_an_expired_tail_pass_through_the_window(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = node.core.replicas[SHARD].machine._state
    state.now_ms += 1
    sending.send(state, Send([Content("young", delay_ms=1_000)]), 1, 1)
    state.settings, entered = Settings(retention_ms=1), list[object]()
    monkeypatch.setattr(StandardOrder, "add", lambda _, message, now_ms: entered.append(message))
    assert retention_and_purge.expire(state, 2 * DEPTH) == DEPTH
    assert (state.message_count, len(entered)) == (1, (DEPTH - STANDARD_WINDOW_MESSAGES) % REFILL_MESSAGES)


def test_a_start_reads_neither_contents_nor_the_tail(node: Node) -> None:
    node.store.damage_rows(
        SHARD, [row[:2] for row in node.store.read_rows(SHARD) if row[0] in {Kind.CONTENT, Kind.PAGE}]
    )
    node.start()
    assert node.core.replicas[SHARD].machine.messages() == DEPTH


def test_a_missing_page_stops_the_node_instead_of_losing_its_messages(node: Node) -> None:
    del node.store._shards[SHARD].rows[Kind.PAGE, 3_000 // PAGE_MESSAGES]
    node.start()
    with pytest.raises(UnreadableError, match="is not in the store"):
        node.do(Send([Content("more")]))


def test_a_purge_reaches_the_store_although_nothing_follows(node: Node) -> None:
    node.do(Purge())
    node.write()
    assert {kind for kind, _, _ in node.store.read_rows(SHARD)} == {Kind.HEADER, Kind.SESSION}


def test_at_version_1_there_is_no_tail() -> None:
    node = Node()
    fill(node, DEPTH)
    assert node.core.replicas[SHARD].machine.messages_in_memory() == DEPTH


def test_the_log_is_kept_while_another_node_copies(node: Node) -> None:
    def trims_after(passed_ms: int) -> bool:
        node.core.tick(Now(passed_ms, NOW.clock_ms))
        fill(node, 2_000)
        return node.log_start() > 0

    node.core.replicas[SHARD].retained.share_bytes = 0
    node.core.copies.keep_log(SHARD, 0)
    assert not trims_after(LOG_KEPT_MS - 1)
    assert node.core.log_for(SHARD, 0)
    assert not trims_after(LOG_KEPT_MS + 1)
    assert trims_after(2 * LOG_KEPT_MS)


def test_the_log_that_a_copy_has_needed_goes_although_the_queue_is_idle(node: Node) -> None:
    node.core.replicas[SHARD].retained.share_bytes = 0
    node.core.copies.keep_log(SHARD, 0)
    fill(node, 4_000)
    node.core.tick(Now(NOW.monotonic_ms + LOG_KEPT_MS + 1, NOW.clock_ms))
    node.write()
    assert node.log_start() > 0
    node.start()
    assert node.core.replicas[SHARD].machine.messages() == DEPTH + 4_000


@pytest.mark.parametrize("limit", ["size", "age"])
def test_a_deep_queue_keeps_a_minute_of_its_log_for_a_node_that_restarts(node: Node, monkeypatch, limit) -> None:
    replica = node.core.replicas[SHARD]
    monkeypatch.setattr("shadow_nodes.core.replica_catch_up.DEEP_BYTES_MIN", replica.machine.held_bytes // 2)
    if limit == "size":
        replica.retained.share_bytes = 0
    checkpoints = []
    for step in range(4):
        node.core.tick(Now(step * LOG_KEPT_MS // 2, NOW.clock_ms))
        if limit == "age":
            expire_log(replica, replica.committed.seq)
        node.core.room.checkpoint_soon(SHARD)
        fill(node, 1_000)
        checkpoints.append(replica.checkpoint.seq)
    assert node.log_start() == checkpoints[-2]
    node.send(20)
    node.measure(has_room=False)
    assert node.log_start() == node.ends[SHARD]


def test_a_deleted_queue_is_not_held_for_the_log_that_a_copy_needs(node: Node) -> None:
    node.core.copies.keep_log(SHARD, node.core.replicas[SHARD].committed.seq)
    assert node.core.copies._log_needs
    node.core.receive(1, [Erase(SHARD)], NOW)
    node.core.tick(NOW)
    assert not node.core.copies._log_needs


@pytest.mark.parametrize("is_silent", [True, False])
@pytest.mark.parametrize("unreachable", ["b:1", "d:1"])
def test_a_copy_gives_up_its_source_only_if_the_owner_misses_it_too(is_silent, unreachable) -> None:
    core = Node().core
    core.receive(1, [Learn(SHARD, TOKEN, "b:1")], NOW)
    (first,) = core.copies.take_pulls()
    core.tick(Now(SOURCE_SILENT_MS, NOW.clock_ms))
    if not is_silent:
        core.copies.heard(first)
    core.receive(1, [Learn(SHARD, TOKEN, "c:1", unreachable=(unreachable,))], NOW)
    assert [pull.source for pull in core.copies.take_pulls()] == ["c:1"] * (is_silent and unreachable == "b:1")


def test_copies_that_fail_again_and_again_do_not_keep_the_log_for_ever(node: Node) -> None:
    """The other node may have too little disk or memory. Each attempt needs only the log after its own snapshot."""
    replica = node.core.replicas[SHARD]
    replica.retained.share_bytes = 0
    fill(node, 2_000)
    snapshots = []
    for attempt in range(4):
        node.core.tick(Now(attempt * LOG_KEPT_MS // 2, NOW.clock_ms))
        assert node.core.log_for(SHARD, 0) is None
        snapshots.append(replica.checkpoint.seq)
        node.core.copies.keep_log(SHARD, snapshots[-1])
        fill(node, 2_000)
    assert node.log_start() == snapshots[-2]


def test_receives_from_many_groups_do_not_fill_the_memory_by_reading_ahead() -> None:
    node, groups = Node(), 100
    node.do(Configure(Settings(version=1, fifo=True)))
    for group in range(groups):
        node.do(Send([Content("x" * 8_000, b"", f"{group}", f"{group}.{number}") for number in range(40)]))
    node.write()
    node.start()
    for _ in range(groups):
        node.do(Receive(1))
    assert 0 < node.core.census.contents_bytes < READ_AHEAD_BELOW_BYTES + MIB
