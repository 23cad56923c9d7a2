"""The command ``shadowq``.

Model: each module in GROUPS has a group of commands. Its ``add_commands`` adds them to argparse's subparsers. A command
is a function from parsed arguments to an exit status. Long work sets their ``goes_on``: what people must know after
Ctrl-C.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from shadowq.protocol.errors import ConfigError, ShadowQError
from shadowq.text.terminal import FAILED, fail
from shadowq.version import PROGRAM
from shadowq_tools.cli.access import encryption, keys, operators, policy
from shadowq_tools.cli.local import local_cluster, local_processes
from shadowq_tools.cli.maintenance import evacuation, init, queue_moves, scrub, upgrade
from shadowq_tools.cli.monitoring import consumers, doctor, geography, operation_log, top, usage, why
from shadowq_tools.cli.overview import OverviewParser
from shadowq_tools.cli.processes import proxy, run_manager
from shadowq_tools.cli.queues import bridge, history, managing, messages, migrate, outbox, pause, shards, topics
from shadowq_tools.cli.recovery import backup, drill, recover, rollbacks
from shadowq_tools.cli.setup import completion, context_commands

GROUPS = (
    local_cluster,
    local_processes,
    doctor,
    why,
    top,
    consumers,
    usage,
    context_commands,
    init,
    upgrade,
    scrub,
    encryption,
    backup,
    recover,
    rollbacks,
    queue_moves,
    shards,
    evacuation,
    drill,
    managing,
    topics,
    messages,
    pause,
    operation_log,
    history,
    bridge,
    outbox,
    migrate,
    geography,
    keys,
    operators,
    policy,
    run_manager,
    proxy,
    completion,
)
FILE_NAMES = frozenset({"place", "scenario", "config"})
"""Arguments that are no Path, but may name a file. Such a name can have any bytes."""


def main(argv: Sequence[str] | None = None) -> int:
    """Returns the exit status. Handles KeyboardInterrupt only for commands that have set ``goes_on``."""
    parser = build_parser()
    options = parser.parse_args(argv)
    for name, value in vars(options).items():
        if name not in FILE_NAMES and not _is_unicode(value):
            parser.error(f"{name.replace('_', '-')}: it is not UTF-8: check the encoding of the terminal or script")
    try:
        return int(options.run(options))
    except (ConfigError, ShadowQError) as error:
        return fail(str(error))
    except KeyboardInterrupt:
        if "goes_on" not in options:
            raise
        return fail(f"interrupted: {options.goes_on}")
    except BrokenPipeError:
        # the reader of our output (less, head) has ended; without this, Python would report it again at exit
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return FAILED


def _is_unicode(value: object) -> bool:
    """Python gives the bytes of an argument that it cannot decode as surrogates."""
    if isinstance(value, list | tuple):
        return all(map(_is_unicode, value))
    return not isinstance(value, str) or not any("\ud800" <= one <= "\udfff" for one in value)


def build_parser() -> OverviewParser:
    parser = OverviewParser(prog="shadowq", description="Geo-replicated queues, with an SQS endpoint in every region.")
    parser.add_argument("--version", action="version", version=PROGRAM)
    for group in GROUPS:
        group.add_commands(parser.commands)
    return parser
