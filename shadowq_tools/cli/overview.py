"""``shadowq --help``: the commands, grouped by purpose.

Invariant: every command is in PURPOSES once. Its summary is the ``help`` that its own module gives it.
"""

from __future__ import annotations

import argparse
import re
from typing import Final, NoReturn

from shadowq.text.terminal import Parser

PURPOSES: Final = {
    "Run a process": ("dev", "manager", "node", "worker", "proxy"),
    "Run a local cluster": ("up", "down", "add", "remove", "restart", "kill", "freeze", "resume"),
    "Monitor and troubleshoot": ("status", "top", "doctor", "why", "consumers", "latency", "explain", "log", "usage"),
    "Work with queues and messages": (
        "queues",
        "topics",
        "messages",
        "pause",
        "unpause",
        "shards",
        "bridge",
        "migrate",
    ),
    "Use the history": ("trace", "undo", "replay", "history"),
    "Work with a database": ("outbox",),
    "Deploy and maintain": ("init", "promote", "drain", "evacuate", "rebalance", "forget", "upgrade", "scrub"),
    "Back up and recover": ("backup", "restore", "recover", "restored", "drill"),
    "Control access": ("keys", "operators", "policy", "encryption"),
    "Set up the command line": ("context", "completion"),
}


class _CommandParser(Parser):
    def error(self, message: str) -> NoReturn:
        """argparse quotes a misplaced argument, which may be a database's URL with its password."""
        super().error(re.sub(r"\b(postgres[\w+]*://)[^\s']*", r"\1...", message))


class OverviewParser(_CommandParser):
    """argparse itself prints subcommands only as one list."""

    def __init__(self, prog: str, description: str) -> None:
        super().__init__(prog=prog, description=description)
        self.commands = self.add_subparsers(metavar="COMMAND", required=True, parser_class=_CommandParser)

    def format_help(self) -> str:
        summaries = {command.dest: command for command in self.commands._choices_actions}
        sections = {purpose: [summaries[name] for name in names] for purpose, names in PURPOSES.items()}
        sections["Options"] = [action for action in self._actions if action.option_strings]
        page = argparse.HelpFormatter(self.prog)
        page.add_usage(None, self._actions, [])
        page.add_text(self.description)
        for title, actions in sections.items():
            page.start_section(title)
            page.add_arguments(actions)
            page.end_section()
        page.add_text(f"For a command's options: {self.prog} COMMAND --help")
        return page.format_help()
