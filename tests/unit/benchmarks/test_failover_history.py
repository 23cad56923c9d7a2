"""The failover benchmark's figures, from histories whose answers are known."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks.failover.history import History, Recorder


def history_of(folder: Path, *clients: list[list[object]], pushed: bool = False) -> History:
    paths = [folder / f"client-{number}.jsonl" for number in range(len(clients))]
    for path, events in zip(paths, clients, strict=True):
        path.write_text("".join(json.dumps(event) + "\n" for event in events))
    history = History(paths, pushed=pushed)
    history.read()
    return history


def test_one_slow_client_is_not_hidden_by_a_quick_one(tmp_path: Path) -> None:
    quick = [["call", "send", second, second + 0.5, ""] for second in range(30)]
    slow = [["call", "send", 0, 9, ""], ["call", "delete", 12, 19, ""], ["call", "receive", 20, 29, ""]]
    call = history_of(tmp_path, quick, slow).longest(10, 15)
    assert (call.client, call.kind, call.seconds) == ("client-1", "delete", 7)


def test_messages_are_reconciled_across_clients(tmp_path: Path) -> None:
    first = [["sent", "q once", 1], ["sent", "q lost", 1], ["sent", "q twice", 1], ["received", "q twice", 2]]
    second = [["received", "q once", 4], ["received", "q twice", 9], ["received", "q unacknowledged", 9]]
    history = history_of(tmp_path, first, second)
    assert (history.sent, history.lost, history.doubled) == (3, 1, 1)
    assert history.slowest_message_s("q", 0, 2) == 3


@pytest.mark.parametrize(("acknowledged_s", "stall_s"), [(0, 7), (5, 3), (9, 1)])
def test_a_consumer_stalls_only_while_a_message_waits(tmp_path: Path, acknowledged_s: int, stall_s: int) -> None:
    events = [
        ["call", "send", 0, 1, ""],
        ["received", "q 1", 1],
        ["sent", "q 2", acknowledged_s],
        ["received", "q 2", 8],
    ]
    assert history_of(tmp_path, events, pushed=True).longest(0, 10).seconds == stall_s


def test_a_send_that_fails_is_counted_and_not_expected(tmp_path: Path) -> None:
    path = tmp_path / "client.jsonl"
    record, history = Recorder(path), History([path], pushed=False)
    with record.send("q"):
        raise ConnectionError
    with record.send("q"):
        history.read()
    history.read()
    assert ([call.error for call in history.failed], history.sent, history.lost) == (["ConnectionError()"], 1, 1)
