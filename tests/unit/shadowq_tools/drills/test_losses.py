"""Made-up disasters. The plan says "complete until second 8", is requested at 12 and accepted at 14."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from shadowq.drill_report import Disaster, Report
from shadowq_tools.cli import main
from shadowq_tools.drills.history import History, ReceivedCopy, RecordedCall
from shadowq_tools.drills.report.assessment import assess
from shadowq_tools.drills.scenario import Promises, included
from tests.unit.shadowq_tools.drills.made_up_drill import facts, history

DISASTER = Disaster("b", ["a"], 9, 10, 12, 14, 30, 33, {"q": 8})
CALLS = history(range(10, 20))


def lost(second: float) -> RecordedCall:
    return RecordedCall("send", "s", "a", "q", second - 1, second, "ok", message_id="gone", body="gone")


def again(name: str, second: float = 35) -> History:
    call = ("r", "b", "q", second, second, "ok")
    return [
        RecordedCall("receive", *call, deliveries=(ReceivedCopy(name, name),)),
        RecordedCall("delete", *call, message_id=name, body=name),
    ]


def judged(records: History, **changes: object) -> Report:
    return assess(replace(facts(), faults=[], disaster=replace(DISASTER, **changes)), Promises(), records)


def test_what_the_plan_has_warned_of_is_counted_and_passes() -> None:
    report = judged([*CALLS, lost(8), *again("a8"), *again("a9")])
    assert (report.verdict, report.lost, report.loss.came_again, report.loss.service_s) == ("passed", 1, 2, 8)
    assert [(one.sent_before, one.deleted_before, one.lost) for one in report.loss.queues] == [(16, 16, 1)]
    assert "complete until 2026-01-31 00:00:08 UTC" in report.summary


@pytest.mark.parametrize(
    ("records", "changes", "outcome"),
    [
        ([*CALLS, lost(7.999)], {}, "failed lost"),
        ([*CALLS, lost(14)], {}, "failed lost"),
        ([*CALLS, lost(9)], {"complete_s": {"other": 8}}, "failed lost"),
        ([*CALLS, *again("a7")], {}, "failed resurrected"),
        ([*CALLS, *again("b20")], {}, "failed resurrected"),
        ([*CALLS, *again("a9"), *again("a9", 38)], {}, "failed resurrected"),
        ([*CALLS, *again("stranger", 9)], {}, "failed unexpected"),
        (history(range(10, 23)), {}, "failed recovery"),
        (CALLS, {"return_ordered_s": 19}, "failed recovery"),
        (CALLS, {"whole_s": 151}, "failed return"),
        (CALLS, {"whole_s": None}, "inconclusive"),
        ([*CALLS, lost(5)], {"complete_s": {"q": -1}}, "inconclusive"),
        (CALLS, {"complete_s": {}}, "inconclusive"),
    ],
)
def test_verdict(records: History, changes: dict[str, object], outcome: str) -> None:
    report = judged(records, **changes)
    assert [report.verdict, *(one.name for one in report.checks if one.result == "broken")] == outcome.split()


def test_nothing_is_counted_in_a_queue_that_was_not_emptied() -> None:
    report = judged([*CALLS[:-1], lost(5)])
    assert (report.verdict, report.lost, report.loss.came_again) == ("inconclusive", None, None)


@pytest.mark.parametrize("option", ["--data=x", "--manager=x", "--context=x", "--site=x", "--region=x", "--by-hand"])
def test_no_cluster_can_be_named(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["drill", "run", "two-regions-lost", "--yes", option]) == 1
    assert f"its own: omit {option.partition('=')[0]}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("[load]", '[[steps]]\nfault = "kill"\ntarget = "region"\naway_s = 90\n[load]', "either"),
        ("wait_s", "outage_s", "omit failed_calls and outage_s"),
        ("cut_off_s = 3", "cut_off_s = -1", "cut_off_s"),
    ],
)
def test_a_wrong_scenario(old: str, new: str, reason: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "s").write_text(included()["two-regions-lost"].read_text().replace(old, new))
    assert main(["drill", "run", str(tmp_path / "s"), "--dry-run"]) == 1
    assert reason in capsys.readouterr().err
