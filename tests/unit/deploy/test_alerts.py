"""The alert rules are valid, fire when they should, and each has its section in docs/alerts.md."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "deploy" / "monitoring"


def test_every_alert_has_a_section_that_says_what_to_do() -> None:
    rules = (FOLDER / "alerts.yml").read_text("utf-8")
    page = (ROOT / "docs" / "alerts.md").read_text("utf-8")
    alerts = re.findall(r"- alert: (\w+)", rules)
    assert alerts == re.findall(r"^### (\w+)$", page, re.MULTILINE)
    assert re.findall(r"runbook: (.*)", rules) == [f"docs/alerts.md#{alert.lower()}" for alert in alerts]
    assert set(re.findall(r"- alertname: (\w+)", (FOLDER / "alerts_test.yml").read_text("utf-8"))) == set(alerts)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed: apt-get install prometheus")
@pytest.mark.parametrize("arguments", ["check config prometheus.yml", "test rules alerts_test.yml"])
def test_promtool_accepts_the_rules(arguments: str) -> None:
    done = subprocess.run(["promtool", *arguments.split()], cwd=FOLDER, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
