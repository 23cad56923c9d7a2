"""Rows that come late: after an outage, or a second time from a restored database."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from shadowq.protocol.commands import Configure, Content, Delete, Receive, Send, Settle, Submit, Tick, Upgrade
from shadowq.protocol.tasks import TaskOptions, TaskRules
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, handles
from tests.unit.shadow_nodes.core.machine.row_histories import PAST_THE_CALL_LOG_MS, Stream, row
from tests.unit.shadow_nodes.core.machine.tasks.test_task_histories import check_index

DAY_MS = 86_400_000
FIRST = ("waits", "is in flight", "is done", "is a dead letter")


@pytest.mark.parametrize("first", FIRST)
@pytest.mark.parametrize("kind", ["plain", "tasks", "statuses", "tasks later"])
@pytest.mark.parametrize("fifo", [False, True], ids=["standard", "fifo"])
def test_a_row_that_comes_back_late_is_known_or_a_message_of_its_own(fifo: bool, kind: str, first: str) -> None:
    """With "tasks later", both are plain messages when the queue enters task mode, and then get the same id there."""
    rules = TaskRules(fair=False, status_ms=DAY_MS if kind == "statuses" else 0)
    shard = Shard(fifo=fifo, rules=rules, max_receive_count=1, dead_letter_queue="dlq")
    shard.do(Upgrade(6))
    content = Content("row", group_id="g", deduplication_id="d" * fifo)
    if kind == "tasks":
        content = replace(content, task=TaskOptions(name="named"))

    def relay(source: str) -> int:
        stream = Stream(source)
        shard.do(stream.batches[0])
        reached = shard.do(stream.next_batch([row(1, content)]))
        assert reached.position == stream.position
        return int(reached.taken)

    assert relay("before") == 1
    held = [] if first == "waits" else handles(shard.do(Receive(1, 0 if first == "is a dead letter" else DAY_MS // 4)))
    if first == "is done":
        shard.do(Delete([held.pop()]))
    elif first == "is a dead letter":
        shard.now += 1
        assert shard.do(Receive(1, None)).messages == []
        assert shard.summary().outbox == 1
        shard.do(Settle(2**62))
        held = []
    shard.now += PAST_THE_CALL_LOG_MS
    shard.do(Tick())
    is_known = kind == "statuses" or (kind == "tasks" and first in FIRST[:2])
    assert relay("restored") == (not is_known)
    if kind == "tasks later":
        shard.do(Configure(replace(shard.machine._state.settings, version=2, rules=replace(rules, status_ms=DAY_MS))))
    shard.restart()

    delivered = 0
    for _ in range(3):
        shard.do(Delete(held))
        delivered += len(held := handles(shard.do(Receive(1, None))))
        if shard.machine._state.task_mode:
            check_index(shard.machine._state)
        shard.restart()
    assert delivered == (first == "waits") + (not is_known)
    assert list(shard.machine.browse()) == []


MINUTE_MS = 60_000


class Keyed:
    """A queue that keeps a deduplication id or a unique key for five minutes. All its messages have the same one."""

    def __init__(self, fifo: bool, version: int = 7) -> None:
        self.shard = Shard(fifo=fifo, rules=TaskRules(fair=False, unique_ms=5 * MINUTE_MS))
        self.fifo, self.stream, self.count = fifo, Stream("shop"), 0
        self.shard.do_all(Upgrade(version), self.stream.batches[0])

    def content(self, body: str) -> Content:
        if self.fifo:
            return Content(body, group_id="g", deduplication_id="key")
        return Content(body, task=TaskOptions(unique_key="key"))

    def relay(self, *ages_in_minutes: int) -> None:
        for age in ages_in_minutes:
            self.count += 1
            self.shard.do(self.stream.next_batch([row(self.count, self.content(str(age)), age * MINUTE_MS)]))
            self.shard.restart()

    def send(self, body: str) -> None:
        self.shard.do((Send if self.fifo else Submit)([self.content(body)]))

    def bodies(self) -> list[str]:
        return [one.content.body for one in self.shard.do(Receive(10, None)).messages]


@pytest.mark.parametrize("fifo", [False, True], ids=["unique key", "deduplication id"])
class TestDeduplicationCountsFromTheInsert:
    def test_rows_that_arrive_together_are_duplicates_as_direct_sends_would_have_been(self, fifo: bool) -> None:
        queue = Keyed(fifo)
        queue.relay(120, 116, 112, 60, 0)
        assert queue.bodies() == ["120", "112", "60", "0"]

    def test_version_6_counts_from_the_arrival(self, fifo: bool) -> None:
        queue = Keyed(fifo, version=6)
        queue.relay(120, 60)
        assert queue.bodies() == ["120"]

    def test_an_old_row_does_not_swallow_a_direct_send(self, fifo: bool) -> None:
        queue = Keyed(fifo)
        queue.relay(60)
        queue.shard.now += MINUTE_MS
        queue.send("direct")
        queue.shard.now += 4 * MINUTE_MS + 1  # The row's own timer ends.
        queue.shard.do(Tick())
        queue.send("its duplicate")
        assert queue.bodies() == ["60", "direct"]

    def test_a_direct_send_neither_swallows_an_old_row_nor_loses_its_key(self, fifo: bool) -> None:
        queue = Keyed(fifo)
        queue.send("direct")
        queue.relay(60, 2)
        queue.send("its duplicate")
        assert queue.bodies() == ["direct", "60"]
