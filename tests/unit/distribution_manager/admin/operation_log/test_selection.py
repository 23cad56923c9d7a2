"""Which deletions an undo takes, in the cases that are hard to bring about in a cluster."""

from __future__ import annotations

from distribution_manager.admin.operation_log.log_reader import LoggedEntry
from distribution_manager.admin.operation_log.selection import Courses, MessageState, Returned, Wanted
from shadowq.protocol.commands import (
    Caller,
    Content,
    Delete,
    Entry,
    Items,
    Operation,
    OutboxMessage,
    Reached,
    Refusal,
    Session,
    Undo,
)
from shadowq.protocol.history import OF_ENTRY, Fate, Happened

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
