"""Small commands that take many large messages: the memory that a node with a real store needs for them."""

from __future__ import annotations

import sys
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from shadow_nodes.core import checkpoint_policy
from shadow_nodes.core import node as node_module
from shadow_nodes.core.machine import Machine, machine, outbox, state
from shadow_nodes.core.machine.backlog import message_table
from shadow_nodes.core.memory_budget import UNWRITTEN_BYTES_MIN, MemoryBudget, needed_bytes
from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.core.replica import Replica
from shadow_nodes.storage import chunks, log_store
from shadow_nodes.storage.encrypted_store import EncryptedStore
from shadowq.now import Now
from shadowq.protocol.commands import (
    Act,
    Command,
    Configure,
    Content,
    Delete,
    Describe,
    Entry,
    Operation,
    OutboxMessage,
    Purge,
    Receive,
    Redrive,
    Repair,
    Restore,
    Send,
    Session,
    Settings,
    Settle,
    Submit,
    Tick,
    Upgrade,
    encode,
    shard_key,
)
from shadowq.protocol.limits import CHECKPOINT_OVERDUE_FACTOR, CHECKPOINT_ROWS_MAX, KIB, LOG_RETAINED_BYTES_DEFAULT, MIB
from shadowq.protocol.node_messages import (
    LOG_START,
    Answered,
    AnswerState,
    Append,
    Applied,
    Ask,
    Fence,
    Hello,
    Load,
    NoRoom,
    Position,
    Token,
)
from shadowq.protocol.tasks import Action, Subscriber, TaskOptions, TaskRules
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.small_disks import fill, mounted

SHARD, TOKEN, START_MS = shard_key(7, 0), Token(1, 1), 1_700_000_000_000
COUNT, BODY_BYTES = 200, 32 * KIB
SCALE = 32
"""Bodies and bounds are smaller than the real ones by this factor."""
PEAK_BYTES_MAX = COUNT * BODY_BYTES // 3
BODIES = [f"{number:04}".ljust(BODY_BYTES, "x") for number in range(COUNT)]
KEYS = range(START_MS * state.NUMBERS_PER_MS, START_MS * state.NUMBERS_PER_MS + COUNT)


@pytest.fixture(autouse=True)
def scaled_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in [
        (chunks, "LATE_CHUNK_BYTES"),
        (outbox, "ENCODED_AT_ONCE_BYTES_MAX"),
        (message_table, "READ_AHEAD_BELOW_BYTES"),
        (machine, "RESULTS_BYTES_MAX"),
        (node_module, "RESULTS_BYTES_MAX"),
        (node_module, "TURN_OUTBOX_BYTES_MAX"),
        (node_module, "TURN_RESULTS_BYTES_MAX"),
        (checkpoint_policy, "CHECKPOINT_COPIED_BYTES_MAX"),
        (checkpoint_policy, "DELIVERED_FIRST_BYTES"),
        (state, "MOVED_PER_ENTRY_BYTES_MAX"),
    ]:
        monkeypatch.setattr(module, name, getattr(module, name) // SCALE)


class Node:
    """One shard on a store of files. A twin without a store applies the same entries, with all contents in memory."""

    def __init__(self, path: Path) -> None:
        self.store = log_store.LogStore(path)
        self.entries: list[Entry] = []
        self.now_ms, self.counter, self.answered_below = START_MS, 0, 0
        self.restart()
        self.core.receive(1, [Fence(SHARD, TOKEN)], self.now)

    def restart(self) -> None:
        self.core = NodeCore(NodeConfig("a", "r", "c", LOG_RETAINED_BYTES_DEFAULT), self.store)
        self.core.connected(1, Hello(OLDEST_DATA, "c", "m", 1, "r", NEWEST), self.now)

    @property
    def now(self) -> Now:
        return Now(self.now_ms, self.now_ms)

    @property
    def replica(self) -> Replica:
        return self.core.replicas[SHARD]

    def do(self, *commands: Command) -> None:
        """Commits an entry, and writes it."""
        operations = [Operation(0, self.counter + place, one) for place, one in enumerate(commands, 1)]
        self.counter += len(commands)
        seq = len(self.entries) + 1
        self.entries.append(Entry(1, seq, self.now_ms, [Session(1, self.answered_below)], operations))
        previous = Position(1, seq - 1, 0) if seq > 1 else LOG_START
        append = Append(SHARD, TOKEN, previous, [encode(self.entries[-1])], seq, want_results=True)
        self.core.receive(1, [append], self.now)
        self.write()

    def write(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        self.core.take_sends()
        batch = self.core.take_batch()
        meanwhile()
        self.store.write(batch.writes)
        meanwhile()
        self.core.written(batch)

    def checkpoint(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        self.core.room.checkpoint_soon(SHARD)
        self.write(meanwhile)

    @property
    def is_checkpointed(self) -> bool:
        return self.replica.checkpoint.seq == len(self.entries)

    def fill(self, version: int, task: TaskOptions | None = None, **settings: Any) -> None:
        """The messages are then only in the store."""
        self.do(Upgrade(version), Configure(Settings(1, dead_letter_queue="dead", **settings)))
        groups = [body[:4] if settings.get("fifo") else "" for body in BODIES]
        contents = [Content(body, b"", group, body[:4], task=task) for body, group in zip(BODIES, groups, strict=True)]
        self.do((Submit if task else Send)(contents))
        self.checkpoint()
        self.restart()

    def confirm(self) -> None:
        self.answered_below = self.counter + 1
        self.do(Tick())

    def ask(self, counters: range = range(0), outbox_max: int = 0) -> Answered:
        ask = Ask(SHARD, TOKEN, [(1, counter) for counter in counters], outbox_max, lanes_after={})
        self.core.receive(1, [ask], self.now)
        ((_, answer),) = [sent for sent in self.core.take_sends() if isinstance(sent[1], Answered)]
        assert isinstance(answer, Answered)
        return answer

    def twin(self) -> Machine:
        twin = Machine()
        for entry in self.entries:
            twin.apply(entry)
        return twin


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    node.store.close()


@contextmanager
def little_memory() -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < PEAK_BYTES_MAX
    finally:
        tracemalloc.stop()


def bodies(messages: list[OutboxMessage]) -> list[str]:
    return [message.content.body for message in messages]


def exhausted(node: Node, version: int) -> list[Command]:
    node.fill(version, max_receive_count=1)
    for _ in range(COUNT // 10):
        node.do(Receive(10))
    node.confirm()
    node.restart()
    node.now_ms += 30_000
    return [Receive()]


def redriven(node: Node, version: int) -> list[Command]:
    node.fill(version, fifo=version > 1)
    return [Redrive("task", COUNT, "other")]


def past_their_deadline(node: Node, version: int) -> list[Command]:
    node.fill(version, TaskOptions(expires_unix_ms=START_MS + 1_000), rules=TaskRules(on_deadline=Action.DEAD_LETTER))
    node.now_ms += 1_000
    return [Tick()]


def moved_by_an_operator(node: Node, version: int) -> list[Command]:
    node.fill(version)
    return [Repair(Act.MOVE, [(key, 0) for key in KEYS], "other")]


def evicted(node: Node, version: int) -> list[Command]:
    node.fill(version, fifo=True, messages_max=COUNT, evicts=True)
    return [Send([Content("small", group_id="h", deduplication_id=f"new {number}")]) for number in range(COUNT)]


Cause = Callable[[Node, int], list[Command]]


@pytest.mark.parametrize(
    ("cause", "version"),
    [(exhausted, 1), (redriven, 1)]
    + [(cause, 2) for cause in (exhausted, redriven, past_their_deadline, moved_by_an_operator, evicted)],
)
@pytest.mark.slow
def test_an_entry_that_fills_the_outbox_takes_little_memory(node: Node, cause: Cause, version: int) -> None:
    commands = cause(node, version)
    with little_memory():
        node.do(*commands)
        assert not node.is_checkpointed, "its messages may be delivered before"
        node.restart()
        node.checkpoint()
        assert node.is_checkpointed
        node.restart()
        digest = node.replica.machine.digest()
        assert needed_bytes(node.store.read_rows(SHARD)) < PEAK_BYTES_MAX
    assert digest == node.twin().digest()
    assert bodies(list(node.replica.machine.read_outbox(0, COUNT))) == BODIES


@pytest.mark.parametrize("cause", [exhausted, redriven, past_their_deadline])
def test_since_version_3_an_entry_moves_a_bounded_number_of_bytes(node: Node, cause: Cause) -> None:
    commands, per_entry = cause(node, 3), state.MOVED_PER_ENTRY_BYTES_MAX // BODY_BYTES
    for number in (1, 2):
        node.do(*commands)
        assert node.is_checkpointed
        assert bodies(list(node.replica.machine.read_outbox(0, COUNT))) == BODIES[: number * per_entry]


def test_the_outbox_can_be_read_at_each_step_of_a_checkpoint_that_deletes_its_former_rows(node: Node) -> None:
    node.do(*redriven(node, 2), Purge())
    read: list[list[str]] = []
    node.checkpoint(lambda: read.append(bodies(list(node.replica.machine.read_outbox(0, COUNT)))))
    assert read == [BODIES, BODIES]


@pytest.mark.parametrize("restores", [True, False], ids=["restore", "another dead-letter queue"])
def test_a_stored_outbox_gets_other_targets_with_little_memory(node: Node, restores: bool) -> None:
    node.do(*redriven(node, 2), Upgrade(3))
    last = list(node.replica.machine.read_outbox(0, COUNT))[-1].number
    with little_memory():
        node.do(Restore(SHARD, "cut", {"other": "new"}, "own") if restores else Settle(last, (), "other", "new"))
        node.checkpoint()
        node.restart()
        assert node.replica.machine.outbox_targets() == {"new"}
    assert bodies(list(node.replica.machine.read_outbox(0, COUNT))) == BODIES


@pytest.mark.slow
def test_copies_for_a_queue_that_takes_nothing_leave_the_memory(node: Node) -> None:
    subscribers = tuple(Subscriber(f"s{number}") for number in range(2))
    node.do(Upgrade(2), Configure(Settings(1, subscribers=subscribers, keeps_originals=False)))
    with little_memory():
        for body in BODIES:
            node.do(Send([Content(body)]))
        node.restart()
    assert bodies(list(node.replica.machine.read_outbox(0, 2 * COUNT))) == sorted(BODIES * 2)


@pytest.mark.parametrize(("version", "task"), [(1, None), (2, None), (3, TaskOptions(priority=1))])
@pytest.mark.slow
def test_the_results_of_a_crowd_of_receives_take_little_memory(
    node: Node, version: int, task: TaskOptions | None
) -> None:
    node.fill(version, task)
    waiting = range(node.counter + 1, node.counter + 1 + COUNT // 10)
    with little_memory():
        node.do(*[Receive(10) for _ in waiting])
        node.restart()
        node.checkpoint()
        assert node.is_checkpointed
        node.restart()
        digest = node.replica.machine.digest()
        for first in range(0, COUNT, 10):
            (_, _, _, batch), *others = node.ask(waiting[first // 10 :]).answers
            assert [one.content.body for one in batch.messages] == BODIES[first : first + 10]
            assert {answer[2] for answer in others} <= {AnswerState.PENDING}
    assert digest == node.twin().digest()


def test_a_checkpoint_waits_while_many_unconfirmed_results_have_deleted_messages(node: Node) -> None:
    node.fill(3)
    first = node.counter + 1
    with little_memory():
        node.do(*[Receive(10) for _ in range(COUNT // 10)], Delete([(key, 1) for key in KEYS]))
        node.checkpoint()
        assert not node.is_checkpointed
        node.restart()
        node.answered_below = node.counter - 1
        node.do(Tick())
        node.checkpoint()
        assert node.is_checkpointed
    for _ in range(2):
        last = first + COUNT // 10 - 1
        ((_, _, _, batch),) = node.ask(range(last, last + 1)).answers
        assert [one.content.body for one in batch.messages] == BODIES[-10:]
        node.restart()


def test_the_answers_of_one_turn_are_bounded_together(node: Node) -> None:
    node.fill(3)
    node.do(Receive(10))
    node.core.receive(1, [Ask(SHARD, TOKEN, [(1, node.counter)])] * 20, node.now)
    sent_bytes = sum(len(encode(message)) for _, message in node.core.take_sends())
    assert sent_bytes < node_module.TURN_RESULTS_BYTES_MAX + 11 * BODY_BYTES
    assert node.ask(range(node.counter, node.counter + 1)).answers[0][2] is AnswerState.DONE


def test_the_outbox_reads_of_one_turn_are_bounded_together_and_each_gets_its_turn(node: Node) -> None:
    node.do(Upgrade(NEWEST))
    node.fill(3)
    node.do(Redrive("task", 1, "other"))
    links, served = range(2, 40), []
    for link in links:
        node.core.connected(link, Hello(OLDEST_DATA, "c", f"m{link}", 1, "r", NEWEST), node.now)
    for _ in range(5):
        for link in links:  # as owners do whose target is stuck
            node.core.receive(link, [Ask(SHARD, TOKEN, [], 10, lanes_after={})], node.now)
        read = [link for link, sent in node.core.take_sends() if isinstance(sent, Answered) and sent.outbox]
        assert len(read) * BODY_BYTES <= node_module.TURN_OUTBOX_BYTES_MAX
        served += read
    assert served[: len(links)] == list(links)


def test_a_body_counts_what_it_takes_in_memory(node: Node) -> None:
    """One wide character makes Python store all others as widely."""
    body = "\N{GRINNING FACE}".ljust(BODY_BYTES, "x")
    size_bytes = sys.getsizeof(body)
    node.do(Upgrade(3), Send([Content(body)]), Send([Content(body)] * 2))
    assert node.replica.machine.contents_bytes == pytest.approx(3 * size_bytes, rel=0.01)
    node.do(Receive(1), Delete([(KEYS[0], 1)]))
    node.checkpoint()
    assert node.replica.machine.release_contents(0) == 0


def test_answers_and_digests_leave_no_contents_in_memory(node: Node) -> None:
    """The node counts a shard's contents anew only when it has changed."""
    node.fill(3)
    node.do(Receive(10))
    node.restart()
    node.ask(range(node.counter, node.counter + 1))
    node.replica.machine.digest()
    assert node.replica.machine.contents_bytes == 0


def test_large_results_do_not_keep_a_small_one_out_of_their_turn(node: Node) -> None:
    node.fill(3)
    node.do(Receive(10))
    other, operations = shard_key(8, 0), [Operation(0, 1, Send([Content("small")])), Operation(0, 2, Receive())]
    entry = encode(Entry(1, 1, node.now_ms, [Session(1, 0)], operations))
    small = [Fence(other, TOKEN), Append(other, TOKEN, LOG_START, [entry], 1, want_results=True)]
    node.core.receive(1, [*[Ask(SHARD, TOKEN, [(1, node.counter)])] * 2, *small], node.now)
    (applied,) = [message for _, message in node.core.take_sends() if isinstance(message, Applied)]
    assert [one.content.body for *_, batch in applied.results for one in batch.messages] == ["small"]


def test_a_replica_reads_no_contents_while_a_snapshot_replaces_its_rows(node: Node) -> None:
    node.fill(3)
    node.do(Receive(10), Redrive("task", 10, "other"))
    position = Position(1, 100, 0)
    node.store.stage(SHARD, 1, position, Machine().take_changes().puts)
    node.core.restore_snapshot(node.replica, 1, position)
    node.write()
    answer = node.ask(range(node.counter - 1, node.counter), outbox_max=10)
    assert (answer.answers[0][2], answer.outbox) == (AnswerState.PENDING, [])


def test_a_checkpoint_waits_while_many_unconfirmed_results_have_long_statuses(node: Node) -> None:
    task = TaskOptions(name="n", first_progress="p" * 8 * KIB)
    node.do(Upgrade(3), Submit([Content("body", task=task)]))
    with little_memory():
        node.do(*[Describe([("n", "")] * 100) for _ in range(10)])
        node.checkpoint()
        assert not node.is_checkpointed
        node.confirm()
        node.checkpoint()
        assert node.is_checkpointed


def test_entries_of_all_shards_that_wait_for_a_slow_disk_are_bounded(node: Node) -> None:
    node.core.room.measured(Load(), MemoryBudget(spare_bytes=0))
    shards = [shard_key(number, 0) for number in range(100, 141)]
    node.core.receive(1, [Fence(shard, TOKEN) for shard in shards], node.now)

    def is_refused(shard: str, body: str) -> bool:
        entry = Entry(1, 1, node.now_ms, [Session(1, 0)], [Operation(0, 1, Send([Content(body)]))])
        node.core.receive(1, [Append(shard, TOKEN, LOG_START, [encode(entry)], 0, want_results=False)], node.now)
        return (1, NoRoom(shard, TOKEN)) in node.core.take_sends()

    assert sum(not is_refused(shard, "x" * MIB) for shard in shards[1:]) == UNWRITTEN_BYTES_MIN // MIB
    assert not is_refused(shards[0], "small")
    node.core.take_batch()
    assert not is_refused(shards[-1], "x" * MIB)


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_a_periodic_checkpoint_copies_deleted_messages_only_after_far_more_log(node: Node, is_confirmed: bool) -> None:
    node.do(Upgrade(3), Configure(Settings(1)), Send([Content("x" * 100 * KIB)] * 3))
    node.do(Receive(10), Delete([(key, 1) for key in KEYS[:3]]))
    node.core.room.checkpoint_changed(5)
    node.write()
    assert not node.is_checkpointed
    if is_confirmed:
        node.confirm()
    else:
        node.do(*[Send([Content("x" * 500 * KIB)])] * 3)
    node.core.room.checkpoint_changed(5)
    node.write()
    assert node.is_checkpointed


@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.parametrize(("count", "body_bytes"), [(1, MIB), (CHECKPOINT_ROWS_MAX // 2, 1)], ids=["log", "rows"])
def test_a_due_checkpoint_copies_deleted_messages_only_when_it_is_overdue(
    node: Node, monkeypatch: pytest.MonkeyPatch, count: int, body_bytes: int, is_confirmed: bool
) -> None:
    """A message has two rows."""
    monkeypatch.setattr(checkpoint_policy, "CHECKPOINT_LOG_BYTES_MAX", MIB)
    bodies, enough = [letter * 150 * KIB for letter in "abc"], Send([Content("x" * body_bytes)] * count)
    node.do(Upgrade(3), Configure(Settings(1)), Send([Content(body) for body in bodies]))
    receive = node.counter + 1
    node.do(Receive(10), Delete([(key, 1) for key in KEYS[:3]]))
    for _ in range(CHECKPOINT_OVERDUE_FACTOR - 1):
        node.do(enough)
        assert not node.is_checkpointed
        node.restart()
    if is_confirmed:
        node.confirm()
    else:
        node.do(enough)
    assert node.is_checkpointed
    node.restart()
    assert node.replica.machine.digest() == node.twin().digest()
    if not is_confirmed:
        ((_, _, _, batch),) = node.ask(range(receive, receive + 1)).answers
        assert [one.content.body for one in batch.messages] == bodies


@pytest.mark.slow
def test_a_checkpoint_that_was_put_off_fits_into_the_reserve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the real bounds. An encrypted store copies large bodies that follow small ones in their entry."""
    monkeypatch.undo()
    (tmp_path / "key").write_text("ab" * 32)
    with mounted(tmp_path / "disk", size_bytes=512 * MIB) as disk, closing((node := Node(disk)).store):
        node.write()
        node.store = EncryptedStore(node.store)
        node.store.load_keys(tmp_path / "key")
        node.store.make_reserve()
        node.restart()
        node.do(Upgrade(NEWEST), Configure(Settings(1)), Send([Content("x" * MIB)] * 3))
        node.do(Receive(10), Delete([(key, 1) for key in KEYS[:3]]))
        for _ in range(CHECKPOINT_OVERDUE_FACTOR * checkpoint_policy.CHECKPOINT_LOG_BYTES_MAX // MIB - 4):
            node.do(Send([Content("x" * size_bytes) for size_bytes in (KIB, KIB, MIB)]))
        assert node.replica.checkpoint == LOG_START
        ballast = fill(disk)
        node.checkpoint()
        node.store.reclaim_space()
        assert node.is_checkpointed
        node.do(Purge())
        node.checkpoint()
        node.store.reclaim_space()
        ballast.unlink()


def test_a_periodic_checkpoint_waits_for_the_delivery_of_a_large_move(node: Node) -> None:
    node.do(*moved_by_an_operator(node, 4))
    node.core.room.checkpoint_changed(5)
    node.write()
    assert not node.is_checkpointed
