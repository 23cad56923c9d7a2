"""Asks before a command destroys something.

Invariant: the question names the cluster, and only the word yes or ``--yes`` answers it.
"""

import argparse
import sys

from shadowq.client.admin import ClusterError
from shadowq.protocol.moves import Move, guarded
from shadowq.text.terminal import say
from shadowq_tools.cli.cluster_selection import choose_cluster


def add_yes(command: argparse.ArgumentParser) -> None:
    command.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def add_without(command: argparse.ArgumentParser, move: Move, text: str = "give this up; repeatable") -> None:
    """Add the option by which an operator gives up what a move would otherwise keep: see shadowq/protocol/moves.py."""
    names = [one.value for one in guarded(move)]
    command.add_argument("--without", choices=names, action="append", default=[], help=text)


def agreed() -> bool:
    if not sys.stdin.isatty():
        return False
    say("Type yes to begin: ", sys.stderr, end="")
    return sys.stdin.readline().strip().lower() == "yes"


def confirm(options: argparse.Namespace, plan: str) -> None:
    """``plan``: sentences that say what will happen. Raises ClusterError unless the operator agrees."""
    cluster = choose_cluster(options)
    place, source = cluster.settings["data" if cluster.is_local else "manager"]
    name = f"in {cluster.data.absolute()}" if cluster.is_local else f"at {place}"
    context = source.partition(" of ")[2]
    say(f"Cluster {name}{f' ({context})' if context else ''}\n{plan}", sys.stderr)
    if not (options.yes or agreed()):
        raise ClusterError("nothing has changed: answer yes, or add --yes")
