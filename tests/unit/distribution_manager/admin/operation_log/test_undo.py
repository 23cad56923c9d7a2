"""Undos of real state machines' logs, on virtual time: what comes back, in which order, and what is refused."""

from __future__ import annotations

import json
from base64 import b64encode
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from distribution_manager.admin.operation_log import batches, undo_plan
from distribution_manager.admin.operation_log.log_reader import Extent, LoggedEntry, MistakeError
from distribution_manager.admin.operation_log.selection import Wanted
from distribution_manager.admin.operation_log.undo import _Undo
from distribution_manager.core.queue_config.queue_attributes import settings_of
from distribution_manager.service.errors import QueueUnavailableError, refusal_error
from shadow_nodes.core.logged_outcomes import Outcomes, outcomes_between
from shadow_nodes.core.machine.backlog import memory_window
from shadowq.protocol import versions
from shadowq.protocol.browsing import Browse, Cursor, Filter
from shadowq.protocol.commands import (
    Accept,
    Act,
    ChangeVisibility,
    Configure,
    Content,
    Delete,
    Describe,
    Operation,
    OutboxMessage,
    Purge,
    Receive,
    Redrive,
    Refusal,
    Refused,
    Repair,
    Report,
    Send,
    Session,
    Submit,
    Tick,
    Undo,
    Upgrade,
)
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.history import PURGE_JOB, UNDO_HOLD_MS
from shadowq.protocol.ids import message_id
from shadowq.protocol.moves import ConsentError, Property
from shadowq.protocol.tasks import RETRIED, Course, Phase, TaskOptions, WorkReport
from tests.unit.distribution_manager.admin.operation_log.test_replay import Out
from tests.unit.distribution_manager.memory_manager import start_memory_manager
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, bodies, handles

FIFO = {"FifoQueue": "true"}
STATUSES = {"StatusRetentionSeconds": "86400"}
DEAD = {"RedrivePolicy": '{"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:dead", "maxReceiveCount": 5}'}


class Queue(Shard):
    """One shard that keeps its history. It also stands for an undo's queue service and log reader."""

    gap_until_ms = 0

    def __init__(self, metadata, version):
        self.history, self.metadata, self.version = [], metadata, version
        self.before_undo = self.after_undo = lambda command: None
        super().__init__()
        self.do_all(Upgrade(version), Configure(replace(settings_of(metadata), version=2)))
        self.since_ms = self.now

    def do_all(self, *commands):
        self.now += 10
        operations = [Operation(0, self.counter + place, one) for place, one in enumerate(commands, 1)]
        self.counter += len(commands)
        entry, outcomes = self.entry(operations, [Session(self.session, self.counter - len(commands))]), Outcomes()
        results = self.machine.apply(entry)
        outcomes.add(entry, results, self.machine.extra_outcomes, self.machine.happened)
        found = dict(outcomes_between(outcomes.chunks(0, entry.seq), 0, entry.seq))
        self.history.append(LoggedEntry(entry, dict(found.get(entry.seq, ())), {}))
        return results

    def put(self, body, group="", **options):
        group = group or "g" * self.metadata.fifo
        content = Content(
            body, group_id=group, deduplication_id=str(self.counter), task=TaskOptions(**options) if options else None
        )
        sent = self.do((Submit if options else Send)([content]))
        return sent.messages[0][1] if sent else (self.session, self.counter, 0)

    def consume(self, count=10_000):
        """Receives and deletes one message at a time, so each has all that came before it behind it."""
        found = []
        while len(found) < count and (batch := self.do(Receive(1))).messages:
            self.do(Delete(handles(batch)))
            found += bodies(batch)
        return found

    def begin_range(self):
        """Earlier entries are not read unless the undo asks for them."""
        self.since_ms = self.now = self.now + 120_000

    def key_of(self, body):
        return next(one.key for one in self.machine.browse() if one.content.body == body)

    def status(self, reference):
        return self.do(Describe([(reference, "g" * self.metadata.fifo)])).found[0]

    async def undo(self, *without, dry_run=False, until_ms=0, body="", **wanted):
        out, readers = Out(), {self.metadata.home: self}
        undo = _Undo(self, self.metadata, readers, out, accepts_gaps=False, without=frozenset(without))
        undo.is_whole = self.version >= versions.WHOLE_MOVES
        await undo.run(
            Wanted(self.since_ms, until_ms or self.now, filter=Filter(body=body), **wanted), 0, dry_run=dry_run
        )
        return SimpleNamespace(**out.last)

    @property
    def unix_ms(self):
        return self.now

    async def summarize(self, queue, shard):
        return self.summary()

    async def execute(self, queue, shard, command, principal):
        self.before_undo(command)
        if isinstance(result := self.do(command), Refused):
            raise refusal_error(result.refusal, queue.name)
        self.after_undo(command)
        return 0, 0, result

    async def extent(self, since_ms):
        return Extent(0, len(self.history), sum(one.entry.unix_ms < since_ms for one in self.history))

    async def find(self, needles):
        return []

    async def between(self, after_seq, end_seq, **_):
        for logged in self.history[after_seq:end_seq]:
            yield logged


@pytest.fixture
async def create(monkeypatch):
    monkeypatch.setattr(batches, "RETRY_SECONDS", 0)
    manager = await start_memory_manager()

    async def create(attributes, version=versions.NEWEST):
        suffix = ".fifo" * ("FifoQueue" in attributes)
        queue = await manager.queues.create_queue("orders" + suffix, FIFO if suffix else {}, {})
        return Queue(replace(queue, attributes=queue.attributes | attributes), version)

    yield create
    await manager.close()


@pytest.fixture
def single_batches(monkeypatch):
    monkeypatch.setattr(batches, "MESSAGES_PER_ACCEPT_MAX", 1)


async def swallowed(create, lost, waiting, attributes=FIFO, **more):
    queue = await create(attributes, **more)
    for body in lost:
        queue.put(body)
    assert queue.consume() == list(lost)
    for body in waiting:
        queue.put(body)
    return queue


# --- order


async def test_a_group_is_in_order_with_a_backlog_on_disk_and_after_restarts(create, monkeypatch):
    monkeypatch.setattr(memory_window, "FIFO_WINDOW_MESSAGES", 20)
    queue, backlog = await swallowed(create, "ab", ""), [str(number) for number in range(700)]
    queue.do(Send([Content(body, group_id="g", deduplication_id=f"of {body}") for body in backlog]))
    queue.restart()
    assert queue.summary().tail
    queue.after_undo = lambda _: queue.restart()
    assert (await queue.undo()).messages == 2
    assert bodies(queue.do(Receive(10, 0))) == ["a", "b", *backlog[:8]]
    assert queue.consume() == ["a", "b", *backlog]


async def test_a_message_takes_its_place_between_others_however_often_it_returns(create):
    queue = await swallowed(create, "", "abcd")
    queue.do(Repair(Act.DELETE, [(queue.key_of("c"), 0)]))
    await queue.undo(operator_deletes=True)
    assert queue.consume(3) == list("abc")
    await queue.undo(Property.ORDER, body="c", again=True)
    await queue.undo(Property.ORDER, body="a")
    await queue.undo()
    assert queue.consume() == list("abcd")


async def test_pages_list_a_group_in_the_order_of_its_delivery(create):
    queue = await swallowed(create, "ab", "cd")
    await queue.undo()
    cursor, found = Cursor(), []
    while cursor:
        page = queue.machine.page(Browse(0, cursor, Filter(), 1, True), queue.now)
        cursor, found = page.cursor, found + page.found
    assert [one.message.content.body for one in found] == list("abcd")
    assert [one.place for one in found] == sorted({one.place for one in found})


async def test_a_release_in_steps_reaches_the_messages_behind_an_undone_one(create):
    queue = await swallowed(create, "a", "b")
    await queue.undo()
    for handle in handles(queue.do(Receive(2))):
        queue.do(Repair(Act.RELEASE, [handle], job="1"))
    assert queue.summary().in_flight == 0


async def test_undone_dead_letters_are_redriven_first(create):
    queue = await create(FIFO)

    def arrive(number):
        content = Content(str(number), group_id="g")
        queue.do(Accept("x", [OutboxMessage(number, (9, number, 0), content, queue.now, "", "work.fifo")]))

    arrive(1)
    queue.do(Purge())
    arrive(2)
    await queue.undo()
    for _ in range(2):
        queue.do(Redrive("task", 10))
    assert [one.content.body for one in queue.machine.read_outbox(0, 10)] == ["1", "2"]


async def test_a_later_message_that_was_handled_needs_consent(create):
    queue = await swallowed(create, "a", "bc")
    until_ms = queue.now
    queue.put("other", "h")
    assert queue.consume(1) == ["b"]
    before = queue.machine.digest()
    assert "in 1 group (g)" in (await queue.undo(dry_run=True, until_ms=until_ms)).refusals[0]
    with pytest.raises(ConsentError, match=r"has been handled.*--without order$"):
        await queue.undo(until_ms=until_ms)
    assert queue.machine.digest() == before
    await queue.undo(Property.ORDER, until_ms=until_ms)
    assert [body for body in queue.consume() if body != "other"] == ["a", "c"]


async def test_a_group_in_flight_needs_consent_and_still_has_one_consumer(create):
    queue = await swallowed(create, "a", "b")
    held = handles(queue.do(Receive(1)))
    with pytest.raises(ConsentError, match="may be in flight"):
        await queue.undo()
    await queue.undo(Property.ORDER)
    assert queue.consume() == []
    queue.do(ChangeVisibility([(*held[0], 0)]))
    assert queue.consume() == ["a", "b"]


async def test_a_later_message_whose_attempt_has_failed_needs_no_consent(create):
    queue = await swallowed(create, "a", "b")
    queue.do(Receive(1, 0))
    await queue.undo()
    assert queue.consume() == ["a", "b"]


async def test_consumers_that_go_on_cannot_overtake_an_undo(create, single_batches):
    queue, found = await swallowed(create, "abc", "d"), []
    queue.put("other", "h")
    queue.after_undo = lambda _: found.extend(queue.consume())
    await queue.undo()
    assert found == ["other", *"abcd"]


async def test_a_consumer_that_overtakes_before_the_group_is_closed_stops_the_undo(create):
    queue = await swallowed(create, "a", "bc")
    queue.before_undo = lambda command: any(command.awaited.values()) and queue.consume(1)
    with pytest.raises(ConsentError, match="has been handled"):
        await queue.undo()
    assert queue.consume() == ["c"]


async def test_an_undo_that_stalls_lets_its_groups_go_on_and_does_not_pretend(create, single_batches):
    queue, found = await swallowed(create, "ab", "c"), []

    def stall(command):
        if command.messages:
            found.extend(queue.consume())
            assert queue.summary().next_tick_ms <= queue.now + UNDO_HOLD_MS
            queue.now += UNDO_HOLD_MS
            found.extend(["stalled", *queue.consume()])

    queue.after_undo = stall
    with pytest.raises(RejectedError, match="held up"):
        await queue.undo()
    assert found == ["a", "stalled", "c"]


async def test_before_the_upgrade_is_finished_waiting_messages_need_consent(create):
    queue = await swallowed(create, "a", "b", version=6)
    with pytest.raises(ConsentError, match="upgrade --finish"):
        await queue.undo()
    await queue.undo(Property.ORDER)
    assert queue.consume() == ["b", "a"]


@pytest.mark.parametrize("version", [6, 7])
async def test_a_full_queue_refuses_an_empty_undo_only_beside_the_last_release(create, version):
    queue = await swallowed(create, "", "a", {}, version=version)
    queue.do(Configure(replace(settings_of(queue.metadata), version=3, messages_max=1)))
    assert (queue.do(Undo(queue.metadata.home, [])) == Refused(Refusal.FULL)) == (version == 6)


# --- dependencies


@pytest.mark.parametrize("attributes", [{}, FIFO], ids=str)
@pytest.mark.parametrize("reference", ["id", "charge", "alias"])
async def test_a_waiting_dependent_waits_again(create, attributes, reference):
    queue, key = await create(attributes | STATUSES), "shadowq.exclusive:1"
    charge = message_id(*queue.put("charge", name="charge", unique_key=key))
    queue.put("duplicate", name="alias", unique_key=key)
    queue.put("ship", name="ship", after=(charge if reference == "id" else reference,))
    for again in False, True:
        queue.begin_range()
        assert queue.consume(1) == ["charge"]
        await queue.undo(again=again)
        queue.restart()
        assert (queue.status("ship").phase, queue.status("ship").waits_for) == (Phase.BLOCKED, (charge,))
    batch = queue.do(Receive(10))
    assert bodies(batch) == ["charge"]
    queue.do(Delete(handles(batch)))
    assert queue.consume() == ["ship"]


async def test_a_dependent_waits_while_the_undo_is_on_its_way_and_other_tasks_do_not(create, single_batches):
    queue, found = await swallowed(create, "a", "", STATUSES), []
    queue.put("charge", name="charge")
    queue.consume()
    queue.put("ship", after=("charge",))
    queue.put("other")
    queue.after_undo = lambda _: found.extend(queue.consume())
    await queue.undo()
    assert found == ["other", "a", "charge", "ship"]


async def test_the_former_consumer_of_a_dependent_cannot_take_it_back(create):
    queue = await create(STATUSES)
    queue.put("charge", name="charge")
    queue.put("ship", name="ship", after=("charge",))
    queue.consume(1)
    (handle,) = handles(queue.do(Receive(1, 0)))
    await queue.undo()
    assert queue.do(ChangeVisibility([(*handle, 9_000)])).outcomes == [Refusal.NOT_IN_FLIGHT]
    assert queue.do(Report([(*handle, WorkReport(Course.RETRY, unstarted=True))])).outcomes == [Refusal.NOT_IN_FLIGHT]
    assert queue.status("ship").phase is Phase.BLOCKED


@pytest.mark.parametrize("attributes", [{}, STATUSES], ids=str)
async def test_undone_steps_of_one_batch_wait_for_each_other(create, attributes):
    queue = await create(attributes)
    queue.do(Submit([Content("ship", task=TaskOptions(after=("c",))), Content("charge", task=TaskOptions(name="c"))]))
    assert queue.consume() == ["charge", "ship"]
    await queue.undo()
    batch = queue.do(Receive(10))
    assert bodies(batch) == ["charge"]
    queue.do(Delete(handles(batch)))
    assert queue.consume() == ["ship"]


async def test_a_name_stays_with_the_newest_task_and_a_step_with_its_own_dependency(create):
    queue = await create(STATUSES)
    first = message_id(*queue.put("first", name="charge"))
    queue.put("ship", name="ship", after=("charge",))
    queue.consume()
    second = message_id(*queue.put("second", name="charge"))
    await queue.undo()
    assert (queue.status("charge").message_id, queue.status("ship").waits_for) == (second, (first,))


@pytest.mark.parametrize("failure", ["dead letter", "cancelled"])
async def test_an_undone_task_does_not_run_after_its_dependency_has_failed(create, failure):
    queue = await create(STATUSES | DEAD)
    charge = queue.put("charge", name="charge")
    queue.put("ship", name="ship", after=("charge",))
    queue.put("mail", after=("ship",))
    queue.do(Purge())
    await queue.undo(body="charge")
    if failure == "cancelled":
        queue.do(Repair(Act.DELETE, [(queue.key_of("charge"), 0)]))
        end = await queue.undo()
        assert (end.messages, end.blocked, queue.consume()) == (0, 2, [])
        await queue.undo(Property.DEPENDENCIES)
        assert bodies(queue.do(Receive(10))) == ["ship"]
        return
    queue.do(Report([(*handles(queue.do(Receive(1)))[0], WorkReport(Course.FAIL))]))
    end = await queue.undo()
    assert (end.messages, end.awaiting_redrive, queue.consume()) == (2, 1, [])
    content = Content("charge", task=TaskOptions(name="charge"))
    queue.do(Accept("x", [OutboxMessage(1, charge, content, 0, "", redriven=True, resumes=True)]))
    assert queue.consume() == ["charge", "ship", "mail"]


async def test_a_step_is_not_put_before_its_dependency_in_a_fifo_group(create):
    queue = await create(FIFO | STATUSES)
    charge = queue.put("charge")
    queue.put("ship", after=(message_id(*charge),))
    queue.consume()
    queue.do(Accept("replay/1", [OutboxMessage(1, charge, Content("charge", group_id="g"), queue.now, "")]))
    assert (await queue.undo()).blocked == 1
    assert queue.consume() == ["charge"]
    await queue.undo(Property.ORDER, until_ms=queue.now - 40)
    assert queue.consume() == ["ship"]


# --- times and keys


async def test_a_task_that_is_said_to_wait_for_its_own_id_stops_no_replica(create):
    queue = await create(STATUSES)
    own, home = queue.put("a", name="a"), queue.metadata.home
    queue.do(Repair(Act.MOVE, [(queue.key_of("a"), 0)], "other"))
    queue.do(Undo(home, [], waits=[(message_id(*own), message_id(*own))]))
    back = OutboxMessage(1, own, Content("a", task=TaskOptions(name="a")), queue.now, "")
    assert queue.do(Undo(home, [back], seen_seq=len(queue.history))).taken == 1


async def test_a_task_past_its_deadline_is_left_out_unless_that_is_given_up(create):
    queue = await create({})
    queue.put("late", expires_unix_ms=queue.now + 1_000)
    queue.put("soon", expires_unix_ms=queue.now + 9_000)
    queue.consume()
    queue.now += 2_000
    end = await queue.undo(dry_run=True)
    assert (end.messages, end.expired) == (1, 1)
    await queue.undo(Property.DEADLINE)
    queue.now += 9_000
    assert queue.consume() == ["late"]


async def test_a_dead_letter_comes_back_although_its_deadline_has_passed(create):
    queue = await create({})
    content = Content("late", task=TaskOptions(expires_unix_ms=queue.now - 1))
    queue.do(Accept("x", [OutboxMessage(1, (9, 1, 0), content, queue.now, "", "work")]))
    queue.do(Purge())
    end = await queue.undo()
    assert (end.messages, end.expired, queue.consume()) == (1, 0, ["late"])


async def test_an_undone_task_holds_its_unique_key(create):
    queue = await create({})
    first = queue.put("pay", unique_key="17")
    queue.consume()
    await queue.undo()
    assert queue.put("pay again", unique_key="17") == first
    assert queue.consume() == ["pay"]


@pytest.mark.parametrize(("attributes", "key"), [({}, "17"), (FIFO, "shadowq.exclusive:17")])
async def test_a_unique_key_that_is_taken_needs_consent_and_stays_with_its_holder(create, attributes, key):
    queue = await create(attributes)
    queue.put("pay", unique_key=key)
    queue.consume()
    holder = queue.put("pay again", unique_key=key)
    with pytest.raises(ConsentError, match=f"{message_id(*holder)}.*--without unique-key"):
        await queue.undo()
    await queue.undo(Property.UNIQUE_KEY)
    assert queue.put("a third time", unique_key=key) == holder
    assert sorted(queue.consume()) == ["pay", "pay again"]


@pytest.mark.parametrize("attributes", [{}, FIFO], ids=str)
@pytest.mark.parametrize(("first", "without"), [("a", ()), ("b", (Property.UNIQUE_KEY,))])
async def test_steps_with_one_key_return_in_two_undos_and_do_not_wait_for_each_other(
    create, attributes, first, without
):
    queue = await create(attributes | STATUSES)
    for body, after in ("a", ()), ("b", ("a",)):
        queue.put(body, name=body, after=after, unique_key="shadowq.exclusive:17")
        queue.consume()
    await queue.undo(Property.ORDER, Property.DEPENDENCIES, body=first)
    await queue.undo(*without)
    assert queue.consume() == ["a", "b"]


# --- once, and not what was cancelled


async def test_what_an_operator_has_deleted_returns_only_if_that_is_asked_for(create):
    queue = await swallowed(create, "", "ab", {})
    queue.begin_range()
    queue.do(Repair(Act.DELETE, [(queue.key_of("a"), 0)]))
    queue.do(Delete(handles(queue.do(Receive(1))), (RETRIED,)))
    end = await queue.undo()
    assert (end.messages, end.operator_deletes) == (0, 1)
    await queue.undo(operator_deletes=True)
    assert queue.consume() == ["a"]


async def test_an_operator_s_purge_is_no_cancellation(create):
    queue = await swallowed(create, "", "a", {})
    queue.do(Repair(Act.DELETE, [(queue.key_of("a"), 0)], job=PURGE_JOB + "1"))
    await queue.undo()
    assert queue.consume() == ["a"]


@pytest.mark.parametrize("is_renamed", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "count"),
    [("lost", "lost", 1), ("lost", "waits", 0), ("waits", "lost", 0), ("lost", "handled", 0)],
)
async def test_a_send_that_a_replay_has_brought_again_comes_back_once(create, is_renamed, first, second, count):
    queue = await create({})
    identity = queue.put("a", delay_ms=900_000 * (first == "waits"))
    queue.consume()
    queue.do(Accept("replay/1", [OutboxMessage(1, identity, Content("a"), queue.now, "", redriven=is_renamed)]))
    queue.consume(second == "lost")
    until_ms = queue.now
    queue.consume(second == "handled")
    assert [(await queue.undo(until_ms=until_ms)).messages for _ in range(2)] == [count, 0]


async def test_a_task_that_celery_has_retried_through_its_sqs_transport_comes_back_once(create):
    def task(name, retries):
        return b64encode(json.dumps({"body": "", "headers": {"id": name, "retries": retries}}).encode()).decode()

    queue = await swallowed(create, [task("a", 0), task("b", 0), task("a", 1), task("c", 0)], [task("c", 1)], {})
    assert (await queue.undo()).returned == 2
    assert queue.consume() == [task("c", 1), task("b", 0), task("a", 1)]


async def test_the_count_has_a_batch_whose_answer_was_lost_but_none_of_another_operator(create, single_batches):
    queue, seen = await swallowed(create, "abc", "", {}), []

    def lose_first_answer(command):
        seen.append(command)
        if len(seen) == 1:
            last = queue.history[-1].entry.seq
            queue.do(
                replace(
                    command,
                    messages=[replace(command.messages[0], number=command.messages[0].number + 1)],
                    seen_seq=last,
                )
            )
            raise QueueUnavailableError("no answer")

    queue.after_undo = lose_first_answer
    end = await queue.undo()
    assert (end.messages, end.returned, len(queue.consume())) == (2, 1, 3)


async def test_an_undo_that_would_remember_too_much_says_how_to_go_on(create, monkeypatch):
    monkeypatch.setattr(undo_plan, "REMEMBERED_MAX", 1)
    queue = await swallowed(create, "a", "")
    queue.put("b", "h")
    queue.consume()
    with pytest.raises(MistakeError, match="shorter range"):
        await queue.undo()


async def test_an_entry_that_is_dated_too_late_hides_no_later_deletion(create):
    """Times go back when the clocks are corrected."""
    queue = await create({})
    queue.do(Tick())
    early = queue.history[-1]
    queue.history[-1] = replace(early, entry=replace(early.entry, unix_offset_ms=9_000))
    queue.put("a")
    queue.consume()
    assert (await queue.undo(dry_run=True)).messages == 1
