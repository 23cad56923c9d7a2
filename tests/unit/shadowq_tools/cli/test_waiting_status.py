"""``shadowq status --wait-s`` ends once the next process may be stopped, or says what is missing."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Any

import pytest

from shadowq.client.admin import AdminClient, ClusterError
from shadowq.protocol.limits import LAG_MS_MAX
from shadowq_tools.cli import main
from shadowq_tools.cli.local.local_cluster import KEPT_UP_S, STATUS_POLL_S
from shadowq_tools.local_cluster.status import no_answer
from shadowq_tools.production.rendering import TEMPLATES

COMMAND = ["status", "--manager", "manager-1:9424", "--wait-s", "1"]


def report(*, node: str = "up", replica: int | None = 7) -> dict[str, Any]:
    replicas = [
        {"node": name, "state": "up", "applied_seq": applied, "commit_seq": 7, "lag": 0}
        for name, applied in (("node-1", 7), ("node-2", replica))
    ]
    shard = {"shard": "q/0", "missing": 0, "learner": None, "replicas": replicas}
    queue = {"name": "orders", "primary": "node-1", "shadows": ["node-2"], "owner": "manager-1", "epoch": 1}
    shard |= {"without_vote": [], "verdict": {"state": "available"}}
    return no_answer() | {
        "managers": [{"name": "manager-1", "region": "a", "state": "up"}],
        "nodes": [{"name": "node-1", "region": "a", "state": node}],
        "etcd": {"state": "up"},
        "unreadable": [],
        "queues": [{**queue, "shards": [shard]}],
    }


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Sets what the managers answer, one after the other. The last answer is repeated. No time passes, but in steps."""
    now = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    monkeypatch.setattr("time.sleep", lambda seconds: now.__setitem__(0, now[0] + seconds))

    def set_answers(*items: dict[str, Any] | ClusterError) -> None:
        left = list(items)

        def get(*_: object, **__: object) -> dict[str, Any]:
            item = left.pop(0) if len(left) > 1 else left[0]
            if isinstance(item, ClusterError):
                raise item
            return item

        monkeypatch.setattr(AdminClient, "get", get)

    return set_answers


def test_it_waits_for_processes_and_replicas(answers: Callable[..., None], capsys: pytest.CaptureFixture[str]) -> None:
    answers(ClusterError("no manager answers"), report(node="unreachable"), report())
    assert main(COMMAND) == 0
    assert "all replicas are up to date" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("last", "problem"),
    [
        (report(node="unreachable"), "not up: node-1"),
        (report(replica=None), "not up to date: orders"),
        (report() | {"cluster_version": 5}, "it is at version 5, too old for a rolling upgrade: upgrade through 0.6.0"),
        (ClusterError("no manager answers"), "no manager answers"),
    ],
)
def test_it_fails_with_what_is_missing(
    answers: Callable[..., None], capsys: pytest.CaptureFixture[str], last: Any, problem: str
) -> None:
    answers(last)
    assert main(COMMAND) == 1
    assert f"the cluster is not healthy: {problem}" in capsys.readouterr().err


def test_every_manager_that_was_named_has_to_answer(
    answers: Callable[..., None], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A manager that is down is not in the registry, so the others cannot name it."""
    answers(report())
    monkeypatch.setattr(AdminClient, "silent", lambda _: ["manager-2:9424"])
    assert main(COMMAND) == 1
    assert "the cluster is not healthy: no manager answers at manager-2:9424" in capsys.readouterr().err


@pytest.mark.parametrize(("lag", "wait_s", "code"), [(0, 1, 0), (3, 5, 1), (3, 20, 0)])
def test_a_replica_that_was_behind_has_to_catch_up_or_keep_up(answers, lag, wait_s, code):
    before, after = report(), report()
    before["queues"][0]["shards"][0]["replicas"][1] |= {"lag": 5, "behind": True}
    after["queues"][0]["shards"][0]["replicas"][1] |= {"lag": lag, "behind": False}
    answers(before, after)
    assert main([*COMMAND[:-1], str(wait_s)]) == code


def lagging(*, behind: bool = False) -> dict[str, Any]:
    made = report()
    made["queues"][0]["shards"][0]["replicas"][1] |= {"lag": 3, "behind": behind}
    return made


@pytest.mark.slow
@pytest.mark.parametrize("trouble", [lagging(behind=True), report(replica=None)], ids=["behind", "late"])
def test_the_waits_of_a_rolling_restart_do_not_pass_just_after_a_snapshot(answers, trouble):
    (wait_s,) = re.findall(r"status --wait-s (\d+)", (TEMPLATES / "services.sh").read_text())
    looks_current = [lagging()] * int(2 * LAG_MS_MAX / 1000 / STATUS_POLL_S)
    answers(*[*looks_current, trouble] * 100)
    assert {main([*COMMAND[:-1], wait_s]) for _ in range(15)} == {1}


@pytest.mark.parametrize(
    ("answer", "wait_s", "took_s"), [(report(), 60, 0), (lagging(), 60, KEPT_UP_S), (lagging(), 1, 1)]
)
def test_a_healthy_cluster_passes_any_wait(answers, answer, wait_s, took_s):
    answers(answer)
    assert (main([*COMMAND[:-1], str(wait_s)]), time.monotonic()) == (0, took_s)
