"""The outsiders' checker on histories written by hand: each anomaly, and the nearest history that is allowed."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tools.jepsen.check import check

FOLDER = Path(__file__).parents[3] / "tools/jepsen"


def history(story: str) -> list[str]:
    """Each operation is: START END F TYPE BODIES. Capital bodies are in a message group; a' is a with another id."""
    lines = []
    for op, text in enumerate(story.split(";")):
        start, end, f, kind, *names = text.split()
        messages = [{"id": name, "body": name[0]} for name in names]
        asked = {"visibility": 5} if f == "receive" else {"body": names[0], "group": names[0].isupper() and "g"}
        both = {"op": op, "process": op, "f": f, "queue": "q"}
        lines.append({"time": float(start), "type": "invoke", "value": asked, **both})
        lines.append({"time": float(end), "type": kind, "value": messages if f == "receive" else messages[0], **both})
    return [json.dumps(line) for line in sorted(lines, key=lambda line: line["time"])]


TAKEN = "0 1 send ok a; 2 3 receive ok a"
BOTH_DELETED = "8 9 delete ok A; 8 9 delete ok B"


@pytest.mark.parametrize(
    ("anomaly", "story", "wrong", "right"),
    [
        ("lost", "0 1 send {} a", "ok", "info"),
        ("lost", TAKEN + "; 4 5 delete {} a", "fail", "info"),
        ("lost", "0 1 send info a; 2 3 receive ok {}", "a", ""),
        ("unexpected", "0 1 send {} a; 2 3 receive ok a; 4 5 delete ok a", "fail", "info"),
        ("unexpected", "0 1 send info {}; 2 3 receive ok a; 4 5 delete ok a", "b", "a"),
        ("unexpected", "{} 6 send ok a; 2 3 receive ok a; 4 5 delete ok a", "4", "2"),
        ("duplicated", TAKEN + "; 9 10 receive ok {}; 11 12 delete ok a", "a'", "a"),
        ("resurrected", TAKEN + "; 4 5 delete {} a; 9 10 receive ok a", "ok", "info"),
        ("resurrected", TAKEN + "; 4 {} delete ok a; 9 10 receive ok a", "8", "9.5"),
        ("held-twice", TAKEN + "; 4 {} receive ok a; 8 9 delete ok a", "6.9", "7"),
        ("held-twice", "0 1 send ok a; 2 20 receive ok {}; 21 22 delete ok a", "a a", "a"),
        ("reordered", "0 1 send ok A; 2 3 send ok B; 4 5 receive ok {};" + BOTH_DELETED, "B A", "A B"),
        ("reordered", "0 {} send ok A; 2 3 send ok B; 4 5 receive ok B A;" + BOTH_DELETED, "1", "2.5"),
        ("reordered", "0 1 send {} A; 2 3 send ok B; 4 5 receive ok B A;" + BOTH_DELETED, "ok", "info"),
        ("reordered", "0 1 send ok A; 2 3 send ok B; 4 5 receive ok A; 6 {} receive ok B;" + BOTH_DELETED, "7", "8.5"),
    ],
)
def test_an_anomaly_and_its_innocent_twin(anomaly: str, story: str, wrong: str, right: str) -> None:
    story += "; 30 31 send ok z; 32 33 receive ok z; 34 35 delete ok z; 50 51 receive ok"
    found = check(history(story.format(wrong)))
    assert (found["valid"], list(found["anomalies"])) == (False, [anomaly])
    assert check(history(story.format(right)))["valid"] is True


@pytest.mark.parametrize(
    "story", ["0 1 send ok a", "0 1 send ok a; 2 3 receive info; 7 9 receive ok", "0 1 send info a; 7 9 receive ok"]
)
def test_what_proves_nothing_is_unknown(story: str) -> None:
    assert check(history(story))["valid"] == check([])["valid"] == "unknown"


def test_the_checker_runs_without_any_package_on_the_example_of_its_page(tmp_path: Path) -> None:
    (example,) = re.findall(r"```json\n(.*?)```", (FOLDER / "README.md").read_text(), re.S)
    for text, status in [(example, 0), (example.replace('"info", "op"', '"fail", "op"'), 1), (example * 2, 2), ("", 3)]:
        (tmp_path / "history").write_text(text)
        command = [sys.executable, "-I", "-S", FOLDER / "check.py", tmp_path / "history"]
        done = subprocess.run(command, capture_output=True, check=False)
        assert (done.returncode, len(done.stderr.splitlines())) == (status, status == 2)
