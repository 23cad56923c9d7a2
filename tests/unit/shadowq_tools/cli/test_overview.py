"""``shadowq --help``."""

from __future__ import annotations

import re

from shadowq_tools.cli.program import build_parser


def test_every_command_is_listed_once_under_a_purpose() -> None:
    parser = build_parser()
    text = re.sub(r"\x1b\[[0-9;]*m", "", parser.format_help())
    listed = re.findall(r"^  ([a-z][a-z-]*)", text, re.MULTILINE)
    assert sorted(listed) == sorted(parser.commands.choices), "add a new command to PURPOSES in cli/overview.py"
    assert "\nBack up and recover:\n  backup" in text
    assert "--version" in text
