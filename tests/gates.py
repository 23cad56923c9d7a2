"""The tests that CI must run, as the table in CONTRIBUTING.md names them: files, functions or single cases."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
HEADING = "## Tests that gate the promises\n"


def gates_by_promise() -> dict[str, list[str]]:
    section = (ROOT / "CONTRIBUTING.md").read_text("utf-8").partition(HEADING)[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (.+) \| (`.+) \|$", section, re.MULTILINE)
    return {promise: [f"tests/{name}" for name in re.findall("`(.+?)`", tests)] for promise, tests in rows}


def gates() -> list[str]:
    return [gate for row in gates_by_promise().values() for gate in row]


def is_case_of(node_id: str, gate: str) -> bool:
    return node_id == gate or node_id.startswith((f"{gate}::", f"{gate}["))
