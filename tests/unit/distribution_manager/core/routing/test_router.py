"""Every request is finished once, at its deadline at the latest, even if the shard's owner dies."""

from __future__ import annotations

import sys

import pytest

from distribution_manager.core.limits import (
    COMMIT_NOTICE_MS,
    CONFIRM_RESULTS_MS,
    CONFIRMED_RESULT_BYTES_MIN,
    SWEEP_INTERVAL_MS,
    WAITING_PER_SHARD_BYTES_MAX,
)
from distribution_manager.core.manager_messages import Forward, Reply, Verdict
from distribution_manager.core.metadata.queue_transactions import delete_queue
from distribution_manager.core.overload import waiting_memory
from distribution_manager.core.overload.operation_costs import held_bytes
from shadowq.protocol.commands import Batch, Content, Receive, Refusal, Refused, Result, Send
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, MIB, OPERATION_HOLD_MS
from shadowq.protocol.node_messages import Appended
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import Answer, World

SEND = Send([Content("body")])
DONE: Answer = (Verdict.DONE, None, None)
LATE_MS = SWEEP_INTERVAL_MS + HEARTBEAT_INTERVAL_MS
"""How long after its deadline a request may end."""


def owned_by_m1(delays: dict[tuple[str, str], int] | None = None) -> World:
    world = World(managers=2, delays=delays)
    assert world.ask(SEND, manager="m1") == DONE
    world.run(50)
    return world


def bodies(result: Result | None) -> list[str]:
    assert isinstance(result, Batch)
    return [message.content.body for message in result.messages]


def is_reply(source: str, target: str, message: object) -> bool:
    return isinstance(message, Reply)


# --- where requests go ---------------------------------------------------------------------------------------------


def test_any_manager_forwards_requests_to_the_owner() -> None:
    world = owned_by_m1()
    assert world.ask(SEND, manager="m2") == DONE
    _, result, _ = world.ask(Receive(10), manager="m2")
    assert bodies(result) == ["body", "body"]
    _, result, _ = world.ask(Receive(10), manager="m2")
    assert bodies(result) == []
    summary = world.ask(None, manager="m2")[2]
    assert summary is not None
    assert summary.held == 2


def test_requests_reach_an_unlinked_owner_through_another_manager() -> None:
    """The first manager that is tried as a relay may have no link to the owner either."""
    world = World(managers=4)
    world.ask(SEND, manager="m4")
    world.run(50)
    for name in ("m1", "m2"):
        world.unlink(name, "m4")
    world.run(5)
    assert world.ask(SEND, within_ms=1_000) == DONE


def test_a_former_owner_names_the_new_one_instead_of_passing_a_large_send_on() -> None:
    world = World(managers=3)
    world.ask(SEND)
    world.run(1_000)
    world.delays["watch", "m3"] = 60_000
    assert world.managers["m1"].promote(SHARD, "b", "by hand") == ""
    world.run(500)
    world.sent.clear()
    assert world.ask(Send([Content("x" * MIB)]), manager="m3") == DONE
    ways = [(source, target) for source, target, message in world.sent if isinstance(message, Forward)]
    assert ways == [("m3", "m1"), ("m3", "m2")]


def test_a_request_waits_until_its_shard_has_an_owner() -> None:
    world = World()
    world.run(50)
    world.etcd.set_available(False)
    answers = world.submit(SEND)
    world.run(OPERATION_HOLD_MS // 2)
    assert answers == [], "nobody can take the shard"
    world.etcd.set_available(True, world.ms)
    world.run(1_000)
    assert answers == [DONE]


# --- an owner that dies with a forwarded request -------------------------------------------------------------------


def test_a_forwarded_send_is_carried_out_once_although_the_owner_dies() -> None:
    """m1 has committed the send, and dies before it can answer."""
    world = owned_by_m1()
    world.loses = is_reply
    answers = world.submit(Send([Content("forwarded")]), manager="m2")
    world.run(50)
    assert answers == []
    world.crash("m1")
    world.run(3_000)
    assert answers == [DONE]
    _, result, _ = world.ask(Receive(10), manager="m2")
    assert bodies(result) == ["body", "forwarded"]


def test_a_forwarded_receive_gets_its_messages_although_the_owner_dies() -> None:
    world = owned_by_m1()
    world.loses = is_reply
    answers = world.submit(Receive(10), manager="m2")
    world.run(50)
    world.crash("m1")
    world.run(3_000)
    ((verdict, result, _),) = answers
    assert verdict is Verdict.DONE
    assert isinstance(result, Batch)
    assert [message.delivery for message in result.messages] == [1], "nobody has received it before"


def test_a_lost_forward_is_repeated_with_the_next_owner() -> None:
    world = owned_by_m1()
    world.loses = lambda source, target, message: isinstance(message, Forward)
    answers = world.submit(SEND, manager="m2")
    world.run(50)
    world.crash("m1")
    world.run(3_000)
    assert answers == [DONE]
    forwards = [message for _, _, message in world.sent if isinstance(message, Forward)]
    assert len(forwards) == 1, "m2 owns the shard now"


# --- deadlines -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("manager", ["m1", "m2"], ids=["at the owner", "forwarded"])
def test_a_request_ends_once_at_its_deadline(manager: str) -> None:
    """The owner and its links are alive, but no quorum confirms its entries."""
    world = owned_by_m1()
    world.loses = lambda source, target, message: source != "a" and isinstance(message, Appended)
    answers = world.submit(SEND, manager=manager)
    world.run(OPERATION_HOLD_MS - 10)
    assert answers == []
    world.run(LATE_MS + 10)
    assert answers == [(Verdict.EXPIRED, None, None)]
    world.loses = lambda source, target, message: False
    world.run(10_000)
    assert len(answers) == 1


def test_one_managers_wrong_clock_expires_no_request() -> None:
    """If the owner's clock is ahead, forwarded requests must not expire. If it is behind, its own must not either."""
    for error_ms in (-30_000, 30_000, 3_600_000):
        world = owned_by_m1()
        world.managers["m1"].clock.offset_ms = error_ms
        assert world.ask(SEND) == DONE
        assert world.ask(SEND, manager="m2") == DONE


# --- receives ------------------------------------------------------------------------------------------------------


def test_a_receive_waits_for_a_message() -> None:
    world = World(managers=2)
    world.ask(Receive())
    answers = world.submit(Receive(), wait_ms=3_000, manager="m2")
    world.run(2_500)
    assert answers == []
    world.ask(SEND)
    world.run(50)
    assert [bodies(result) for _, result, _ in answers] == [["body"]]


def test_a_receive_without_messages_is_answered_empty_after_its_wait_time() -> None:
    world = World(managers=2)
    world.ask(Receive())
    answers = world.submit(Receive(), wait_ms=1_500, manager="m2")
    world.run(1_490)
    assert answers == []
    world.run(100)
    assert answers == [(Verdict.DONE, Batch([]), None)]


def test_messages_that_arrive_after_their_visibility_timeout_are_not_returned() -> None:
    """The round trip to the owner takes longer than the visibility timeout."""
    world = owned_by_m1(delays={("m1", "m2"): 150, ("m1", "b"): 150})
    world.run(1_000)  # until the distance is known, the link looks silent, and a node would relay
    answers = world.submit(Receive(10, visibility_timeout_ms=200), manager="m2")
    world.run(5_000)
    assert answers == [(Verdict.EXPIRED, None, None)]
    _, result, _ = world.ask(Receive(10, visibility_timeout_ms=1_000), manager="m2")
    assert bodies(result) == ["body"]


# --- queues that are deleted ---------------------------------------------------------------------------------------


def delete(world: World) -> None:
    procedure = delete_queue(world.queue, 1)
    found = world.etcd.transact(next(procedure))
    assert world.etcd.transact(procedure.send(found)).succeeded


@pytest.mark.parametrize("manager", ["m1", "m2"])
def test_requests_of_a_deleted_queue_fail_as_gone(manager: str) -> None:
    world = owned_by_m1()
    world.deaf = {"b", "c"}
    waiting = world.submit(SEND, manager=manager)
    world.run(100)
    delete(world)
    world.run(100)
    assert waiting == [(Verdict.GONE, None, None)]
    assert world.ask(SEND, manager=manager) == (Verdict.GONE, None, None)


def test_replicas_soon_forget_a_large_result_of_a_manager_that_sends_nothing_more() -> None:
    world = World(managers=2)
    world.ask(Send([Content("x" * CONFIRMED_RESULT_BYTES_MIN)]), manager="m1")
    world.ask(Receive(), manager="m2")
    sessions = world.nodes["a"].core.replicas[SHARD].machine._state.sessions.by_id.values()

    def kept_batches() -> int:
        return sum(isinstance(result, Batch) for session in sessions for _, result in session.kept())

    assert kept_batches() == 1
    world.run(CONFIRM_RESULTS_MS + 2 * COMMIT_NOTICE_MS)
    assert kept_batches() == 0


@pytest.mark.parametrize("bound", ["WAITING_BYTES_MAX", "WAITING_PER_SHARD_BYTES_MAX"])
@pytest.mark.parametrize("second", ["m1", "m2"], ids=["own", "forwarded"])
def test_sends_that_wait_for_a_quorum_are_bounded_in_bytes(
    bound: str, second: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting_memory, bound, 25_000)
    world, large = owned_by_m1(), Send([Content("x" * 10_000)])
    for _ in range(2):
        waiting = [world.submit(large, manager=name) for name in (second,) * 3]
        small, other = world.submit(SEND), world.submit(large, manager="m2" if second == "m1" else "m1")
        world.run(100)
        assert waiting == [[DONE], [DONE], [(Verdict.DONE, Refused(Refusal.WAITING_FULL), None)]]
        assert other == [DONE], "one manager's clients do not take the room of another's"
        assert small == [DONE]


def admitted(waiting: waiting_memory.WaitingBytes, shard: str, body: str) -> int:
    """How many such sends find room."""
    size_bytes = held_bytes(Send([Content(body)]))
    return sum(waiting.admit(shard, size_bytes) for _ in range(1_000))


def test_shards_without_a_quorum_leave_room_for_the_sends_of_others() -> None:
    waiting = waiting_memory.WaitingBytes()
    assert all(admitted(waiting, f"stuck {number}", "x" * MIB) for number in range(5))
    assert admitted(waiting, "healthy", "x" * MIB)


def test_waiting_sends_count_as_they_are_in_memory() -> None:
    body = "\N{GRINNING FACE}".ljust(MIB - 3, "x")
    count = admitted(waiting_memory.WaitingBytes(), SHARD, body)
    assert 0 < count * sys.getsizeof(body) <= WAITING_PER_SHARD_BYTES_MAX + MIB


def test_the_answer_to_a_request_that_was_repeated_meanwhile_counts() -> None:
    world = owned_by_m1({("m2", "m1"): 50})
    world.run(1_000)
    answers, asker = world.submit(SEND, manager="m2"), world.managers["m2"]
    world.run(10)
    world.loses = lambda source, target, message: isinstance(message, Forward)
    asker.step(asker.core.router.forwarding.recall, "m1")
    world.run(500)
    assert answers == [DONE]
    assert bodies(world.ask(Receive(10, 60_000))[1]) == ["body", "body"]


@pytest.mark.parametrize(("timeout_ms", "is_delivered"), [(30_000, True), (250, False)])
def test_messages_from_a_recalled_attempt_count_within_their_timeout(timeout_ms: int, is_delivered: bool) -> None:
    """On a thin link, a large answer makes each way look silent before it has arrived."""
    world = owned_by_m1()
    world.loses = is_reply
    answers, asker = world.submit(Receive(1, timeout_ms), manager="m2"), world.managers["m2"]
    world.run(100)
    first = next(way[2] for way in world.sent if is_reply(*way))
    asker.step(asker.core.router.forwarding.recall, "m1")
    world.run(200)
    asker.step(asker.core.router.forwarding.replied, first)
    assert [bodies(result) for _, result, _ in answers] == [["body"]] * is_delivered
