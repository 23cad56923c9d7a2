"""What ``shadowq top`` shows during an outage or an overload."""

from __future__ import annotations

import pytest

from shadowq.client.admin import AdminClient, Record
from shadowq_tools.cli import top
from tests.saturations import KEY, OVERLOAD, rows

STOPPED = {"state": "unavailable", "reason": "no quorum", "count": 1, "queues": ["orders"]}
OUTAGE = [
    "queue orders cannot be used: no quorum",
    "m cannot reach etcd: its cache of queues, keys and members is 23 s old",
]


@pytest.mark.parametrize(
    ("regions", "expected"),
    [
        ({"answered_by": "m", "etcd": {"age_s": 23}, "verdicts": [STOPPED]}, OUTAGE),
        ({"answered_by": "m", "etcd": {"age_s": 0}, "verdicts": [STOPPED | {"state": "available"}]}, []),
        ({"answered_by": "m", "etcd": {}}, []),
    ],
    ids=["outage", "well", "release 0.2"],
)
def test_verdicts_and_age_are_shown(regions: Record, expected: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    activity = {"managers": [], "nodes": [], "queues": [], "queue_count": 1}
    answers = {"/admin/activity": activity, "/admin/regions": regions}
    monkeypatch.setattr(AdminClient, "get", lambda _, path, query, timeout_s: answers[path])
    report = top._Feed(AdminClient(["http://127.0.0.1:1"])).report
    assert top.render(report, "depth").split("\n\n")[1:-3] == expected


def test_an_overload_fits_a_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    activity = {"managers": [], "nodes": [], "queues": [], "queue_count": 1}
    answers = {"/admin/activity": activity, "/admin/regions": {"saturations": rows(OVERLOAD)}}
    monkeypatch.setattr(AdminClient, "get", lambda _, path, query, timeout_s: answers[path])
    shown = top.render(top._Feed(AdminClient(["http://127.0.0.1:1"])).report, "depth", 60).split("\n\n")[1]
    assert all(text in shown for text in ("the link from m-a to n-b", "1,200 refused", KEY, "docs/overload.md"))
    assert max(map(len, shown.splitlines())) <= 60
