"""Log entries as readable records, and the messages that a replay takes from a log."""

from __future__ import annotations

import pytest

from distribution_manager.admin.operation_log.log_reader import LoggedEntry
from distribution_manager.admin.operation_log.log_records import LogRecord, _named_fields, records
from distribution_manager.admin.operation_log.selection import Counts, arrivals
from shadowq.protocol.commands import (
    Accept,
    AcceptRows,
    Act,
    Bars,
    Caller,
    Cancel,
    ChangeVisibility,
    Command,
    Configure,
    Content,
    Delete,
    Describe,
    Entry,
    EraseHistory,
    Export,
    Forget,
    Heading,
    Items,
    ListBars,
    Note,
    Offer,
    Open,
    Operation,
    OutboxMessage,
    Publish,
    Published,
    Purge,
    Recall,
    Receive,
    Recipient,
    Recur,
    Redrive,
    Redriven,
    Refusal,
    Refused,
    Repair,
    Report,
    Restore,
    Seal,
    Send,
    Sent,
    Session,
    Settings,
    Settle,
    Submit,
    TaskOffer,
    Tick,
    Undo,
    Upgrade,
    Watch,
)
from shadowq.protocol.ids import message_id
from shadowq.protocol.log_pages import Given, OperationOutcome, Repeated, Taken
from shadowq.protocol.tasks import Course, Limits, WorkReport

LIFE = 77
OUTBOX_MESSAGES = [
    OutboxMessage(number, (9, number, 0), Content(f"moved {number}"), 1, "q", "source") for number in (1, 2)
]
COMMANDS: list[Command] = [
    Open("m"),
    Configure(Settings(version=3)),
    Send([Content("a", group_id="g"), Content("b")]),
    Receive(2),
    Delete([(1, 1), (2, 2)]),
    ChangeVisibility([(1, 1, 500)]),
    Purge(),
    Tick(),
    Seal(),
    Restore("00/0", "cut"),
    Accept("00/0", OUTBOX_MESSAGES),
    Export(0, 10),
    Settle(4),
    Redrive("task", 10),
    Note("load", "a", "b", ["a", "b"], ["a", "b"], 1),
    Note("healing", "a", "a", ["a", "b"], ["a", "c"], 2),
    Upgrade(2),
    Submit([Content("a")]),
    Recur("s", 1, 2, [Content("a")]),
    Report([(1, 1, WorkReport(Course.KEEP, 5))]),
    Cancel([("n", "")]),
    Describe([("n", "")]),
    Repair(Act.MOVE, [(1, 0)], "q"),
]


def logged(*commands: Command, outcomes: dict[int, OperationOutcome] | None = None, caller: int = 1) -> LoggedEntry:
    operations = [Operation(0, 100 + place, command, caller) for place, command in enumerate(commands)]
    callers = {1: Caller(1, "KEY", "here")}
    return LoggedEntry(Entry(4, 12, 1_700_000_000_123, [Session(LIFE, 0)], operations), outcomes or {}, callers)


def record_of(
    command: Command, outcome: OperationOutcome | None = None, *, fifo: bool = False, bodies: bool = False
) -> LogRecord:
    entry = logged(command, outcomes={} if outcome is None else {0: outcome})
    (record,) = records(entry, fifo=fifo, bodies=bodies)
    return record


def test_a_record_has_key_region_time_epoch_and_result() -> None:
    record = record_of(Purge())
    assert (record["key"], record["region"], record["epoch"], record["seq"]) == ("KEY", "here", 4, 12)
    assert (record["time"], record["result"]) == ("2023-11-14T22:13:20.123Z", "ok")


def test_a_publish_names_its_recipients_and_hides_its_subject_like_its_body() -> None:
    command = Publish([Published("a", recipients=(Recipient("q"),), heading=Heading("arn", "hush"))])
    (record,) = records(logged(command), fifo=False, bodies=False)
    assert (record["operation"], record["messages"][0]["recipients"]) == ("publish", ["q"])
    assert "hush" not in str(record)
    assert "hush" in str(list(records(logged(command), fifo=False, bodies=True)))


def test_every_command_has_a_name() -> None:
    assert record_of(TaskOffer([Content("a")]))["operation"] == "send"
    assert record_of(Offer([Content("a")]))["operation"] == "send"  # and no Watch is logged
    assert record_of(Forget([("send/1", 5)]))["sources"] == ["send/1"]
    assert record_of(Recall(b"call", 0, 1), Sent([(0, (1, 2, 0))]))["result"] == "repeated"
    assert record_of(Recall(b"call", 2), Items([]))["result"] == "ok"
    assert {record_of(one)["operation"] for one in (ListBars(), Bars([]))} == {"copy-retries"}
    assert record_of(AcceptRows("database/1", OUTBOX_MESSAGES))["operation"] == "send"
    assert record_of(Undo("00/0", OUTBOX_MESSAGES))["operation"] == "undo"
    assert record_of(EraseHistory())["operation"] == "erase-history"
    named = {AcceptRows, Bars, EraseHistory, Forget, ListBars, Offer, Publish, Recall, TaskOffer, Undo, Watch}
    assert named | set(map(type, COMMANDS)) == set(Command.__args__)
    words = [record["operation"] for record in records(logged(*COMMANDS), fifo=False, bodies=False)]
    assert words == [
        "takeover",
        "configure",
        "send",
        "receive",
        "delete",
        "change-visibility",
        "purge",
        "tick",
        "seal",
        "restore",
        "accept",
        "export",
        "settle",
        "move",
        "promotion",
        "replica-set",
        "upgrade",
        "send",
        "send",
        "report",
        "cancel",
        "status",
        "operator-move",
    ]


def test_commands_of_managers_have_no_key() -> None:
    assert record_of(Tick())["key"] is None
    assert next(records(logged(Configure(Settings()), caller=0), fifo=False, bodies=False))["key"] is None
    assert next(records(logged(Purge(), caller=2), fifo=False, bodies=False))["key"] == "?"


def test_bodies_are_shown_only_on_request() -> None:
    assert "body" not in record_of(Send([Content("secret")]))["messages"][0]
    assert "secret" not in str(record_of(Send([Content("secret")])))
    assert record_of(Send([Content("secret")]), bodies=True)["messages"][0]["body"] == "secret"


@pytest.mark.parametrize(
    ("command", "outcome", "fifo", "result"),
    [
        (Send([Content("a")]), None, False, "ok"),
        (Send([Content("a")]), None, True, "unknown"),
        (Receive(1), None, False, "unknown"),
        (Receive(1), Given([]), False, "ok"),
        (Receive(1), Refused(Refusal.OVER_LIMIT), False, "refused"),
        (Send([Content("a")]), Repeated(), False, "repeated"),
        (Delete([(1, 1), (2, 1)]), Items([None, Refusal.HANDLE_EXPIRED]), True, "partly refused"),
        (Delete([(1, 1)]), Items([Refusal.HANDLE_EXPIRED]), True, "refused"),
        (Redrive("t", 5), Redriven(5, 1), False, "ok"),
        (Accept("00/0", OUTBOX_MESSAGES), Taken(1), False, "partly repeated"),
        (Accept("00/0", OUTBOX_MESSAGES), Taken(len(OUTBOX_MESSAGES)), False, "repeated"),
    ],
)
def test_results(command: Command, outcome: OperationOutcome | None, fifo: bool, result: str) -> None:
    assert record_of(command, outcome, fifo=fifo)["result"] == result


def test_a_receive_lists_its_messages() -> None:
    record = record_of(Receive(2), Given([(5, 2, (LIFE, 9, 0))]))
    assert record["given"] == [{"id": message_id(LIFE, 9, 0), "number": 5, "delivery": 2}]


def test_a_duplicate_names_the_first_message() -> None:
    record = record_of(Send([Content("a"), Content("b")]), Sent([(5, (LIFE, 100, 0)), (4, (LIFE, 8, 0))]), fifo=True)
    first, second = record["messages"]
    assert "duplicate_of" not in first
    assert second["duplicate_of"] == message_id(LIFE, 8, 0)


def taken(*commands: Command, outcomes: dict[int, OperationOutcome] | None = None) -> tuple[list[tuple[str, str]], int]:
    """(message id, body) of the messages that a replay takes, and the number of messages that it leaves out."""
    counts = Counts()
    found = list(arrivals(logged(*commands, outcomes=outcomes), counts))
    numbers = [one.number for one in found]
    assert numbers == sorted(set(numbers)), "the target accepts only rising numbers"
    return [(message_id(*one.identity), one.content.body) for one in found], counts.left_out


def test_a_replay_takes_every_arrived_message_once() -> None:
    send = Send([Content("a"), Content("b")])
    ids = [message_id(LIFE, 100, place) for place in range(2)]
    assert taken(send, Receive(1), Delete([(1, 1)])) == ([(ids[0], "a"), (ids[1], "b")], 0)
    assert taken(send, outcomes={0: Repeated()}) == ([], 2)
    assert taken(send, outcomes={0: Refused(Refusal.SEALED)}) == ([], 2)
    sent = Sent([Refusal.GROUP_ID_MISSING, (7, (LIFE, 100, 1))])
    assert taken(send, outcomes={0: sent}) == ([(ids[1], "b")], 1)
    assert taken(send, outcomes={0: Sent([(1, (1, 1, 1)), (7, (LIFE, 100, 1))])}) == ([(ids[1], "b")], 1)
    moved = [(message_id(9, number, 0), f"moved {number}") for number in (1, 2)]
    assert taken(Accept("00/0", OUTBOX_MESSAGES)) == (moved, 0)
    assert taken(Accept("00/0", OUTBOX_MESSAGES), outcomes={0: Taken(1)}) == (moved[1:], 1)
    assert taken(Accept("00/0", OUTBOX_MESSAGES), outcomes={0: Repeated()}) == ([], 2)


def test_a_redriven_message_has_its_new_id() -> None:
    """Consumers have seen only the new id."""
    redriven = OutboxMessage(1, (9, 1, 0), Content("body"), 1, "q", "source", redriven=True)
    accepted = Accept("00/0", [OUTBOX_MESSAGES[0], redriven])
    new = (LIFE, 100, 1)
    assert [message["id"] for message in record_of(accepted)["messages"]] == [message_id(9, 1, 0), message_id(*new)]
    assert [one.identity for one in arrivals(logged(accepted))] == [(9, 1, 0), new]


def test_each_request_of_a_bundle_has_a_record() -> None:
    operations = [
        Operation(0, 100, Send([Content("a"), Content("bb")]), 1, 0x11, (0x13,)),
        Operation(0, 101, Delete([(1, 1), (2, 1)]), 1, 0x12, (0x14,)),
    ]
    entry = Entry(4, 12, 1, [Session(LIFE, 0)], operations)
    outcomes: dict[int, OperationOutcome] = {1: Items([None, Refusal.HANDLE_EXPIRED])}
    found = list(records(LoggedEntry(entry, outcomes, {1: Caller(1, "", "", "c", "p")}), fifo=False, bodies=False))
    assert [(one["index"], one["request_id"][-2:], one["result"], one["messages"]) for one in found] == [
        (0, "11", "ok", [{"id": message_id(LIFE, 100, 0), "bytes": 1}]),
        (1, "13", "ok", [{"id": message_id(LIFE, 100, 1), "bytes": 2}]),
        (2, "12", "ok", [{"number": 1, "delivery": 1}]),
        (3, "14", "refused", [{"number": 2, "delivery": 1, "refused": "HANDLE_EXPIRED"}]),
    ]


def test_each_receive_of_a_bundle_has_a_record_with_its_own_message() -> None:
    entry = Entry(4, 12, 1, [Session(LIFE, 0)], [Operation(0, 100, Receive(3), 1, 0x11, (0x12, 0x13))])
    outcomes: dict[int, OperationOutcome] = {0: Given([(5, 1, (9, 1, 0)), (6, 1, (9, 1, 1))])}
    found = records(LoggedEntry(entry, outcomes, {1: Caller(1, "", "", "c", "p")}), fifo=False, bodies=False)
    shown = [(one["request_id"][-2:], one["max_messages"], [got["number"] for got in one["given"]]) for one in found]
    assert shown == [("11", 1, [5]), ("12", 1, [6]), ("13", 1, [])]


def test_a_rate_is_also_shown_per_second():
    assert _named_fields(Limits(2, 50))["per_second"] == 50
    assert _named_fields(Limits(0, 30, 60_000)) == {
        "in_flight": 0,
        "receives": 30,
        "period_ms": 60_000,
        "per_second": 0.5,
    }
