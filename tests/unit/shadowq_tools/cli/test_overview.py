"""``shadowq --help``."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from shadowq_tools.cli.overview import PURPOSES
from shadowq_tools.cli.program import build_parser


def test_every_command_is_listed_once_under_a_purpose() -> None:
    parser = build_parser()
    text = re.sub(r"\x1b\[[0-9;]*m", "", parser.format_help())
    listed = re.findall(r"^  ([a-z][a-z-]*)", text, re.MULTILINE)
    assert sorted(listed) == sorted(parser.commands.choices), "add a new command to PURPOSES in cli/overview.py"
    assert "\nBack up and recover:\n  backup" in text
    assert "--version" in text


def test_the_overview_has_each_command_s_module_and_summary():
    for commands in PURPOSES.values():
        for name, (_, summary) in commands.items():
            assert {one.dest: one.help for one in build_parser(name).commands._choices_actions}[name] == summary


HEAVY = {"asyncio", "botocore", "cryptography", "google", "grpc", "prometheus_client", "uvloop"}
LIST_IMPORTS = """
import atexit, sys
atexit.register(lambda: print(*sys.modules))
from shadowq_tools.cli import main
main()
"""


@pytest.mark.parametrize(
    ("line", "unused"),
    [
        ("--help", HEAVY | {"msgspec", "ssl", "shadowq.admin", "distribution_manager"}),
        ("--version", HEAVY | {"msgspec", "ssl", "shadowq.admin", "distribution_manager"}),
        ("queues list --help", HEAVY | {"shadowq_tools.local_cluster", "distribution_manager.config"}),
    ],
)
def test_a_command_imports_only_what_it_uses(line, unused):
    output = subprocess.check_output([sys.executable, "-c", LIST_IMPORTS, *line.split()], text=True)
    imported = set(output.splitlines()[-1].split())
    assert "shadowq" in imported
    assert imported & unused == set()
