"""A FIFO queue: groups, deduplication, receive attempts."""

from __future__ import annotations

import hashlib
from typing import Any

import pytest

from shadow_nodes.core.machine import Kind
from shadow_nodes.core.machine.commands import receiving
from shadowq.protocol.commands import (
    Batch,
    ChangeVisibility,
    Configure,
    Content,
    Delete,
    Items,
    Purge,
    Receive,
    Refusal,
    Send,
    Sent,
    Settings,
    Upgrade,
)
from shadowq.protocol.limits import DEDUPLICATION_WINDOW_MS, RECEIVE_ATTEMPT_WINDOW_MS
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, bodies, handles


def fifo(**settings: Any) -> Shard:
    return Shard(fifo=True, **settings)


def put(shard: Shard, *names: str) -> None:
    """Messages named by their group and a number, as in "a1"."""
    shard.do(Send([Content(name, group_id=name[0], deduplication_id=name) for name in names]))


def test_a_receive_takes_as_much_of_a_group_as_it_can_then_the_next() -> None:
    shard = fifo()
    put(shard, "a1", "b1", "a2", "b2", "a3")
    assert bodies(shard.do(Receive(4))) == ["a1", "a2", "a3", "b1"]


def test_a_group_waits_while_one_of_its_messages_is_in_flight() -> None:
    shard = fifo()
    put(shard, "a1", "a2", "a3", "b1")
    first = handles(shard.do(Receive(2)))
    assert bodies(shard.do(Receive(10))) == ["b1"]
    shard.do(Delete(first[:1]))
    assert shard.summary().ready == 0
    assert bodies(shard.do(Receive(10))) == []
    shard.do(Delete(first[1:]))
    assert shard.summary().ready == 1
    assert bodies(shard.do(Receive(10))) == ["a3"]


def test_a_group_delivers_the_messages_before_its_first_one_in_flight() -> None:
    """As in SQS: if a consumer returns two of ten messages, they need not wait for the timeout of the other eight."""
    shard = fifo(visibility_timeout_ms=10_000)
    put(shard, "a1", "a2", "a3", "a4", "a5")
    first = handles(shard.do(Receive(4)))
    shard.do(ChangeVisibility([(*first[0], 0), (*first[1], 0), (*first[3], 0)]))
    shard.restart()
    assert bodies(shard.do(Receive(10, 20_000))) == ["a1", "a2"]
    assert bodies(shard.do(Receive(10))) == []
    shard.now += 10_000
    assert bodies(shard.do(Receive(10))) == []
    assert shard.summary().ready == 0
    shard.now += 10_000
    assert bodies(shard.do(Receive(10))) == ["a1", "a2", "a3", "a4", "a5"]


def test_a_message_that_becomes_visible_again_is_first_in_its_group() -> None:
    shard = fifo(visibility_timeout_ms=1_000)
    put(shard, "a1", "a2")
    ((key, delivery),) = handles(shard.do(Receive()))
    shard.do(ChangeVisibility([(key, delivery, 0)]))
    assert bodies(shard.do(Receive())) == ["a1"]
    shard.now += 1_000
    assert bodies(shard.do(Receive(10))) == ["a1", "a2"]


def test_groups_take_turns() -> None:
    """As in SQS: a message that fails and is given back at once does not keep a consumer from the other groups."""
    shard = fifo()
    shard.do(Upgrade(2))
    put(shard, "a1", "a2", "b1", "b2", "c1")
    assert bodies(shard.do(Receive(3, 0))) == ["a1", "a2", "b1"]
    assert bodies(shard.do(Receive(10, 0))) == ["c1", "a1", "a2", "b1", "b2"]
    got = []
    for _ in range(4):
        got += bodies(shard.do(Receive(1, 0)))
        shard.restart()
    assert got == ["c1", "a1", "b1", "c1"]
    put(shard, "d1")
    assert bodies(shard.do(Receive(10))) == ["a1", "a2", "b1", "b2", "c1", "d1"]


def test_a_group_goes_behind_the_others_also_if_its_message_was_deleted() -> None:
    shard = fifo()
    shard.do(Upgrade(2))
    put(shard, "a1", "a2", "b1")
    shard.do(Delete(handles(shard.do(Receive(1)))))
    shard.restart()
    assert bodies(shard.do(Receive(10))) == ["b1", "a2"]


def test_turns_of_groups_without_messages_are_forgotten() -> None:
    shard = fifo()
    shard.do(Upgrade(2))
    put(shard, "a1", "b1", "c1")
    got = handles(shard.do(Receive(10)))
    shard.restart()
    turns = [row for row in shard.store.rows if row[0] == Kind.TURN]
    assert len(turns) == 3
    shard.do(Delete(got[:1]))
    shard.restart()
    assert [row for row in shard.store.rows if row[0] == Kind.TURN] == turns[1:]
    shard.do(Purge())
    shard.restart()
    assert not [row for row in shard.store.rows if row[0] == Kind.TURN]


def test_since_version_2_an_expired_handle_does_not_change_the_visibility() -> None:
    shard = fifo(visibility_timeout_ms=1_000)
    shard.do(Upgrade(2))
    put(shard, "a1")
    (older,) = handles(shard.do(Receive()))
    shard.now += 1_000
    assert shard.do(ChangeVisibility([(*older, 5_000)])) == Items([Refusal.HANDLE_EXPIRED])
    shard.do(Receive())
    assert shard.do(ChangeVisibility([(*older, 5_000)])) == Items([Refusal.HANDLE_EXPIRED])


def test_a_receive_with_timeout_0_returns_each_message_once() -> None:
    shard = fifo()
    put(shard, "a1", "a2", "b1")
    assert bodies(shard.do(Receive(10, 0))) == ["a1", "a2", "b1"]
    assert shard.summary().ready == 3


def test_only_the_queues_delay_applies_and_it_blocks_the_group() -> None:
    shard = fifo(delay_ms=1_000)
    shard.do(Send([Content("a1", group_id="a", deduplication_id="1", delay_ms=0)]))
    shard.do(Configure(Settings(version=2, fifo=True)))
    put(shard, "a2", "b1")
    assert bodies(shard.do(Receive(10))) == ["b1"]
    shard.now += 1_000
    assert bodies(shard.do(Receive(10))) == ["a1", "a2"]


def test_a_delete_needs_the_current_handle_of_a_message_in_flight() -> None:
    shard = fifo(visibility_timeout_ms=1_000)
    put(shard, "a1")
    old = handles(shard.do(Receive()))
    shard.now += 1_000
    assert shard.do(Delete(old)) == Items([Refusal.HANDLE_EXPIRED])
    current = handles(shard.do(Receive()))
    assert shard.do(Delete(old + current)) == Items([Refusal.HANDLE_EXPIRED, None])
    assert shard.do(Delete(current)) is None


def test_at_the_limit_in_flight_a_receive_is_empty_and_no_message_is_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "IN_FLIGHT_MAX_FIFO_VERSION_2", 2)
    shard = fifo()
    put(shard, "a1", "b1", "c1")
    assert bodies(shard.do(Receive(10))) == ["a1", "b1"]
    assert shard.summary().ready == 0
    assert shard.do(Receive(10)) == Batch([])
    shard.do(Delete([(1, 1)]))
    assert bodies(shard.do(Receive(10))) == ["c1"]


@pytest.mark.parametrize(("version", "in_flight"), [(2, 20_000), (3, 20_010)])
@pytest.mark.slow
def test_more_than_20_000_messages_are_in_flight_since_version_3(version: int, in_flight: int) -> None:
    shard = fifo()
    shard.do(Upgrade(version))
    shard.do(Send([Content("", group_id=str(one), deduplication_id=str(one)) for one in range(20_010)]))
    shard.do_all(*(Receive(10) for _ in range(2_001)))
    assert shard.summary().in_flight == in_flight


# --- deduplication


def test_a_duplicate_gets_the_original_result_even_if_that_message_is_deleted() -> None:
    shard = fifo()
    first = shard.send("x", group_id="g", deduplication_id="d")
    shard.do(Delete(handles(shard.do(Receive()))))
    shard.now += DEDUPLICATION_WINDOW_MS - 1
    assert shard.send("y", group_id="g", deduplication_id="d") == first == Sent([(1, (7, 2, 0))])
    assert shard.machine.messages() == 0
    shard.restart()
    assert shard.send("y", group_id="g", deduplication_id="d") == first
    shard.now += 1
    again = shard.send("y", group_id="g", deduplication_id="d")
    assert again.messages[0][0] == 2


def test_the_deduplication_window_begins_with_the_first_send_and_survives_a_purge() -> None:
    shard = fifo()
    shard.send("x", group_id="g", deduplication_id="d")
    shard.do(Purge())
    shard.now += 200_000
    assert shard.send("x", group_id="g", deduplication_id="d").messages[0][0] == 1
    shard.now += 200_000
    assert shard.send("x", group_id="g", deduplication_id="d").messages[0][0] == 2


def test_duplicates_within_one_batch_are_recognised() -> None:
    shard = fifo()
    sent = shard.send("x", "y", group_id="g", deduplication_id="d")
    assert sent.messages[0] == sent.messages[1] == (1, (7, 2, 0))


def test_content_based_deduplication() -> None:
    shard = fifo(content_based_deduplication=True)
    shard.send("same", group_id="g")
    assert shard.send("same", group_id="h").messages[0][0] == 1
    assert shard.send("same", group_id="h", deduplication_id="own").messages[0][0] == 2
    assert shard.send("z", group_id="h", deduplication_id=hashlib.sha256(b"same").hexdigest()).messages[0][0] == 1


def test_deduplication_per_group() -> None:
    shard = fifo(deduplication_scope_group=True)
    assert shard.send("x", group_id="g", deduplication_id="d").messages[0][0] == 1
    assert shard.send("x", group_id="h", deduplication_id="d").messages[0][0] == 2
    assert shard.send("x", group_id="g", deduplication_id="d").messages[0][0] == 1


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("per_group", [False, True])
def test_a_changed_scope_forgets_no_deduplication_id(per_group: bool, restarts: bool) -> None:
    shard = fifo(deduplication_scope_group=per_group)
    shard.do(Upgrade(2))
    first = shard.send("x", group_id="g", deduplication_id="d").messages[0]
    shard.do(Configure(Settings(fifo=True, deduplication_scope_group=not per_group)))
    if restarts:
        shard.restart()
    shard.now += DEDUPLICATION_WINDOW_MS - 1
    assert shard.send("x", group_id="g", deduplication_id="d").messages[0] == first
    shard.now += 1
    assert shard.send("x", group_id="g", deduplication_id="d").messages[0] != first


def test_missing_ids_are_refused_for_each_message() -> None:
    shard = fifo()
    contents = [Content("x"), Content("x", group_id="g"), Content("x", group_id="g", deduplication_id="d")]
    outcomes = shard.do(Send(contents)).messages
    assert outcomes == [Refusal.GROUP_ID_MISSING, Refusal.DEDUPLICATION_ID_MISSING, (1, (7, 2, 2))]


# --- receive attempts


def test_a_repeated_attempt_returns_the_same_handles_and_restarts_their_timeout() -> None:
    shard = fifo(visibility_timeout_ms=1_000)
    put(shard, "a1", "a2", "b1")
    first = shard.do(Receive(2, None, "attempt"))
    shard.now += 900
    shard.restart()
    again = shard.do(Receive(2, None, "attempt"))
    assert again == Batch(first.messages, shard.now + 1_000)
    assert shard.summary().next_ready_ms == shard.now + 1_000
    assert bodies(shard.do(Receive(10, None, "another"))) == ["b1"]


@pytest.mark.parametrize("what", ["deleted", "changed", "expired", "window"])
def test_a_repeated_attempt_receives_again_if_a_message_has_changed(what: str) -> None:
    shard = fifo(visibility_timeout_ms=2 * RECEIVE_ATTEMPT_WINDOW_MS)
    put(shard, "a1", "a2", "b1")
    first = handles(shard.do(Receive(2, None, "attempt")))
    if what == "deleted":
        shard.do(Delete(first[:1]))
    elif what == "changed":
        shard.do(ChangeVisibility([(*first[0], 60_000)]))
    else:
        shard.now += RECEIVE_ATTEMPT_WINDOW_MS * (1 if what == "window" else 2)
    again = shard.do(Receive(2, None, "attempt"))
    assert bodies(again) == (["a1", "a2"] if what == "expired" else ["b1"])
    assert handles(again) != first
