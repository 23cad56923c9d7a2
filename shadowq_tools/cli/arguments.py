"""Shared by all commands: common options, their types, and the printing of results.

This module is imported before errors can be handled, so it imports next to nothing.
"""

import argparse
import contextlib
import csv
import io
import json
import re
import shlex
import sys
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from shadowq.protocol.addresses import PORT_MAX
from shadowq.telemetry.logs import printable
from shadowq.text.terminal import notify, say
from shadowq_tools.cli.overview import SUMMARIES

DATA_DEFAULT: Final = Path(".shadowq")
PROGRAMS: Final = {"dev": "shadowq_dev.__main__", "node": "shadow_nodes.__main__", "worker": "shadowq.worker.__main__"}
"""Commands that are programs of their own: this package may not know them. Each has a ``main``, like this one."""
ATTENTION: Final = 3
"""The command worked, and has found what needs a person."""
_NOT_ASCII: Final = re.compile(r"[^\n -~]")
_FORMULA: Final = re.compile(r"(?:^|(?<=;))(?= *[-=+@])")
"""Where one would begin. In many countries, spreadsheets divide cells at semicolons."""

Run = Callable[[argparse.Namespace], int | None]
"""What a command does. It returns the exit status; as for ``sys.exit``, None is 0."""


def add_command(commands: Any, name: str, run: Run, text: str = "") -> argparse.ArgumentParser:
    """Add a command to the subparsers of ``shadowq``; or an action, with its ``text``, to those of ``add_group``."""
    text = text or SUMMARIES[name]
    command: argparse.ArgumentParser = commands.add_parser(name, help=text, description=text)
    command.set_defaults(run=run)
    return command


def add_group(commands: Any, name: str, description: str = "", metavar: str = "ACTION") -> Any:
    """Add a command that has actions, and return its subparsers."""
    command = commands.add_parser(name, help=SUMMARIES[name], description=description or SUMMARIES[name])
    return command.add_subparsers(metavar=metavar, required=True)


def add_local_command(commands: Any, name: str, run: Run, text: str = "") -> argparse.ArgumentParser:
    """Add a command that works on the local cluster of ``--data``."""
    command = add_command(commands, name, run, text)
    command.add_argument(
        "--data", type=Path, default=DATA_DEFAULT, metavar="DIR", help=f"data directory (default: {DATA_DEFAULT})"
    )
    return command


def positive_number(text: str) -> int:
    """An argument's type."""
    if not (text.isascii() and text.isdigit() and int(text) > 0):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def whole_number(text: str) -> int:
    """An argument's type: 0 or more."""
    if not (text.isascii() and text.isdigit()):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number")
    return int(text)


def port_number(text: str) -> int:
    """An argument's type."""
    if whole_number(text) > PORT_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is not a port: the highest is {PORT_MAX}")
    return int(text)


_UNITS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_AGE: Final = re.compile(r"([0-9]{1,11})([smhd])")
_DATE_FIRST: Final = re.compile(r"[0-9]{4}-?([0-9]{2}-?[0-9]{2}|W[0-9]{2}(-?[0-9])?)(?P<time>[T _].+)?")
"""``fromisoformat`` takes any character after the date, so it would misread Unix times and 2026-01-31+02:00."""


def is_age(text: str) -> bool:
    return _AGE.fullmatch(text.strip()) is not None


def duration_s(text: str) -> int:
    """An argument's type."""
    if not ((age := _AGE.fullmatch(text.strip())) and int(age[1])):
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration: write 90s, 15m, 2h or 1d")
    return int(age[1]) * _UNITS[age[2]]


def time_ms(text: str) -> int:
    """Unix milliseconds, from a time with its zone, a date, or an age such as 15m. None is before 1970."""
    if age := _AGE.fullmatch(text.strip()):
        return max(0, int((time.time() - int(age[1]) * _UNITS[age[2]]) * 1000))
    if form := _DATE_FIRST.fullmatch(written := text.strip().upper()):
        with contextlib.suppress(ValueError, OverflowError):
            moment = datetime.fromisoformat(written)
            if not form["time"]:
                moment = moment.replace(tzinfo=UTC)
                notify(f"{written} means {moment:%Y-%m-%d} at 00:00 UTC")
            elif moment.tzinfo is None:
                utc, local = f"{moment.isoformat()}Z", moment.astimezone().isoformat()
                raise argparse.ArgumentTypeError(
                    f"{text!r} has no time zone: write {utc} for UTC, or {local} for this machine's zone"
                )
            return max(0, int(moment.timestamp() * 1000))
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a time: write 2026-01-31T12:00:00Z, or an age such as 90s, 15m, 2h, 1d"
    )


def name_and_value(text: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    if not (name and value):
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME=VALUE")
    return name, value


REPEATED_PAIR: dict[str, Any] = {
    "type": name_and_value,
    "action": "append",
    "metavar": "NAME=VALUE",
    "help": "VALUE may end with *; repeatable",
}


def as_options(values: dict[str, object]) -> str:
    """Write the values as options for a shell. Empty ones are left out."""
    return " ".join(f"--{name.replace('_', '-')} {shlex.quote(str(value))}" for name, value in values.items() if value)


def print_result(options: argparse.Namespace, value: Any, text: str) -> None:
    """Prints the value as JSON if there is ``--json``, otherwise the text, unless it is empty."""
    if options.json or text:
        say(_json_text(value) if options.json else text)


def _json_text(value: Any) -> str:
    """Letters of all languages stay readable. What is not printable gets JSON's own escapes."""
    text = json.dumps(value, indent=2, ensure_ascii=(sys.stdout.encoding or "utf-8").lower() != "utf-8")
    return _NOT_ASCII.sub(lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text)


def print_csv(rows: Iterable[Iterable[object]]) -> None:
    """A text that a spreadsheet would take for a formula gets an apostrophe before it."""
    lines = io.StringIO()
    csv.writer(lines, lineterminator="\n").writerows([_cell(value) for value in row] for row in rows)
    say(lines.getvalue(), end="")


def _cell(value: object) -> object:
    return _FORMULA.sub("'", printable(value)) if isinstance(value, str) else value
