"""Which deletions an undo takes, in the cases that are hard to bring about in a cluster."""

from __future__ import annotations

import json

import pytest

from distribution_manager.admin.operation_log.log_reader import LoggedEntry
from distribution_manager.admin.operation_log.selection import (
    Arrival,
    Courses,
    MessageState,
    Returned,
    Wanted,
    again,
)
from shadowq.protocol.browsing import Filter
from shadowq.protocol.commands import (
    Caller,
    Content,
    Delete,
    Entry,
    Items,
    Operation,
    OutboxMessage,
    Reached,
    Receive,
    Refusal,
    Refused,
    Send,
    Session,
    Undo,
)
from shadowq.protocol.history import OF_ENTRY, Fate, Happened
from shadowq.protocol.log_pages import Given
from shadowq.protocol.moves import Move

CALLERS = {1: Caller(1, "BAD", "here"), 2: Caller(2, "GOOD", "here")}
BAD, GOOD, FORGOTTEN = 1, 2, 3


def entry(*operations, events=(), outcomes=None):
    numbered = [Operation(0, place, command, caller) for place, (caller, command) in enumerate(operations)]
    happened = Happened([(fate, key, (1, key, 0), "") for fate, key in events], 0, 0)
    return LoggedEntry(Entry(1, 1, 1_000, [Session(1, 0)], numbered), {OF_ENTRY: happened, **(outcomes or {})}, CALLERS)


def read_for_bad(*entries):
    courses = Courses(Wanted(0, 2_000, "BAD"))
    for one in entries:
        courses.read(one)
    return courses.of(5), courses.missing


ARRIVAL, DELETION = entry(events=[(Fate.ARRIVED, 5)]), [(Fate.DELETED, 5)]


def test_a_refused_delete_does_not_count_against_its_consumer():
    deletes = (BAD, Delete([(5, 1)])), (GOOD, Delete([(5, 2)]))
    refused = {0: Items([Refusal.HANDLE_EXPIRED])}
    assert read_for_bad(ARRIVAL, entry(*deletes, events=DELETION, outcomes=refused)) == (MessageState.ENDED, 0)
    assert read_for_bad(ARRIVAL, entry(*deletes, events=DELETION)) == (MessageState.DELETED, 0)


def test_a_delete_whose_consumer_is_not_known_counts_as_missing():
    assert read_for_bad(ARRIVAL, entry((FORGOTTEN, Delete([(5, 1)])), events=DELETION)) == (MessageState.ENDED, 1)
    assert read_for_bad(entry((GOOD, Delete([(5, 1)])), events=DELETION))[1] == 1, "its receive may name the worker"


def test_a_restored_queue_knows_the_undos_of_its_origin():
    undo = Undo("00000000000000aa/1", [OutboxMessage(5, (1, 5, 0), Content("a"), 0, "")])
    returned = Returned()
    returned.read("00000000000000bb/0", entry((0, undo), outcomes={0: Reached(1, 1)}))
    assert [returned.of(f"00000000000000bb/{number}")[5] for number in (0, 1)] == [False, True]


def test_a_late_delete_belongs_to_the_worker_that_got_its_handle():
    receives = [
        entry((GOOD, Receive(1, consumer=name)), outcomes={0: Given([(5, delivery, (1, 5, 0))])})
        for delivery, name in ((1, "GOOD@host/BAD"), (2, "GOOD@host/other"))
    ]
    for delivery, state in (1, MessageState.DELETED), (2, MessageState.ENDED):
        assert read_for_bad(ARRIVAL, *receives, entry((GOOD, Delete([(5, delivery)])), events=DELETION)) == (state, 0)


@pytest.mark.parametrize(
    "written", ["Müller & a/b", "M\\u00fcller & a\\/b", "Müller \\u0026 a/b", "M\\u00FCller & a/b"]
)
def test_a_text_is_found_behind_the_escapes_of_json(written):
    for body in f'"{written}"', json.dumps({"Message": f'"{written}"'}, ensure_ascii=False):
        assert Wanted(filter=Filter(body="Müller & a/b")).takes(Content(body))
        assert not Wanted(filter=Filter(body="Möller & a/b")).takes(Content(body))


def test_a_refused_undo_has_brought_nothing_back():
    undo, returned = Undo("00/0", [OutboxMessage(5, (1, 5, 0), Content("a"), 0, "")]), Returned()
    returned.read("00/0", entry((0, undo), outcomes={0: Refused(Refusal.OUTDATED)}))
    assert not returned.of("00/0")[5]


@pytest.mark.parametrize("name", ["KEY", "10.0.0.1", "pay@shop/1", "10.0.0.1/pay@shop/1", "KEY@10.0.0.1"])
def test_a_consumer_is_named_by_whole_parts(name):
    assert Wanted(consumer=name).names("KEY@10.0.0.1/pay@shop/1")
    assert not Wanted(consumer=name).names("KEYS@10.0.0.11/pay@shop/12", "")


@pytest.mark.parametrize(("own_ms", "queue_ms"), [(900_000, 0), (None, 900_000)])
def test_a_message_that_was_put_back_is_not_delayed_anew(own_ms, queue_ms):
    message = OutboxMessage(5, (1, 5, 0), content := Content("a", delay_ms=own_ms), 0, "")
    sent = Arrival(7, 5, (1, 5, 0), content, None, Send([content]))
    assert again(Move.UNDO, sent, 1_000, 2_000, queue_delay_ms=queue_ms).task.delay_until_unix_ms == 901_000
    undone = sent._replace(command=Undo("00/0", [message]), carried=message)
    assert again(Move.UNDO, undone, 1_000, 2_000, queue_delay_ms=queue_ms).task is None
