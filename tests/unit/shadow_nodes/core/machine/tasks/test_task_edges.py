"""Task mode where it meets something else: older messages, a full outbox, settings that come late."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from shadow_nodes.core.machine.tasks.timers import OUTBOX_FULL_MESSAGES
from shadowq.protocol.commands import (
    Cancel,
    Configure,
    Content,
    Delete,
    Describe,
    Receive,
    Refusal,
    Refused,
    Send,
    Submit,
    Tick,
    Upgrade,
)
from shadowq.protocol.ids import message_id
from shadowq.protocol.limits import BUNDLE_MESSAGES_MAX, EXPIRE_PER_ENTRY_MAX
from shadowq.protocol.tasks import Limits, Phase, Subscriber, TaskOptions, TaskRules
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, bodies, handles


def upgraded(**settings: Any) -> Shard:
    shard = Shard(**settings)
    shard.do(Upgrade(2))
    return shard


def one_per_group(shard: Shard) -> Configure:
    return Configure(replace(shard.machine.settings, rules=TaskRules(group_limits=Limits(in_flight=1))))


def named(name: str, *after: str) -> Content:
    return Content(name, group_id="g", task=TaskOptions(name=name, after=after))


def test_the_older_backlog_of_a_group_at_its_limit_hides_no_other_group() -> None:
    shard = upgraded(rules=TaskRules(fair=False))
    shard.do_all(*[Send([Content("a", group_id="a")] * 10)] * 200)
    shard.send("b", group_id="b")
    shard.do(one_per_group(shard))
    while shard.summary().next_tick_ms <= shard.now:
        shard.do(Tick())
    assert bodies(shard.do(Receive(10))) == ["a", "b"]
    assert not shard.summary().ready, "or waiting receives would fill the log"


def test_expiry_keeps_up_with_bundles() -> None:
    shard = upgraded(retention_ms=1_000)
    for _ in range(3):
        shard.now += 1_000
        shard.do_all(*[Send([Content("a", group_id="a")] * BUNDLE_MESSAGES_MAX)] * 10)
        assert shard.machine.messages() == 10 * BUNDLE_MESSAGES_MAX


def test_a_fifo_queue_is_not_empty_in_the_entry_that_begins_task_mode() -> None:
    shard = upgraded(fifo=True, content_based_deduplication=True)
    shard.send("old", group_id="g")
    assert bodies(shard.do_all(Submit([named("new")]), Receive(10))[1]) == ["old", "new"]


def test_a_full_outbox_holds_up_no_task_whose_dependencies_are_done() -> None:
    shard = upgraded(rules=TaskRules(status_ms=60_000), subscribers=(Subscriber("slow"),))
    shard.do(Submit([named("fails"), named("fails too", "fails"), named("first"), named("second", "first")]))
    shard.do_all(*[Send([Content("later", delay_ms=900_000)])] * OUTBOX_FULL_MESSAGES)
    shard.do(Cancel([("fails", "g")]))
    shard.do(Delete(handles(shard.do(Receive()))))
    shard.restart()
    assert bodies(shard.do(Receive())) == ["second"]
    assert shard.summary().next_tick_ms > shard.now


def test_a_lowered_limit_closes_a_bounded_number_of_groups_in_one_entry() -> None:
    shard, groups = upgraded(rules=TaskRules(fair=False, status_ms=1)), 2 * EXPIRE_PER_ENTRY_MAX
    shard.do_all(*[Send([Content("x", group_id=str(group))]) for group in range(groups)] * 2)
    shard.do_all(*[Receive(10)] * (groups // 10))
    assert bodies(shard.do_all(one_per_group(shard), Receive())[1]) == []
    assert shard.machine._state.index.open_groups.count > 0


def test_a_message_that_can_no_longer_run_does_not_keep_its_unique_key() -> None:
    shard = upgraded(subscribers=(Subscriber("slow"),))
    shard.do(Submit([Content("late", task=TaskOptions(unique_key="k", expires_unix_ms=shard.now + 1_000))]))
    shard.do_all(*[Send([Content("later", delay_ms=900_000)])] * OUTBOX_FULL_MESSAGES)
    shard.now += 60_000
    again = Submit([Content("again", task=TaskOptions(unique_key="k"))])
    shard.do(again)
    assert bodies(shard.do(Receive(10))) == ["again"]
    shard.do(again)
    assert bodies(shard.do(Receive(10))) == []


def test_guessed_ids_make_no_cycle() -> None:
    shard = Shard(rules=TaskRules(status_ms=60_000))
    shard.do(Upgrade(2))
    ids = [message_id(shard.session, shard.counter + 1, index) for index in (1, 0)]
    shard.do(Submit([Content("x", task=TaskOptions(after=(other,))) for other in ids]))
    assert shard.summary().held == 0


def test_a_fifo_queue_cancels_nothing_before_it_knows_all_names() -> None:
    shard = Shard(fifo=True, content_based_deduplication=True)
    shard.do(Upgrade(2))
    shard.send(*map(str, range(1_000)), group_id="g")
    shard.do(Submit([Content("x", group_id="g", task=TaskOptions(name="n"))]))
    assert [shard.do(Cancel([("n", "g")])) for _ in range(2)] == [Refused(Refusal.ADOPTING), None]


def test_deliveries_before_version_3_are_not_taken_for_crashes() -> None:
    shard = upgraded()
    shard.do(Submit([named("a")]))
    shard.do_all(Receive(1, 0), Receive(1, 0), Upgrade(3))
    assert shard.do(Describe([("a", "g")])).found[0].failures == ()
    received = [shard.do(Receive(1, 0)).messages[0] for _ in range(2)]
    assert [one.delivery - 1 - one.accounted for one in received] == [0, 1]
    assert [one.attempt for one in shard.do(Describe([("a", "g")])).found[0].failures] == [3, 4]


def test_a_blocked_task_that_expires_is_a_dead_letter_since_version_3() -> None:
    for version, phase in (2, Phase.EXPIRED), (3, Phase.DEAD_LETTERED):
        shard = upgraded(retention_ms=1_000, dead_letter_queue="dead", rules=TaskRules(status_ms=9_000))
        shard.do_all(Upgrade(version), Submit([named("a"), named("b", "a")]))
        shard.now += 1_000
        assert shard.do(Describe([("b", "g")])).found[0].phase is phase
