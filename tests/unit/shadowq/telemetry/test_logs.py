"""Both forms of a log line, and the limit on lines."""

from __future__ import annotations

import json
import logging

import pytest

from shadowq.telemetry.logs import JsonFormatter, LineLimit, TextFormatter, audit_log


def test_a_line_as_json_and_as_text() -> None:
    record = logging.LogRecord("x", logging.WARNING, "file.py", 1, "%d replicas", (2,), None)
    record.created = 0.5
    record.shard = "7/0"
    line = json.loads(JsonFormatter(node="n1").format(record))
    expected = {"ts": "1970-01-01T00:00:00.500Z", "level": "warning", "msg": "2 replicas", "node": "n1", "shard": "7/0"}
    assert line == expected
    assert TextFormatter().format(record) == "1970-01-01T00:00:00.500Z warning 2 replicas shard=7/0"


def test_nobody_forges_a_line() -> None:
    record = logging.makeLogRecord({"msg": "a\nb", "levelname": "INFO", "queue": "\x1b[2J"})
    assert TextFormatter().format(record).endswith(r" info a\nb queue=\x1b[2J")


def test_a_flood_is_counted_and_hides_neither_other_lines_nor_operators(caplog: pytest.LogCaptureFixture) -> None:
    now_s, reports = 0.0, []
    limit = LineLimit(2, lambda: now_s, lambda _, report: reports.append(report))

    def passing(**fields: object) -> int:
        return sum(limit.filter(logging.makeLogRecord({"levelno": logging.ERROR, **fields})) for _ in range(5))

    assert [passing(), passing(), passing(lineno=7), passing(code="Other")] == [2, 0, 2, 2]
    assert passing(name=audit_log.name) == 5
    now_s = 1.0
    assert passing() == 2
    for report in reports:
        report()
    assert [record.left_out for record in caplog.records] == [8, 3, 3, 3]


def test_the_text_of_an_exception_steers_no_terminal() -> None:
    record = logging.makeLogRecord({"levelname": "ERROR", "exc_info": (ValueError, ValueError("\r\x1b[2J"), None)})
    assert TextFormatter().format(record).endswith("\n  ValueError: \\r\\x1b[2J")
