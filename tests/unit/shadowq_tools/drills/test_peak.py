"""How a drill counts and judges a peak load."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from shadowq.drill_report import Facts, Peak
from shadowq_tools.drills.history import History, ReceivedCopy, RecordedCall
from shadowq_tools.drills.peak_senders import count_answer
from shadowq_tools.drills.report.assessment import assess
from shadowq_tools.drills.scenario import Promises
from tests.unit.shadowq_tools.drills.made_up_drill import facts, history

THROTTLED = RecordedCall("send", "s", "b", "q", 15, 15, "failed", "An error occurred (RequestThrottled)", body="x")
DELIVERED = RecordedCall("receive", "r", "b", "q", 16, 16, "ok", deliveries=(ReceivedCopy("x", "x"),))


def at_peak(stored: int | None = 100, **counts: int) -> Facts:
    peak = Peak("peak", 10, 512, acknowledged=100, refused=50, stored=stored)
    return replace(facts(), peaks=[replace(peak, **counts)])


@pytest.mark.parametrize(
    ("drill", "calls", "not_kept"),
    [
        (at_peak(), [THROTTLED], {}),
        (facts(), [THROTTLED], {"calls": "broken"}),
        (at_peak(), [replace(THROTTLED, error="AccessDenied")], {"calls": "broken"}),
        (at_peak(), [THROTTLED, DELIVERED], {"unexpected": "broken"}),
        (at_peak(101), [], {"peak": "broken"}),
        (at_peak(0), [], {"peak": "broken"}),
        (at_peak(110, failed=10), [], {"calls": "broken", "peak": "not shown"}),
        (at_peak(acknowledged=0, refused=0), [], {"peak": "not shown"}),
        (at_peak(None), [], {"peak": "not shown"}),
    ],
)
def test_throttled_sends_are_no_failures_but_must_not_be_stored(
    drill: Facts, calls: History, not_kept: dict[str, str]
) -> None:
    report = assess(drill, Promises(), [*history(), *calls])
    assert {one.name: one.result for one in report.checks if one.result != "kept"} == not_kept


def test_a_client_that_is_only_throttled_has_not_recovered() -> None:
    throttled = [replace(THROTTLED, begin_s=at_s, end_s=at_s) for at_s in range(10, 20)]
    report = assess(at_peak(), Promises(), [*history(range(10, 20)), *throttled])
    assert [one.name for one in report.checks if one.result == "broken"] == ["recovery"]
    assert report.recoveries[1].failed_calls == 0


@pytest.mark.parametrize("refused", [0, 10])
def test_the_report_says_if_the_peak_was_not_throttled(refused: int) -> None:
    report = assess(at_peak(refused=refused), Promises(), history())
    assert any("not throttled" in remark for remark in report.kinder) == (not refused)


@pytest.mark.parametrize(
    ("status", "body", "counts"),
    [
        (200, b'{"Successful": [{}, {}, {}], "Failed": []}', (3, 0, 7)),
        (503, b'{"__type": "com.amazonaws.sqs#RequestThrottled"}', (0, 10, 0)),
        (403, b'{"__type": "com.amazonaws.sqs#RequestThrottled"}', (0, 10, 0)),
        (403, b'{"__type": "com.amazonaws.sqs#AccessDenied"}', (0, 0, 10)),
        (503, b"Overloaded", (0, 0, 10)),
    ],
)
def test_only_throttling_is_a_refusal(status: int, body: bytes, counts: tuple[int, int, int]) -> None:
    peak = Peak("peak", 1, 1)
    assert not count_answer(peak, status, body)
    assert (peak.acknowledged, peak.refused, peak.failed) == counts
