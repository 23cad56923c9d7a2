"""When an owner answers, and what happens to its requests when it loses the shard."""

from __future__ import annotations

import msgspec
import pytest

from distribution_manager.core.etcd.records import encode_record, meta_key, shard_record_key
from distribution_manager.core.etcd.transactions import Remove, Transaction
from distribution_manager.core.limits import FIFO_EXPIRY_PACE_MS, TAKEN_WITHOUT_MEMORY_MAX
from distribution_manager.core.manager_messages import Verdict
from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.memory_budget import MemoryBudget
from shadowq.protocol.commands import (
    Accept,
    Batch,
    Command,
    Configure,
    Content,
    Delete,
    OutboxMessage,
    Purge,
    Receive,
    Refusal,
    Refused,
    Seal,
    Send,
    decode_entry,
)
from shadowq.protocol.limits import (
    EXPIRE_PER_ENTRY_MAX,
    HEARTBEAT_INTERVAL_MS,
    SILENCE_BOUND_MS,
    STANDARD_WINDOW_MESSAGES,
)
from shadowq.protocol.node_messages import Answered, Appended, Applied, Confirmed, Erase
from tests.simulation.cluster.cluster import QUEUE_ID, SHARD
from tests.simulation.cluster.virtual_cluster import Answer, World

SEND = Send([Content("body")])
DONE: Answer = (Verdict.DONE, None, None)
EMPTY = Batch([])


def serving(managers: int = 1) -> World:
    """m1 owns the queue, which holds one message."""
    world = World(managers=managers)
    assert world.ask(SEND) == DONE
    world.run(50)
    return world


def held(world: World, manager: str = "m1") -> int:
    summary = world.ask(None, manager=manager, within_ms=5_000)[2]
    assert summary is not None
    return summary.held


# --- answers -------------------------------------------------------------------------------------------------------


def test_a_send_is_acknowledged_when_a_quorum_has_written_it() -> None:
    """The disk in the owner's region is fast, but one replica is no quorum."""
    world = serving()
    world.delays |= {("b", "disk"): 100, ("c", "disk"): 200}
    answers = world.submit(SEND)
    world.run(95)
    assert answers == []
    world.run(15)
    assert answers == [DONE]


def test_a_waiting_send_is_replicated_together_with_the_opening_entry() -> None:
    """Each of the takeover's two writes, the promise and the entries, takes 100 ms."""
    world = serving(managers=2)
    world.delays |= {(node, "disk"): 100 for node in "abc"}
    world.managers["m2"].take(SHARD)
    answers = world.submit(SEND, manager="m2")
    world.run(250)
    assert answers == [DONE]


def test_a_receive_is_answered_when_it_is_committed_and_applied() -> None:
    world = serving()
    world.loses = lambda source, target, message: isinstance(message, Applied)
    answers = world.submit(Receive())
    world.run(50)
    assert answers == []
    world.run(1_000)
    ((verdict, result, _),) = answers
    assert verdict is Verdict.DONE, "the owner has asked for the result"
    assert isinstance(result, Batch)
    assert len(result.messages) == 1


@pytest.mark.parametrize("command", [Receive(), None], ids=["an empty answer", "a count"])
def test_empty_answers_and_counts_wait_until_a_quorum_confirms_the_owner(command: Command | None) -> None:
    """Another manager might own the shard by now, and have served other clients."""
    world = serving()
    world.ask(Receive())
    for node in "bc":
        world.nodes[node].pause()
    answers = world.submit(command)
    world.run(SILENCE_BOUND_MS - 2 * HEARTBEAT_INTERVAL_MS)
    assert answers == []
    world.nodes["b"].resume()
    world.run(10)
    assert [verdict for verdict, _, _ in answers] == [Verdict.DONE]


def test_sends_are_refused_while_a_quorum_has_no_disk_space() -> None:
    world = serving()
    for node in "bc":
        world.set_disk(node, "low")
    world.run(2 * HEARTBEAT_INTERVAL_MS)
    assert world.ask(SEND) == (Verdict.DONE, Refused(Refusal.NO_ROOM), None)
    _, result, _ = world.ask(Receive())
    assert isinstance(result, Batch)
    assert len(result.messages) == 1, "receives are allowed: they help to free space"
    world.set_disk("b", "ok")
    world.run(2 * HEARTBEAT_INTERVAL_MS)
    assert world.ask(SEND) == DONE


def fill_memory(world: World) -> None:
    for node in world.nodes.values():
        node.memory = MemoryBudget(has_room=False)
        node.measure()
    world.run(2 * HEARTBEAT_INTERVAL_MS)


def test_receives_do_not_bring_a_deep_queue_into_a_full_memory() -> None:
    world = serving()
    world.ask(Send([Content("")] * (STANDARD_WINDOW_MESSAGES + 100)))
    fill_memory(world)
    batches = [world.ask(Receive(10))[1] for _ in range(TAKEN_WITHOUT_MEMORY_MAX // 10)]
    assert world.ask(Receive())[1] == Refused(Refusal.OVER_LIMIT)
    world.ask(Delete([(message.key, message.delivery) for message in batches[-1].messages]))
    world.run(1_000)
    assert len(world.ask(Receive())[1].messages) == 1


def test_with_a_full_memory_receives_go_on_when_visibility_timeouts_have_ended() -> None:
    """Sends and receives are refused, so no entry brings the owner a new summary."""
    world = serving()
    world.ask(Send([Content("")] * (STANDARD_WINDOW_MESSAGES + 100)))
    fill_memory(world)
    for _ in range(TAKEN_WITHOUT_MEMORY_MAX // 10):
        world.submit(Receive(10, visibility_timeout_ms=2_000))
    world.run(3_000)
    world.ask(Receive())
    world.run(100)
    assert isinstance(world.ask(Receive())[1], Batch)


def test_a_full_memory_does_not_slow_the_consumers_of_a_backlog_that_is_in_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as one from release 0.1. Only they can free that memory."""
    monkeypatch.setattr(memory_window, "STANDARD_WINDOW_MESSAGES", 2 * STANDARD_WINDOW_MESSAGES)
    world = serving()
    world.ask(Send([Content("")] * (STANDARD_WINDOW_MESSAGES + 100)))
    fill_memory(world)
    for _ in range(TAKEN_WITHOUT_MEMORY_MAX // 10 + 1):
        assert isinstance(world.ask(Receive(10))[1], Batch)


def test_a_full_memory_does_not_limit_what_a_fifo_queue_has_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its messages in flight are a part of its window."""
    monkeypatch.setattr(memory_window, "FIFO_WINDOW_MESSAGES", STANDARD_WINDOW_MESSAGES)
    world = World(name="q.fifo")
    world.ask(Send([Content("", b"", f"{number}", f"{number}") for number in range(STANDARD_WINDOW_MESSAGES + 100)]))
    fill_memory(world)
    for _ in range(TAKEN_WITHOUT_MEMORY_MAX // 10 + 1):
        assert isinstance(world.ask(Receive(10))[1], Batch)


def test_a_backlog_expires_quickly_although_no_client_uses_the_queue() -> None:
    world = serving()
    world.ask(Send([Content("")] * 20_000))
    world.run(3_000)
    queue = msgspec.structs.replace(world.queue, attributes={"MessageRetentionPeriod": "1"}, version=2)
    world.put(meta_key(QUEUE_ID), encode_record(queue))
    world.run(1_500)
    assert held(world) == 0


def test_a_fifo_backlog_expires_at_its_own_pace() -> None:
    world, count = World(name="q.fifo"), 8 * EXPIRE_PER_ENTRY_MAX
    world.ask(Send([Content("", b"", "group", f"{number}") for number in range(count)]))
    world.run(3_000)
    attributes = world.queue.attributes | {"MessageRetentionPeriod": "1"}
    world.put(meta_key(QUEUE_ID), encode_record(msgspec.structs.replace(world.queue, attributes=attributes, version=2)))
    while held(world) == count and world.ms < 10_000:
        world.run(1)
    world.run(4 * FIFO_EXPIRY_PACE_MS)
    assert 0 < held(world) <= count / 2


def test_a_node_that_is_away_has_no_room() -> None:
    """Only b and c can store anything. If b were filled to its end, the queue would have no quorum any more."""
    world = serving()
    world.crash("a")
    world.set_disk("b", "low")
    world.run(SILENCE_BOUND_MS + 2 * HEARTBEAT_INTERVAL_MS)
    assert world.ask(SEND) == (Verdict.DONE, Refused(Refusal.NO_ROOM), None)
    world.start("a")
    world.run(2 * HEARTBEAT_INTERVAL_MS)
    assert world.ask(SEND) == DONE


def test_new_settings_of_the_queue_are_written_to_its_log() -> None:
    world = serving()
    queue = msgspec.structs.replace(world.queue, attributes={"DelaySeconds": "5"}, version=2)
    world.put(meta_key(QUEUE_ID), encode_record(queue))
    world.ask(SEND)
    world.run(1_000)
    entries = [decode_entry(item.data) for item in world.nodes["c"].core.log_for(SHARD, 0) or []]
    commands = [operation.command for entry in entries for operation in entry.operations]
    versions = [command.settings.version for command in commands if isinstance(command, Configure)]
    assert versions == [world.queue.version, 2]
    assert world.ask(Receive(10))[1] != EMPTY, "the first message was sent before"
    assert world.ask(Receive(10))[1] == EMPTY, "the second is delayed"


# --- the loss of the shard -----------------------------------------------------------------------------------------


def test_all_requests_of_a_lost_shard_reach_the_next_owner() -> None:
    """Some are in the log, others wait for a quorum or for a read index."""
    world = serving(managers=2)
    world.loses = lambda source, target, message: target == "m1" and isinstance(message, Appended | Confirmed)
    sends = [world.submit(Send([Content(f"{number}")])) for number in range(3)]
    world.run(20)
    sends += [world.submit(Send([Content(f"{number}")])) for number in range(3, 6)]
    count = world.submit(None)
    world.run(200)
    assert [*sends, count] == [[]] * 7
    world.managers["m2"].take(SHARD)
    world.run(3_000)
    assert world.record.owner is not None
    assert world.record.owner.manager == "m2"
    assert sends == [[DONE]] * 6
    assert [verdict for verdict, _, _ in count] == [Verdict.DONE]
    assert held(world) == 7, "each send was carried out once"


def test_a_client_gets_its_received_messages_although_the_shard_was_lost() -> None:
    """The log has the receive, and the owner waits for its result."""
    world = serving(managers=2)
    world.loses = lambda source, target, message: target == "m1" and isinstance(message, Applied | Answered)
    answers = world.submit(Receive())
    world.run(50)
    world.managers["m2"].take(SHARD)
    world.run(1_000)
    ((_, result, _),) = answers
    assert isinstance(result, Batch)
    assert [message.delivery for message in result.messages] == [1]


def test_a_waiting_receive_continues_with_the_next_owner() -> None:
    world = serving(managers=2)
    world.ask(Receive())
    answers = world.submit(Receive(), wait_ms=5_000)
    world.run(50)
    world.managers["m2"].take(SHARD)
    world.run(500)
    assert answers == []
    world.ask(SEND, manager="m2")
    world.run(50)
    assert [verdict for verdict, _, _ in answers] == [Verdict.DONE]


def test_a_replaced_owner_gets_nothing_acknowledged(monkeypatch: pytest.MonkeyPatch) -> None:
    """It hears neither from etcd nor from other managers that it was replaced."""
    monkeypatch.setattr("distribution_manager.core.link_health.detours.Detours.route_to", lambda *_: None)
    world = serving(managers=2)
    world.managers["m1"].etcd.watch.interrupted = True
    world.unlink("m1", "m2")
    world.unlink("m2", "m1")
    world.managers["m2"].take(SHARD)
    world.run(50)
    answers = world.submit(SEND)
    world.run(1_000)
    assert answers == []
    assert held(world, "m2") == 1
    world.link("m1", "m2")
    world.run(1_000)
    assert answers == [DONE], "by the next owner"
    assert held(world, "m2") == 2


def test_an_owner_that_does_not_know_of_the_deletion_cannot_refill_a_deleted_queue() -> None:
    """The third replica is down. So the owner still has every entry, and could send them to the others again."""
    world = World()
    world.crash("c")
    assert world.ask(SEND) == DONE
    world.managers["m1"].etcd.watch.interrupted = True
    world.etcd.transact(Transaction([], [Remove(shard_record_key(SHARD)), Remove(meta_key(QUEUE_ID))]))
    for name in "ab":
        world.nodes[name].received(world.managers["m1"].links[name], [Erase(SHARD)])
    answers = world.submit(SEND)
    world.run(9_000)
    assert answers == []


# --- the end of the queue ------------------------------------------------------------------------------------------


def test_a_sealed_queue_accepts_only_another_seal() -> None:
    """The manager that seals a queue may die before it deletes the queue. Then another one must be able to do it."""
    world = serving(managers=2)
    assert world.ask(Seal())[:2] == DONE[:2]
    assert world.ask(SEND)[0] is Verdict.GONE
    assert world.ask(Seal(), manager="m2")[:2] == DONE[:2]
    world.managers["m2"].take(SHARD)
    world.run(500)
    assert world.ask(SEND)[0] is Verdict.GONE, "the next owner knows it from the log"
    assert world.ask(Seal())[:2] == DONE[:2]


def test_a_new_owner_acknowledges_no_send_before_it_knows_whether_the_queue_is_sealed() -> None:
    world = serving(managers=2)
    assert world.ask(Seal())[:2] == DONE[:2]
    world.managers["m2"].take(SHARD)
    assert world.ask(SEND, manager="m2")[:2] == (Verdict.DONE, Refused(Refusal.SEALED))


@pytest.mark.parametrize("command", [Accept("source", [OutboxMessage(1, (1, 1, 0), Content("x"), 0, "q")]), Purge()])
def test_a_new_owner_of_a_sealed_queue_takes_no_dead_letter_and_no_purge(command: Command) -> None:
    """Replicas would take the dead letter, and its source would then drop it."""
    world = serving(managers=2)
    assert world.ask(Seal())[:2] == DONE[:2]
    world.managers["m2"].take(SHARD)
    world.submit(SEND, manager="m2")
    assert world.ask(command, manager="m2")[0] is Verdict.GONE
