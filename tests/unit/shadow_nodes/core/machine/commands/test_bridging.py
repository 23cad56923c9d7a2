"""The queue's half of the argument in docs/design/tasks.md."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shadowq.protocol.commands import (
    Accept,
    Content,
    Export,
    OutboxMessage,
    Purge,
    Reached,
    Receive,
    Restore,
    Settle,
    Submit,
    Upgrade,
)
from shadowq.protocol.tasks import TaskOptions, TaskRules
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, bodies

NUMBERS = [0, 3, 4, 9, 10, 11, 20]


def upgraded(**attributes: Any) -> Shard:
    shard = Shard(**attributes)
    shard.do(Upgrade(2))
    return shard


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.tuples(st.integers(0, 6), st.integers(0, 3)), max_size=10))
def test_runs_in_any_order_leave_no_gap_and_no_repeat(runs: list[tuple[int, int]]) -> None:
    shard, had = upgraded(), 0
    for start, count in [*runs, (0, 6)]:
        after, *numbers = NUMBERS[start : start + count + 1]
        messages = [OutboxMessage(one, (0, 0, 0), Content(str(one)), 0, "", redriven=True) for one in numbers]
        reached = shard.do(Accept("kafka/t", messages, after=after))
        held = [int(message.content.body) for message in shard.machine.browse()]
        assert held == NUMBERS[1 : len(held) + 1]
        assert reached == Reached(NUMBERS[len(held)], len(held) - had)
        had = len(held)
        shard.restart()
    assert had == 6


def test_a_batch_stays_as_it_is_until_its_own_number_is_delivered() -> None:
    shard = upgraded()
    shard.send("1", "2", "3")
    batch = shard.do(Export(0, 2))
    number = batch.messages[-1].number
    shard.do(Purge())
    shard.now += 10**9
    shard.send("4")
    assert [shard.do(Export(other, 10)) for other in (0, number - 1, number + 1)] == [batch] * 3
    shard.restart()
    assert [bodies(shard.do(Export(number, 10))) for _ in range(2)] == [["4"], ["4"]]


def test_a_batch_is_bounded_in_bytes() -> None:
    shard = upgraded()
    shard.send(*["x" * 600_000] * 3)
    assert len(shard.do(Export(0, 10)).messages) == 2


def test_dead_letters_are_no_part_of_a_batch() -> None:
    shard = upgraded(max_receive_count=1, dead_letter_queue="dead")
    shard.send("out", "dead")
    (out,) = shard.do(Export(0, 1)).messages
    shard.do_all(Receive(1, 0), Receive(1, 0))
    shard.send("later")
    assert bodies(shard.do(Export(0, 10))) == ["out"]
    assert bodies(shard.do(Export(out.number, 10))) == []
    (dead,) = list(shard.machine.read_outbox(0, 1))
    shard.do(Settle(dead.number))
    assert bodies(shard.do(Export(0, 10))) == ["later"]


@pytest.mark.parametrize("rules", [TaskRules(), TaskRules(status_ms=1_000)], ids=["plain", "tasks"])
def test_no_consumer_of_a_fifo_queue_overtakes_a_batch(rules: TaskRules) -> None:
    shard = upgraded(fifo=True, content_based_deduplication=True, rules=rules)
    shard.send("a1", "a2", "a3", group_id="a")
    shard.send("b1", group_id="b")
    batch = shard.do(Export(0, 3))
    assert bodies(batch) == ["a1", "b1", "a2"]
    shard.send("b2", group_id="b")
    assert bodies(shard.do(Receive(10))) == []
    shard.restart()
    shard.do(Export(batch.messages[-1].number, 0))
    assert sorted(bodies(shard.do(Receive(10)))) == ["a3", "b2"]


def test_notices_do_not_split_a_batch() -> None:
    shard = upgraded()
    shard.do(Submit([Content(body, task=TaskOptions(reply_to="other")) for body in "12"]))
    assert bodies(shard.do(Export(0, 10))) == []
    shard.do(Settle(list(shard.machine.read_outbox(0, 2))[-1].number))
    assert bodies(shard.do(Export(0, 10))) == ["1", "2"]


def test_a_batch_still_goes_out_after_a_restore_under_another_name() -> None:
    shard = upgraded()
    shard.send("1")
    batch = shard.do(Export(0, 10))
    shard.do(Restore("00/0", "cut", {}, "other"))
    shard.restart()
    assert shard.do(Export(0, 10)) == batch


@pytest.mark.parametrize("after", [0, 1, 2])
def test_a_source_that_has_used_a_number_again_is_refused(after: int) -> None:
    def run(after: int, *stamps: int) -> Accept:
        numbers = range(after + 1, len(stamps) + 1)
        messages = [OutboxMessage(one, (0, 0, 0), Content("x"), 0, "", redriven=True) for one in numbers]
        return Accept("kafka/t", messages, after=after, stamps=tuple(enumerate(stamps, 1)))

    shard = upgraded()
    shard.do(run(0, 11, 12))
    shard.restart()
    assert shard.do(run(after, 11, 92, 93)) == Reached(2, 0, diverged=True)
    assert shard.do(run(after, 11, 12, 13)) == Reached(3, 1)


def test_a_late_bridge_cannot_delete_a_diverted_batch() -> None:
    shard = upgraded()
    shard.send("1")
    batch = shard.do(Export(0, 10))
    shard.restart()
    assert shard.do(Export(0, 0, ("own", "other"))) == batch
    shard.restart()
    assert bodies(shard.do(Export(batch.messages[-1].number, 10))) == []
    assert bodies(shard.do(Export(0, 0, ("own", "third")))) == []
    assert [(one.source, one.target) for one in list(shard.machine.read_outbox(0, 10))] == [("own", "other")]
