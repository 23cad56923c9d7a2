"""How operations become entries: over long distances, and without a quorum.

Without a quorum, operations wait outside the log. If they expire there, they have certainly not been carried out.
"""

from __future__ import annotations

import sys

import pytest
from msgspec.structs import replace

from distribution_manager.core.limits import (
    BYTES_UNDER_WAY_MAX,
    DEPENDENCY_WEIGHT_BYTES,
    ENTRIES_UNDER_WAY_MAX,
    STALL_MS,
    SWEEP_INTERVAL_MS,
)
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.overload import congestion_window
from shadowq.protocol.commands import (
    Accept,
    Batch,
    Command,
    Configure,
    Content,
    Delete,
    OutboxMessage,
    Receive,
    Send,
    Submit,
    Tick,
)
from shadowq.protocol.limits import (
    BUNDLE_MESSAGES_MAX,
    ENTRY_BYTES_MAX,
    HEARTBEAT_INTERVAL_MS,
    MESSAGE_WEIGHT_BYTES,
    OPERATION_HOLD_MS,
    PULSE_INTERVAL_MS,
    SILENCE_BOUND_MS,
)
from shadowq.protocol.tasks import TaskOptions
from tests.simulation.cluster.cluster import SHARD
from tests.simulation.cluster.virtual_cluster import Answer, World

SEND = Send([Content("body")])
TRACED = Content("x", trace_header="t" * 1_024)
MESSAGES = 30
UNREFERENCED = 1
"""The result of sys.getrefcount for an object that only a local variable holds."""
VISIBILITY_MS = 600_000
HOUR_MS = 3_600_000
NEARER_MS, FARTHER_MS = 80, 120
"""Delays in one direction."""
LOCAL_MS = 1
PACE_SLACK_MS = 3
"""An operation may wait for the next entry, and answers are handled in the millisecond after they arrive."""


def test_only_a_repetition_of_the_owners_last_command_of_a_kind_is_dropped() -> None:
    world = World()
    world.ask(SEND)
    leader = world.managers["m1"].owners[SHARD].leader
    settings = leader.configuration.settings
    one, other = Configure(settings), Configure(replace(settings, retention_ms=HOUR_MS))
    for command in (one, Tick(), one, other, Tick(), one):
        leader.log(command)
    assert leader.sequencer.internal == [one, Tick(), other, one]


def test_an_operation_takes_one_round_trip_to_the_nearer_shadow() -> None:
    world = World(delays={("m1", "a"): LOCAL_MS, ("m1", "b"): NEARER_MS, ("m1", "c"): FARTHER_MS})
    world.run(2_000)
    world.ask(Send([Content("first")]), within_ms=5_000)
    world.run(1_000)
    begun = []
    taken_ms: list[int] = []
    for _ in range(600):
        begun.append((world.ms, world.submit(Send([Content("x")]))))
        world.run(1)
        while begun and begun[0][1]:
            since_ms, answers = begun.pop(0)
            assert answers[0][0] is Verdict.DONE
            taken_ms.append(world.ms - since_ms)
    assert len(taken_ms) > 400
    assert max(taken_ms) <= 2 * NEARER_MS + PACE_SLACK_MS


@pytest.fixture
def open_windows(monkeypatch):
    """As if many managers sent, or one of release 0.3."""
    monkeypatch.setattr(congestion_window, "SIZE_BYTES_MIN", congestion_window.SIZE_BYTES_MAX)


@pytest.mark.usefixtures("open_windows")
def test_replicas_get_a_bounded_number_of_dependencies_at_once() -> None:
    """One entry has room for 300,000. Applying it would outlast the bound on silence, on all replicas."""
    world = World()
    world.ask(SEND)
    world.delays |= {(node, "disk"): 100 for node in "abc"}
    thousand = Submit([Content("x", task=TaskOptions(after=tuple(map(str, range(100)))))] * 10)
    fit = BYTES_UNDER_WAY_MAX // DEPENDENCY_WEIGHT_BYTES // 1_000
    answers = [world.submit(thousand) for _ in range(2 * fit)]
    world.run(90)
    leader = world.managers["m1"].core.ownership.leader(SHARD)
    assert leader is not None
    assert leader.waiting >= fit - 2
    world.run(1_000)
    assert {answer[0][0] for answer in answers} == {Verdict.DONE}


@pytest.mark.parametrize(
    ("command", "weight_bytes"),
    [
        (Send([TRACED] * BUNDLE_MESSAGES_MAX), len(TRACED.trace_header)),
        (
            Accept("source", [OutboxMessage(1, (1, 1, 0), TRACED, 0, "q")] * BUNDLE_MESSAGES_MAX),
            len(TRACED.trace_header),
        ),
        (Send([Content("x")] * BUNDLE_MESSAGES_MAX), MESSAGE_WEIGHT_BYTES),
        (Delete([(1, 1)] * BUNDLE_MESSAGES_MAX), MESSAGE_WEIGHT_BYTES),
    ],
    ids=["trace headers", "trace headers of copies", "small sends", "deletes"],
)
@pytest.mark.usefixtures("open_windows")
def test_messages_with_small_bodies_fill_an_entry(command: Command, weight_bytes: int) -> None:
    """Otherwise an entry could have 64,000 messages, and be larger than any frame."""
    world = World()
    world.ask(SEND)
    world.deaf = {"a", "b", "c"}
    world.submit(SEND)
    world.run(STALL_MS + 1)
    leader = world.managers["m1"].core.ownership.leader(SHARD)
    assert leader is not None
    fit = ENTRY_BYTES_MAX // weight_bytes // BUNDLE_MESSAGES_MAX
    for _ in range(2 * fit):
        world.submit(command)
    assert len(leader.sequencer._take()) == fit


# --- without a quorum ----------------------------------------------------------------------------------------------


def filled() -> World:
    world = World()
    world.run(2_000)
    for number in range(MESSAGES):
        assert world.ask(Send([Content(f"{number}")]))[0] is Verdict.DONE
    return world


def without_quorum(world: World) -> None:
    for name in "bc":
        world.crash(name)


def receive(world: World) -> list[Answer]:
    return world.submit(Receive(10, VISIBILITY_MS))


def received(answers: list[Answer]) -> int:
    ((verdict, result, _),) = answers
    assert verdict is Verdict.DONE
    assert isinstance(result, Batch)
    return len(result.messages)


def test_unanswered_receives_hide_no_messages() -> None:
    """Clients get no answer, and repeat their receives during the whole outage of 40 s."""
    world = filled()
    without_quorum(world)
    first = receive(world)
    world.run(STALL_MS)
    lost = []
    for _ in range(4):
        lost += [receive(world) for _ in range(3)]
        world.run(OPERATION_HOLD_MS + SWEEP_INTERVAL_MS + HEARTBEAT_INTERVAL_MS)
    for answers in [first, *lost]:
        assert [verdict for verdict, _, _ in answers] == [Verdict.EXPIRED]
    for name in "bc":
        world.start(name)
    world.run(1_000)
    given = [receive(world) for _ in range(MESSAGES // 10)]
    world.run(1_000)
    assert sum(received(answers) for answers in given) == MESSAGES - 10, "only the first receive was in the log"


def test_waiting_operations_succeed_if_the_quorum_returns_in_time() -> None:
    world = filled()
    without_quorum(world)
    world.submit(Send([Content("under way")]))
    world.run(STALL_MS)
    sent, asked = world.submit(Send([Content("late")])), receive(world)
    world.run(OPERATION_HOLD_MS // 2)
    assert not sent
    for name in "bc":
        world.start(name)
    world.run(1_000)
    assert [verdict for verdict, _, _ in sent] == [Verdict.DONE]
    assert received(asked) == 10


def test_an_expired_send_is_never_carried_out() -> None:
    world = filled()
    without_quorum(world)
    world.submit(Send([Content("under way")]))
    world.run(STALL_MS)
    command = Send([Content("refused")])
    refused = [world.submit(command) for _ in range(100)]
    world.run(OPERATION_HOLD_MS + 2 * SILENCE_BOUND_MS)
    assert {verdict for answers in refused for verdict, _, _ in answers} == {Verdict.EXPIRED}
    assert sys.getrefcount(command) == UNREFERENCED, "expired requests are freed"
    for name in "bc":
        world.start(name)
    world.run(1_000)
    _, _, summary = world.ask(None)
    assert summary is not None
    assert summary.ready == MESSAGES + 1


def test_operations_that_expire_during_a_takeover_are_freed() -> None:
    world = World()
    for name in "bc":
        world.crash(name)
    world.run(100)
    send, ask = Send([Content("x")]), Receive(10)
    answers = [world.submit(send) for _ in range(10)] + [world.submit(ask) for _ in range(10)]
    world.run(OPERATION_HOLD_MS + 1_000)
    assert {verdict for answer in answers for verdict, _, _ in answer} == {Verdict.EXPIRED}
    assert sys.getrefcount(send) == sys.getrefcount(ask) == UNREFERENCED


def test_a_blocked_owner_is_rarely_woken() -> None:
    """The nodes answer heartbeats, but their disks hang."""
    world = filled()
    for name in "bc":
        world.delays[name, "disk"] = HOUR_MS
    world.submit(Send([Content("under way")]))
    world.run(STALL_MS)
    world.submit(Send([Content("waits")]))
    alarms = world.managers["m1"].alarms
    world.run(1_000)
    assert world.managers["m1"].alarms - alarms < 20 + 1_000 // PULSE_INTERVAL_MS


def test_without_a_quorum_the_owner_does_not_busy_loop() -> None:
    world = World()
    world.ask(SEND)
    world.ask(Receive(10))
    world.deaf = {"b", "c"}
    answers = []
    for _ in range(100):
        answers.append(world.submit(SEND))
        world.run(2)
    answers.append(world.submit(Receive(10)))
    world.run(100)
    before = world.managers["m1"].alarms
    world.run(1_000)
    assert world.managers["m1"].alarms - before < 100


def test_expired_receives_do_not_delay_later_ones() -> None:
    """P6: these receives never got into the log, so they take no messages."""
    world = World()
    for _ in range(3):
        world.ask(SEND)
    world.deaf = {"b", "c"}
    sends = []
    for _ in range(ENTRIES_UNDER_WAY_MAX + 16):
        sends.append(world.submit(SEND))
        world.run(2)
    receives = [world.submit(Receive(10)) for _ in range(30)]
    world.run(13_000)
    assert all(answer[0][0] is Verdict.EXPIRED for answer in receives)
    world.deaf.clear()
    world.run(1_000)
    verdict, result, _ = world.ask(Receive(10))
    assert verdict is Verdict.DONE
    assert isinstance(result, Batch)
    assert result.messages
