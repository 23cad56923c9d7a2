"""What the audit of one queue needs to know from outside its own log.

Model: no result says when a task became a dead letter, which dead letters a redrive took, or whether a schedule's run
was left out. The logs show it later. The audit checks that each such event was allowed when it happened.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from shadowq.protocol.commands import Accept, Batch, Entry, Refused, Result
from shadowq.protocol.ids import message_id
from tests.simulation.history import MessageId


class Applied(NamedTuple):
    """``at_us``: when the first replica applied the entry, in the time of the clients' history."""

    at_us: int
    entry: Entry
    results: list[Result | None]
    made_us: int
    """When its owner made it. Without a quorum, that may be long before."""


class Move(NamedTuple):
    """How a dead letter has left its dead-letter queue. An operator's move is a redrive that begins with it."""

    began_unix_ms: int
    is_old: bool = False


@dataclass
class Evidence:
    """Only one queue has a dead-letter queue, whose outbox holds nothing but what is redriven."""

    dead_letters: dict[int, tuple[int, str]] = field(default_factory=dict)
    """By their numbers in the outbox: (when the dead-letter queue took it, its id)."""
    redriven: dict[int, MessageId] = field(default_factory=dict)
    """By their numbers in the outbox of the dead-letter queue."""
    moves: dict[int, Move] = field(default_factory=dict)
    """By the same numbers. The audit of the dead-letter queue adds them, in order."""
    appeared: set[str] = field(default_factory=set)
    """The ids of all messages that were received, or have gone to another queue."""


def gather(entries: Iterable[Applied]) -> Evidence:
    evidence = Evidence()
    for at_us, entry, results, _ in entries:
        for operation, result in zip(entry.operations, results, strict=True):
            if isinstance(result, Batch):
                evidence.appeared.update(message_id(*one.message_id) for one in result.messages)
            if not isinstance(operation.command, Accept) or isinstance(result, Refused):
                continue
            for one in operation.command.messages:
                evidence.appeared.add(message_id(*one.message_id))
                if not one.redriven:
                    evidence.dead_letters.setdefault(one.number, (at_us, message_id(*one.message_id)))
                elif not one.copy:
                    evidence.redriven[one.number] = one.message_id
    return evidence
