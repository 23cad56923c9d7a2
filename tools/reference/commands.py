"""docs/reference/commands.md, from the argument parsers.

argparse's own formatter is not used: its output varies with Python's version and the terminal's width.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from unittest import mock

from shadowq.text.terminal import FAILED, MISUSED
from shadowq_tools.cli.arguments import ATTENTION, PROGRAMS
from shadowq_tools.cli.cluster_selection import add_manager_options
from shadowq_tools.cli.overview import PURPOSES
from shadowq_tools.cli.program import build_parser
from tools.reference.markdown import code, page, prose, table
from tools.reference.settings import PROCESSES

INTRODUCTION = f"""\
The command-line interface (CLI). `shadowq COMMAND --help` prints the same descriptions.

Exit codes: 0 success, {FAILED} failure, {MISUSED} invalid arguments, {ATTENTION} the command ran and found something \
that needs attention."""


def pages() -> dict[str, str]:
    commands = build_parser().commands
    parsers = {**commands.choices, **{name: _parser_of(module) for name, module in PROGRAMS.items()}}
    summaries = {command.dest: command.help or "" for command in commands._choices_actions}
    index = [(purpose, ", ".join(f"[{one}](#shadowq-{one})" for one in names)) for purpose, names in PURPOSES.items()]
    blocks = [INTRODUCTION, table(("purpose", "commands"), index), "## Connection options", _connection_options()]
    for purpose, names in PURPOSES.items():
        blocks.append(f"## {purpose}")
        for name in names:
            blocks += _command(f"shadowq {name}", parsers[name], summaries[name])
    return page("commands", "Commands", blocks)


def _parser_of(module: str) -> argparse.ArgumentParser:
    """Runs a program up to the point where it would parse its arguments."""
    main = import_module(module).main
    with mock.patch.object(argparse.ArgumentParser, "parse_known_args", autospec=True, side_effect=SystemExit) as parse:
        try:
            main([])
        except SystemExit:
            parser: argparse.ArgumentParser = parse.call_args.args[0]
    return parser


def _command(name: str, parser: argparse.ArgumentParser, summary: str) -> Iterator[str]:
    yield f"{'#' * (len(name.split()) + 1)} {name}"
    yield _sentence(parser.description or summary)
    if name in PROCESSES:
        yield f"Its options are in [Settings](settings.md#{name.replace(' ', '-')})."
        return
    yield f"```text\n{' '.join([name, *_usage(parser)])}\n```"
    yield from _arguments(parser)
    for group in parser._mutually_exclusive_groups:
        yield f"Give {'exactly' if group.required else 'at most'} one of {code(*map(_form, group._group_actions))}."
    if parser.epilog:
        raw = parser.formatter_class is argparse.RawDescriptionHelpFormatter
        yield f"```text\n{parser.epilog.strip()}\n```" if raw else prose(parser.epilog)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {command.dest: command.help or "" for command in action._choices_actions}
            for word, inner in action.choices.items():
                yield from _command(f"{name} {word}", inner, summaries[word])


def _arguments(parser: argparse.ArgumentParser) -> Iterator[str]:
    positional, optional, *titled = parser._action_groups
    yield _table([*positional._group_actions, *optional._group_actions])
    for text in map(_group, titled):
        yield "Also takes the [connection options](#connection-options)." if text == _connection_options() else text


@cache
def _connection_options() -> str:
    """Most commands have them, so they are described once."""
    parser = argparse.ArgumentParser()
    add_manager_options(parser)
    return _group(parser._action_groups[-1])


def _group(group: argparse._ArgumentGroup) -> str:
    rows = _table(group._group_actions)
    return rows and f"**{_sentence(group.title)}** {_sentence(group.description)}".strip() + f"\n\n{rows}"


def _table(actions: list[argparse.Action]) -> str:
    shown = [action for action in _shown(actions) if action.help or action.option_strings]
    rows = [(code(_form(action)), prose((action.help or "") % vars(action))) for action in shown]
    return table(("argument", "description"), rows)


def _shown(actions: list[argparse.Action]) -> list[argparse.Action]:
    return [action for action in actions if action.help != argparse.SUPPRESS and action.dest != "help"]


def _usage(parser: argparse.ArgumentParser) -> list[str]:
    shown = sorted(_shown(parser._actions), key=lambda action: bool(action.option_strings))
    named = [_form(action) for action in shown if action.required or not action.option_strings]
    return named if len(named) == len(shown) else [*named, "[OPTIONS]"]


def _sentence(text: str | None) -> str:
    return prose(text[0].upper() + text[1:]).removesuffix(".") + "." if text else ""


def _form(action: argparse.Action) -> str:
    """As it is typed: ``--to REGION``."""
    value = f"{{{','.join(map(str, action.choices))}}}" if action.choices else action.metavar or action.dest.upper()
    forms: dict[object, str] = {None: "{}", 0: "", "?": "[{}]", "*": "[{}...]", "+": "{}...", argparse.PARSER: "{} ..."}
    return f"{', '.join(action.option_strings)} {forms[action.nargs].format(value)}".strip()
