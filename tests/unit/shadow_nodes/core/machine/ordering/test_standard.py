"""A standard queue: order, visibility, handles, delays, limits."""

from __future__ import annotations

import pytest

from shadow_nodes.core.machine.backlog import memory_window, paged_queue
from shadow_nodes.core.machine.commands import receiving, sending
from shadowq.protocol.commands import (
    ChangeVisibility,
    Configure,
    Content,
    Delete,
    Items,
    Open,
    Receive,
    Refusal,
    Refused,
    Send,
    Settings,
    Upgrade,
)
from shadowq.protocol.limits import VISIBILITY_TIMEOUT_MAX_MS
from shadowq.protocol.node_messages import Consumption
from tests.unit.shadow_nodes.core.machine.machine_driver import START_MS, Shard, bodies, handles


def test_messages_come_in_order_with_their_whole_content() -> None:
    shard = Shard()
    content = Content("body", b"attributes", "group", "dedup", "sender", "trace", 0)
    assert shard.do_all(Open("owner"), Send([content]), Send([Content("second")])) == [None, None, None]
    shard.now += 5
    first, second = shard.do(Receive(10)).messages
    assert first.content == content
    assert (first.key, first.delivery, first.receive_count, first.source) == (1, 1, 1, "")
    assert (first.sent_ms, first.first_received_ms) == (START_MS, START_MS + 5)
    assert first.message_id == (shard.session, 3, 0)
    assert second.content.body == "second"


def test_a_message_in_flight_is_invisible_until_its_timeout() -> None:
    shard = Shard(visibility_timeout_ms=1_000)
    shard.send("a")
    shard.do(Receive())
    shard.now += 999
    assert shard.summary().ready == 0
    assert shard.summary().next_ready_ms == START_MS + 1_000
    assert bodies(shard.do(Receive())) == []
    shard.now += 1
    assert shard.summary().ready == 1
    again = shard.do(Receive()).messages[0]
    assert (again.delivery, again.receive_count, again.first_received_ms) == (2, 2, START_MS)


def test_how_consumers_get_on() -> None:
    shard = Shard(visibility_timeout_ms=1_000, retention_ms=10_000)
    assert shard.machine.consumption(shard.now) == Consumption(0, 0.0)
    shard.send("a", "b")
    shard.do(Receive(visibility_timeout_ms=0))
    shard.do(Receive(2))
    shard.now += 5_000
    assert shard.machine.consumption(shard.now) == Consumption(2, 0.5)


def test_messages_that_become_visible_again_come_before_later_ones() -> None:
    shard = Shard(visibility_timeout_ms=1_000)
    shard.send("a", "b")
    shard.do(Receive(2))
    shard.send("c")
    shard.now += 1_000
    assert bodies(shard.do(Receive(10))) == ["a", "b", "c"]


def test_a_receive_with_timeout_0_returns_a_message_once_and_leaves_it_visible() -> None:
    shard = Shard()
    shard.send("a", "b")
    assert bodies(shard.do(Receive(10, 0))) == ["a", "b"]
    assert shard.summary().ready == 2
    assert [m.receive_count for m in shard.do(Receive(10)).messages] == [2, 2]


def test_a_message_is_delayed_by_its_own_delay_or_the_queues() -> None:
    shard = Shard(delay_ms=1_000)
    shard.do(Send([Content("queue's"), Content("own", delay_ms=2_000), Content("none", delay_ms=0)]))
    assert bodies(shard.do(Receive(10))) == ["none"]
    assert (shard.summary().delayed, shard.summary().next_ready_ms) == (2, START_MS + 1_000)
    shard.now += 1_000
    assert bodies(shard.do(Receive(10))) == ["queue's"]
    shard.now += 1_000
    assert bodies(shard.do(Receive(10))) == ["own"]


def test_every_handle_of_a_message_deletes_it_and_deleting_twice_succeeds() -> None:
    shard = Shard(visibility_timeout_ms=1_000)
    shard.send("a")
    old = handles(shard.do(Receive()))
    shard.now += 1_000
    shard.do(Receive())
    assert shard.do(Delete(old)) is None
    assert shard.do(Delete(old)) is None
    assert shard.machine.messages() == 0


def test_a_visible_message_can_be_deleted_by_an_old_handle_and_is_not_received_again() -> None:
    shard = Shard(visibility_timeout_ms=1_000)
    shard.send("a", "b")
    old = handles(shard.do(Receive(2)))
    shard.now += 1_000
    assert shard.do(Delete(old[:1])) is None
    assert bodies(shard.do(Receive(10))) == ["b"]


@pytest.mark.parametrize("number", [-1, 0, 2, 2**63])
def test_a_made_up_handle_deletes_nothing(number: int) -> None:
    shard = Shard()
    shard.send("a")
    shard.do(Receive())
    assert shard.do(Delete([(1, number), (77, number)])) == Items([Refusal.HANDLE_EXPIRED, None])
    assert shard.machine.messages() == 1


def test_visibility_can_be_changed_by_the_current_handle_while_in_flight() -> None:
    shard = Shard(visibility_timeout_ms=1_000)
    shard.send("a")
    (handle,) = handles(shard.do(Receive()))
    assert shard.do(ChangeVisibility([(*handle, 5_000)])) is None
    shard.now += 4_999
    assert shard.summary().ready == 0
    shard.now += 1
    assert shard.do(ChangeVisibility([(*handle, 1)])) == Items([Refusal.NOT_IN_FLIGHT])
    (newer,) = handles(shard.do(Receive()))
    outcomes = shard.do(ChangeVisibility([(*handle, 1), (9, 9, 1), (*newer, 0)]))
    assert outcomes == Items([Refusal.HANDLE_EXPIRED, Refusal.HANDLE_EXPIRED, None])
    assert shard.summary().ready == 1


def test_a_late_heartbeat_hides_a_message_that_nobody_has_received_since() -> None:
    shard = Shard(visibility_timeout_ms=1_000)
    shard.do(Upgrade(2))
    shard.send("a", "b", "c")
    first, second, third = handles(shard.do(Receive(3)))
    shard.now += 2_000
    assert shard.do(ChangeVisibility([(*first, 5_000), (*second, 5_000), (*third, 0)])) is None
    assert (shard.summary().ready, shard.summary().in_flight) == (1, 2)
    assert bodies(shard.do(Receive(10, 0))) == ["c"]
    assert shard.do(Delete([second])) is None
    assert shard.do(ChangeVisibility([(*second, 5_000)])) == Items([Refusal.HANDLE_EXPIRED])
    shard.now += 5_000
    assert bodies(shard.do(Receive(10, 0))) == ["a", "c"]
    shard.restart()
    assert shard.do(ChangeVisibility([(first[0], 2, 5_000)])) is None
    assert bodies(shard.do(Receive(10, 0))) == ["c"]


def test_an_older_handle_never_ends_or_shortens_the_timeout_of_a_later_receive() -> None:
    shard = Shard()
    shard.do(Upgrade(2))
    shard.send("a")
    (older,) = handles(shard.do(Receive(1, 0)))
    shard.do(Receive(1, 10_000))
    for timeout_ms, visible_ms in [(0, 10_000), (9_999, 10_000), (20_000, 20_000)]:
        assert shard.do(ChangeVisibility([(*older, timeout_ms)])) is None
        assert shard.summary().next_ready_ms == START_MS + visible_ms
    assert shard.do(ChangeVisibility([(older[0], 3, 0)])) == Items([Refusal.HANDLE_EXPIRED]), "nobody got that handle"


def test_a_message_stays_invisible_for_at_most_12_hours_after_its_receive() -> None:
    shard = Shard(visibility_timeout_ms=2_000, retention_ms=2 * VISIBILITY_TIMEOUT_MAX_MS)
    shard.send("a")
    (handle,) = handles(shard.do(Receive()))
    shard.now += 1_000
    too_long = shard.do(ChangeVisibility([(*handle, VISIBILITY_TIMEOUT_MAX_MS - 999)]))
    assert too_long == Items([Refusal.VISIBILITY_TOO_LONG])
    assert shard.do(ChangeVisibility([(*handle, VISIBILITY_TIMEOUT_MAX_MS - 1_000)])) is None
    assert shard.summary().next_ready_ms == START_MS + VISIBILITY_TIMEOUT_MAX_MS


def test_a_receive_is_refused_with_too_many_messages_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiving, "IN_FLIGHT_MAX_STANDARD", 3)
    shard = Shard()
    shard.send("a", "b", "c", "d")
    assert bodies(shard.do(Receive(2))) == ["a", "b"]
    assert bodies(shard.do(Receive(2))) == ["c"]
    assert shard.do(Receive(1)) == Refused(Refusal.OVER_LIMIT)
    shard.do(Delete([(1, 1)]))
    assert bodies(shard.do(Receive(1))) == ["d"]


@pytest.mark.parametrize("wanted", [-3, 0, 10_000])
def test_senseless_numbers_do_no_harm(wanted: int) -> None:
    shard = Shard()
    shard.do(Send([Content(str(i), delay_ms=-5) for i in range(12)]))
    got = shard.do(Receive(wanted, -7))
    assert len(got.messages) == min(max(wanted, 0), 10)
    shard.do(Receive(10, 2**60))
    assert shard.summary().next_ready_ms == START_MS + VISIBILITY_TIMEOUT_MAX_MS
    shard.do(ChangeVisibility([(1, 2, -(2**60)), (2, 2, 2**60)]))
    shard.restart()


def test_settings_change_with_higher_versions_only() -> None:
    shard = Shard()
    shard.do(Configure(Settings(version=5, delay_ms=9)))
    shard.do(Configure(Settings(version=5, delay_ms=10)))
    shard.do(Configure(Settings(version=4, delay_ms=11)))
    assert shard.machine.settings == Settings(version=5, delay_ms=9)
    assert shard.summary().settings_version == 5


def test_a_queue_that_changes_between_standard_and_fifo_keeps_its_messages() -> None:
    shard = Shard()
    shard.send("a", "b", group_id="g")
    shard.do(Receive(1))
    shard.do(Configure(Settings(version=2, fifo=True)))
    assert bodies(shard.do(Receive(10))) == []
    shard.do(Delete([(1, 1)]))
    assert bodies(shard.do(Receive(10))) == ["b"]
    shard.restart()


@pytest.mark.parametrize("version", [1, 2])
def test_messages_that_are_added_at_once_leave_the_same_state_as_one_by_one(
    version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_window, "STANDARD_WINDOW_MESSAGES", 7)
    monkeypatch.setattr(paged_queue, "PAGE_MESSAGES", 4)

    def history() -> list[object]:
        shard, seen = Shard(), list[object]()
        shard.do(Upgrade(version))
        for count in (2, 3, 10, 2, 9, 5, 10):
            shard.do(Send([Content("é"[: n % 2] + "x" * n, b"a" * n, sender_id=f"s{n % 3}") for n in range(count)]))
            seen += [shard.summary(), shard.machine.contents_bytes, shard.machine.digest(), shard.do(Receive(count))]
            if count % 2:
                seen.append(shard.checkpoint())
        return seen

    at_once = history()
    monkeypatch.setattr(sending, "only_stores", lambda *_: False)
    assert history() == at_once
