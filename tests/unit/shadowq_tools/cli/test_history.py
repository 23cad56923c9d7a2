"""What ``undo`` and ``replay`` say when their work is cut short."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from shadowq.admin.log import NOTHING_PUT_BACK
from shadowq_tools import cli
from shadowq_tools.cli.queues import history

REPLAY = ["replay", "orders", "--into", "again"]


@pytest.fixture
def answer(monkeypatch):
    """The lines that the managers send."""
    lines = []
    admin = SimpleNamespace(undo=lambda *_: lines, replay=lambda *_: lines)
    monkeypatch.setattr(history, "admin_client", lambda _: admin)
    monkeypatch.setattr(history, "choose_cluster", lambda _: SimpleNamespace(options="--context here"))
    return lines


def test_an_undo_that_lost_its_manager_claims_no_number(answer, capsys):
    start = {"type": "replay", "since_ms": 1, "until_ms": 2}
    answer += [start, start, {"type": "end", "messages": 70, "returned": 241, "dependents": 0, "dependent_ids": []}]
    assert cli.main(["undo", "orders", "--since", "1h"]) == 0
    text = capsys.readouterr().out
    assert text.startswith("all chosen messages are back in orders")
    assert not any(map(str.isdigit, text.splitlines()[0]))
    assert "left out" not in text
    assert cli.main(["undo", "orders", "--since", "1h", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["messages"] is None
    assert cli.main(["undo", "orders", "--since", "1h", "--dry-run"]) == 0
    assert capsys.readouterr().out.startswith("70 messages would be put back")


def test_a_dry_run_shows_its_range_and_what_would_not_run(answer, capsys):
    end = {"type": "end", "messages": 1, "expired": 2, "blocked": 3, "dependents": 0, "dependent_ids": []}
    answer += [{"type": "replay", "since_ms": 0, "until_ms": 1_000}, end | {"refusals": ["it is too late"]}]
    assert cli.main(["undo", "orders", "--since", "1h", "--dry-run"]) == 0
    text = capsys.readouterr().out
    assert "from 1970-01-01T00:00:00.000Z to 1970-01-01T00:00:01.000Z (UTC)" in text
    assert "2 that would not run, since their deadline" in text
    assert "3 that would not run, since a dependency" in text
    assert "would be refused: it is too late" in text


@pytest.mark.parametrize(("text", "is_begun"), [("no quorum", True), (NOTHING_PUT_BACK + "it is too late", False)])
def test_an_undo_that_stops_claims_no_exact_number(answer, capsys, text, is_begun):
    answer += [{"type": "replay", "since_ms": 0, "until_ms": 1_000}, {"type": "failed", "text": text}]
    assert cli.main(["undo", "orders", "--since", "1h"]) == 1
    assert ("at least 0 messages came back. To do the rest" in capsys.readouterr().err) is is_begun


def test_the_command_that_resumes_a_replay_keeps_its_rate(answer, capsys):
    answer += [{"type": "replay", "id": "a" * 16, "from": 1, "to": 9}, {"type": "failed", "text": "no", "next": 4}]
    assert cli.main([*REPLAY, "--rate", "20"]) == 1
    assert f"--from 4 --to 9 --resume {'a' * 16} --rate=20 --context here" in capsys.readouterr().err


def test_an_empty_id_does_not_start_a_new_replay(answer, capsys):
    with pytest.raises(SystemExit):
        cli.main([*REPLAY, "--resume", ""])
    assert "--resume: it is empty" in capsys.readouterr().err
