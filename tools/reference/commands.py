"""docs/reference/commands.md, from the argument parsers.

argparse's own formatter is not used: its output varies with Python's version and the terminal's width.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Iterator
from importlib import import_module
from typing import NamedTuple
from unittest import mock

from shadowq.text.terminal import FAILED, MISUSED
from shadowq_tools.cli.arguments import ATTENTION, PROGRAMS
from shadowq_tools.cli.cluster_selection import CONTEXT_VARIABLE, VARIABLES
from shadowq_tools.cli.overview import PURPOSES
from shadowq_tools.cli.program import build_parser
from tools.reference.markdown import bullets, code, page, prose, table
from tools.reference.settings import PROCESSES

Options = dict[str, str]
"""Help texts, by the argument as it is typed."""


class Shared(NamedTuple):
    """Options that the page describes once. A command takes them if it has all, with the same help as ``example``."""

    example: str
    options: str
    text: str


SHARED = {
    "CONNECTION": Shared(
        "status",
        "--context --manager --secret-file --tls-ca --tls-cert --tls-key --connect-timeout-s --data",
        "These options choose the cluster. Without them, a command uses the current [context](#shadowq-context). "
        f"The same can be set with the environment variables {code(CONTEXT_VARIABLE, *VARIABLES.values())}.",
    ),
    "LOCAL": Shared("down", "--data --context", "These options choose a cluster of `shadowq up`."),
    "FILTERS": Shared(
        "messages export",
        "--id --body --attribute --group --source --cause --by --state --older-than --newer-than",
        "These options select messages in a queue. A message must match all that you give.",
    ),
    "BULK": Shared("messages release", "--all --rate --dry-run --resume", "These control a change of many messages."),
    "RANGE": Shared("log", "--shard --from --to --since --until --partial", "These select a part of a history."),
    "HISTORY-FILTERS": Shared(
        "undo",
        "--function --attribute --body --group --rate --dry-run",
        "These select messages in a history, and control how they are sent.",
    ),
    "BACKUPS": Shared("backup list", "--key-file --s3-endpoint", "These open a place that holds backups."),
}
INTRODUCTION = f"""\
This page gives the usage and the options of each command. `shadowq COMMAND --help` says more.

A command exits with 0 after a success, {FAILED} after a failure, and {MISUSED} if its arguments are invalid. It exits \
with {ATTENTION} if it ran and found something that needs attention."""
JSON = "--json"


def pages() -> dict[str, str]:
    commands = dict(_commands())
    shared = {name: _shared_options(one, commands[f"shadowq {one.example}"]) for name, one in SHARED.items()}
    index = [(purpose, ", ".join(f"[{one}](#shadowq-{one})" for one in names)) for purpose, names in PURPOSES.items()]
    runnable = {name: parser for name, parser in commands.items() if not _subcommands(parser) and name not in PROCESSES}
    without_json = [name for name, parser in runnable.items() if JSON not in _options(parser)]
    blocks = [
        INTRODUCTION,
        table(("purpose", "commands"), index),
        "## Shared options",
        f"`{JSON}` prints the result as JSON. All commands take it, except {code(*PROCESSES, *without_json)}.",
        "In a usage line, `[OPTIONS]` stands for the options that are listed below it. "
        "A name such as `[CONNECTION]` stands for one of the following sets.",
    ]
    for name, options in shared.items():
        blocks += [f"### {name}", SHARED[name].text, bullets(options.items())]
    for purpose, names in PURPOSES.items():
        blocks.append(f"## {purpose}")
        for top in names:
            blocks += _section({name: one for name, one in commands.items() if name.split()[1] == top}, shared)
    return page("commands", "Commands", blocks)


def _commands() -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """Each command by its full name, followed by its subcommands."""

    def walk(name: str, parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.ArgumentParser]]:
        for action in _subcommands(parser):
            for choice in action._choices_actions:
                program = PROGRAMS.get(choice.dest) if name == "shadowq" else None
                inner = _parser_of(program) if program else action.choices[choice.dest]
                inner.description = inner.description or choice.help
                yield f"{name} {choice.dest}", inner
                yield from walk(f"{name} {choice.dest}", inner)

    return walk("shadowq", build_parser())


def _subcommands(parser: argparse.ArgumentParser) -> list[argparse._SubParsersAction[argparse.ArgumentParser]]:
    return [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]


def _parser_of(module: str) -> argparse.ArgumentParser:
    """Runs a program up to the point where it would parse its arguments."""
    main = import_module(module).main
    with mock.patch.object(argparse.ArgumentParser, "parse_known_args", autospec=True, side_effect=SystemExit) as parse:
        try:
            main([])
        except SystemExit:
            parser: argparse.ArgumentParser = parse.call_args.args[0]
    return parser


def _section(family: dict[str, argparse.ArgumentParser], shared: dict[str, Options]) -> Iterator[str]:
    """A command and its subcommands. An argument that several of those describe alike stands once, before them."""
    (name, parser), *inner = family.items()
    yield from (f"### {name}", _sentence(parser.description))
    if name in PROCESSES:
        yield f"Its options are in [Settings](settings.md#{name.replace(' ', '-')})."
    elif not inner:
        yield code(_usage(name, parser, shared, {}))
        yield from _details(parser, _own(parser, shared))
    else:
        counts = Counter(row for _, one in inner for row in _own(one, shared).items())
        common = {form: text for (form, text), count in counts.items() if count > 1}
        yield from (bullets(common.items()), prose(parser.epilog or ""))
        for full, one in inner:
            yield f"{code(_usage(full, one, shared, common))}: {_sentence(one.description)}"
            yield from _details(one, dict(row for row in _own(one, shared).items() if row not in common.items()))


def _usage(name: str, parser: argparse.ArgumentParser, shared: dict[str, Options], common: Options) -> str:
    """Names the options that are described elsewhere. ``[OPTIONS]`` stands for those that follow."""
    shown = sorted(_shown(parser), key=lambda action: bool(action.option_strings))
    required = [_form(action) for action in shown if action.required or not action.option_strings]
    optional = [row for row in _own(parser, shared).items() if row[0] not in required]
    named = [form for form, text in optional if common.get(form) == text]
    words = [*named, *["OPTIONS"] * (len(named) < len(optional)), *_sets(parser, shared)]
    return " ".join([name, *required, *(f"[{word}]" for word in words)])


def _details(parser: argparse.ArgumentParser, options: Options) -> Iterator[str]:
    yield bullets(options.items())
    for group in parser._action_groups:
        if group.description and any(_form(action) in options for action in group._group_actions):
            yield f"{_sentence(group.title).removesuffix('.')}: {_sentence(group.description)}"
    yield prose(parser.epilog or "")


def _sets(parser: argparse.ArgumentParser, shared: dict[str, Options]) -> list[str]:
    return [title for title, options in shared.items() if options.items() <= _options(parser).items()]


def _own(parser: argparse.ArgumentParser, shared: dict[str, Options]) -> Options:
    elsewhere = {JSON, *(form for title in _sets(parser, shared) for form in shared[title])}
    return {form: text for form, text in _options(parser).items() if form not in elsewhere}


def _shared_options(shared: Shared, example: argparse.ArgumentParser) -> Options:
    options = {form.split()[0]: (form, text) for form, text in _options(example).items()}
    return dict(options[name] for name in shared.options.split())


def _options(parser: argparse.ArgumentParser) -> Options:
    """With the positional arguments that have a help text."""
    described = [action for action in _shown(parser) if action.help or action.option_strings]
    described.sort(key=lambda action: bool(action.option_strings))
    return {_form(action): prose((action.help or "") % vars(action)) for action in described}


def _shown(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    return [action for action in parser._actions if action.help != argparse.SUPPRESS and action.dest != "help"]


def _sentence(text: str | None) -> str:
    return prose(text[0].upper() + text[1:]).removesuffix(".") + "." if text else ""


def _form(action: argparse.Action) -> str:
    """As it is typed: ``--to REGION``."""
    value = f"{{{','.join(map(str, action.choices))}}}" if action.choices else action.metavar or action.dest.upper()
    forms: dict[object, str] = {None: "{}", 0: "", "?": "[{}]", "*": "[{}...]", "+": "{}..."}
    return f"{', '.join(action.option_strings)} {forms[action.nargs].format(value)}".strip()
