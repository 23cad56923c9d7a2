"""Values as people type them, and output in which text stays text."""

from __future__ import annotations

import argparse
import ast
import csv
import io
import json
import logging
import sys
from pathlib import Path
from typing import Any

import pytest

from shadowq.admin.messages import NewMessage
from shadowq.telemetry.logs import printable_handler
from shadowq.text.tables import table
from shadowq.text.terminal import notify, say
from shadowq_tools import cli
from shadowq_tools.cli.arguments import print_csv, print_result, time_ms
from shadowq_tools.cli.queues import messages

STEERING = "a\x1b[2J\x9b2J\x07\x7f\r\u202e\u2066\u2028\U000e0001 é日本"
NOON_MS = 1_769_860_800_000


def controls(text: str) -> set[str]:
    return {one for one in text if not one.isprintable()} - {"\n"}


def test_results_and_errors_steer_no_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    print_result(argparse.Namespace(json=False), None, f"first\n{STEERING}")
    notify(f"{STEERING}\nshadowq: forged")
    out, err = capsys.readouterr()
    assert not controls(out + err)
    assert out.startswith("first\na\\x1b[2J")
    assert out.endswith(" é日本\n")
    assert err.count("\n") == 1


@pytest.mark.parametrize("encoding", ["utf-8", "ascii", "cp1252"])
def test_json_keeps_its_values(monkeypatch: pytest.MonkeyPatch, encoding: str) -> None:
    monkeypatch.setattr(sys, "stdout", stream := io.TextIOWrapper(io.BytesIO(), encoding))
    value = {STEERING: [STEERING + "\ud800"]}
    print_result(argparse.Namespace(json=True), value, "")
    text = stream.buffer.getvalue().decode(encoding)
    assert json.loads(text) == value
    assert not controls(text)
    assert ("日本" in text) == (encoding == "utf-8")
    say("日本")


def test_a_cell_begins_no_line_of_a_table() -> None:
    assert table(["A", "B"], [["x\ny", 1]]) == "A     B\nx\\ny  1"


def test_no_cell_is_a_formula(capsys: pytest.CaptureFixture[str]) -> None:
    print_csv([["=1+1", "+1", "-2-3", "@SUM(A1)", " =1", "\t=1", "a;=1", "a-b", "", -5]])
    (row,) = csv.reader(capsys.readouterr().out.splitlines())
    assert row == ["'=1+1", "'+1", "'-2-3", "'@SUM(A1)", "' =1", "\\t=1", "a;'=1", "a-b", "", "-5"]


def test_logs_of_workers_steer_no_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    error = ValueError(f"{STEERING}\nINFO forged")
    record = logging.makeLogRecord({"msg": "task %s", "args": (str(error),), "exc_info": (ValueError, error, None)})
    printable_handler("%(message)s").handle(record)
    first, *others = (text := capsys.readouterr().err).splitlines()
    assert not controls(text)
    assert first.endswith("\\nINFO forged")
    assert [line[:2] for line in others] == ["  ", "  "]


def test_commands_print_only_through_say() -> None:
    for path in Path(cli.__file__).parent.glob("*.py"):
        calls = [ast.unparse(node.func) for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Call)]
        direct = {"print", "sys.stdout.write", "sys.stderr.write", "csv.writer"} & set(calls)
        assert path.name == "arguments.py" or not direct, path.name


@pytest.mark.parametrize(
    "text",
    ["2026-01-31T12:00:00Z", " 2026-01-31 12:00Z\r", "2026-01-31t12:00z", "20260131T130000+01", "2026-W05-6T12Z"],
)
def test_a_time(text: str) -> None:
    assert time_ms(text) == NOON_MS


@pytest.mark.parametrize("text", ["2026-01-31T12:00:00", "2026-01-31 12:00", "2026-W05-6T12"])
def test_a_time_without_a_zone_is_refused(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match="no time zone: write 2026-01-31T12:00:00Z for UTC, or 2026"):
        time_ms(text)


def test_a_date_is_not_silently_taken_for_utc(capsys: pytest.CaptureFixture[str]) -> None:
    time_ms("2026-01-31")
    assert "2026-01-31 at 00:00 UTC" in capsys.readouterr().err


def test_a_date_and_an_age_before_1970() -> None:
    assert time_ms("20260131") == time_ms("2026-01-31") == NOON_MS - 12 * 3_600_000
    assert time_ms("99999999d") == time_ms("1801-01-12") == 0


@pytest.mark.parametrize(
    "text",
    ["1801011200000", "1801011200", "2026-01-31+02:00", "2026-01-31-12", "01/02/2026", "²d", "9" * 400 + "d", ""],
)
def test_what_is_no_time(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match="is not a time"):
        time_ms(text)


@pytest.mark.parametrize(
    ("arguments", "what"),
    [
        (["messages", "send", "jobs", "caf\udce9"], "body: it is not UTF-8"),
        (["messages", "list", "jobs", "--attribute", "a=\udce9"], "attribute: it is not UTF-8"),
        (["why", "jobs", "--shard=-1"], "is not a whole number"),
        (["up", "--port", "93240"], "is not a port"),
    ],
)
def test_a_wrong_argument(capsys: pytest.CaptureFixture[str], arguments: list[str], what: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        cli.main(arguments)
    assert what in capsys.readouterr().err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_a_body_on_standard_input(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], encoding: str
) -> None:
    class Admin:
        def send_message(self, queue: str, job: str, message: NewMessage, *, dry_run: bool) -> dict[str, Any]:
            return {"body": message.body, "id": "1"}

    monkeypatch.setattr(messages, "admin_client", lambda _: Admin())
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO("café\r\n".encode(encoding))))
    status = cli.main(["messages", "send", "jobs", "-", "--json"])
    out, err = capsys.readouterr()
    if encoding in {"utf-16", "cp1252"}:
        assert (status, out) == (1, "")
        assert err.startswith("shadowq: the body on standard input is not UTF-8 in line 1")
    else:
        assert json.loads(out)["body"] == "café\r\n"
