"""What each kind of move does to each property of a message. docs/reference/moves.md is generated from this table.

Model: a mover first works out how the message stands (``as_of``), and then lets the table decide what goes along
(``carry``). Where a guarded property cannot hold, it calls ``refuse`` before it changes anything. The table also
decides which tasks stay, and what ``--without`` takes. Where a mover has no choice to make, as with a group, a test
compares what it does with the cell (tests/integration/tasks/test_table_of_moves.py).
Invariants: each property has a rule for each move, and each task option belongs to a property. The state machine
applies this table too, so a change of its rules for dead letters, redrives or moves needs a new version (versions.py).
"""

import enum
from collections.abc import Iterable
from functools import cache
from typing import Final

from msgspec.structs import replace

from shadowq.protocol import reruns
from shadowq.protocol.commands import Content
from shadowq.protocol.errors import RejectedError
from shadowq.protocol.task_options import FIELD_OF_ATTRIBUTE
from shadowq.protocol.tasks import NO_OPTIONS, TaskOptions


class Move(enum.Enum):
    """A way in which a message leaves its queue, or comes back."""

    UNDO = "undo"
    REPLAY = "replay"
    COPY = "copy"
    MOVE = "move"
    REDRIVE = "redrive"
    DEAD_LETTER = "dead-lettering"
    RETRY = "retry"
    RESTORE = "restore"
    BRIDGE = "bridge"
    MIGRATE = "migrate"


class Property(enum.Enum):
    """What a send has promised. ``--without`` and the parameter ``without`` take these names."""

    GROUP = "group"
    PRIORITY = "priority"
    CANCELLATION = "cancellation"
    ORDER = "order"
    DEPENDENCIES = "dependencies"
    DUE_TIME = "due-time"
    DEADLINE = "deadline"
    UNIQUE_KEY = "unique-key"
    NAME = "name"
    COMPLETION_EVENT = "completion-event"
    OUTCOME = "outcome"
    REGIONS = "regions"
    PROTECTION = "protection"


class Rule(enum.Enum):
    """What a move does to a property."""

    KEPT = "kept"
    GUARDED = "guarded"
    """It is kept. Where that is impossible, the mover refuses or leaves the message out, unless it has consent."""
    STAYS = "stays"
    """A message that needs it stays where it is."""
    NEW = "new"
    """It starts again, or is the target's own."""
    ENDS = "ends"
    """The message loses it, and nobody is asked."""


def _row(*rules: Rule) -> dict[Move, Rule]:
    return dict(zip(Move, rules, strict=True))


KEPT, GUARD, STAYS, NEW, ENDS = Rule
# fmt: off
TABLE: Final = {
    #                               undo   replay copy   move   redrive dead   retry  restore bridge migrate
    Property.GROUP:            _row(KEPT,  KEPT,  KEPT,  KEPT,  KEPT,   KEPT,  KEPT,  KEPT,   KEPT,  KEPT),
    Property.PRIORITY:         _row(KEPT,  KEPT,  KEPT,  KEPT,  KEPT,   KEPT,  KEPT,  KEPT,   KEPT,  KEPT),
    Property.CANCELLATION:     _row(KEPT,  KEPT,  KEPT,  KEPT,  KEPT,   KEPT,  KEPT,  KEPT,   KEPT,  KEPT),
    Property.ORDER:            _row(GUARD, KEPT,  KEPT,  GUARD, GUARD,  ENDS,  KEPT,  KEPT,   KEPT,  KEPT),
    Property.DEPENDENCIES:     _row(GUARD, GUARD, GUARD, GUARD, GUARD,  KEPT,  KEPT,  KEPT,   STAYS, STAYS),
    Property.DUE_TIME:         _row(KEPT,  KEPT,  KEPT,  KEPT,  KEPT,   KEPT,  NEW,   KEPT,   STAYS, STAYS),
    Property.DEADLINE:         _row(GUARD, GUARD, GUARD, GUARD, GUARD,  KEPT,  KEPT,  KEPT,   KEPT,  KEPT),
    Property.UNIQUE_KEY:       _row(GUARD, KEPT,  KEPT,  GUARD, GUARD,  KEPT,  KEPT,  KEPT,   GUARD, GUARD),
    Property.NAME:             _row(KEPT,  KEPT,  KEPT,  KEPT,  KEPT,   KEPT,  KEPT,  KEPT,   KEPT,  KEPT),
    Property.COMPLETION_EVENT: _row(KEPT,  ENDS,  ENDS,  KEPT,  KEPT,   KEPT,  KEPT,  KEPT,   STAYS, STAYS),
    Property.OUTCOME:          _row(NEW,   NEW,   NEW,   NEW,   NEW,    KEPT,  NEW,   KEPT,   NEW,   NEW),
    Property.REGIONS:          _row(KEPT,  GUARD, GUARD, GUARD, GUARD,  GUARD, KEPT,  GUARD,  GUARD, GUARD),
    Property.PROTECTION:       _row(KEPT,  NEW,   NEW,   NEW,   NEW,    NEW,   KEPT,  GUARD,  NEW,   GUARD),
}
# fmt: on

OPTIONS: Final = {
    Property.PRIORITY: ("priority", "estimate_ms", "first_progress"),
    Property.DEPENDENCIES: ("after", "unmet_unix_ms"),
    Property.DUE_TIME: ("delay_ms", "delay_until_unix_ms"),
    Property.DEADLINE: ("expires_unix_ms",),
    Property.UNIQUE_KEY: ("unique_key",),
    Property.NAME: ("name",),
    Property.COMPLETION_EVENT: ("reply_to", "reply_owner"),
}
"""These are the fields of TaskOptions that each property has."""

Consent = frozenset[Property]
"""An operator has given these properties up."""
NO_CONSENT: Final[Consent] = frozenset()


class ConsentError(RejectedError):
    """A move would break a promise, and has changed nothing. The text names the option that consents."""


def guarded(move: Move) -> list[Property]:
    """Return the properties that an operator can give up."""
    return [one for one in Property if TABLE[one][move] is Rule.GUARDED]


def consent_in(text: str, move: Move) -> Consent:
    """Read the parameter ``without``, a list of names that commas separate. Raises ConsentError."""
    known, names = {one.value: one for one in guarded(move)}, text.replace(",", " ").split()
    if unknown := [name for name in names if name not in known]:
        raise ConsentError(f"without: {move.value} can give up {', '.join(known)}, but not {unknown[0][:40]!r}")
    return frozenset(known[name] for name in names)


def holds(move: Move, promise: Property, without: Consent = NO_CONSENT) -> bool:
    """Return whether the property must still hold after the move."""
    rule = TABLE[promise][move]
    return rule is Rule.KEPT or (rule is Rule.GUARDED and promise not in without)


def refuse(move: Move, promise: Property, without: Consent, reason: str) -> None:
    """Raise ConsentError if the property must hold. ``reason`` says why it cannot, and is empty if it can."""
    if reason and holds(move, promise, without):
        raise ConsentError(f"{reason.rstrip('.')}. To {move.value} anyway, add --without {promise.value}")


def as_of(options: TaskOptions, due_unix_ms: int, after: Iterable[str], unmet_unix_ms: int = 0) -> TaskOptions:
    """Return options that mean the same in any queue, and at any later time.

    ``due_unix_ms`` is 0 if the task is due. ``after`` has only the dependencies that it has not met.
    """
    return replace(
        options, delay_ms=0, delay_until_unix_ms=due_unix_ms, after=tuple(after), unmet_unix_ms=unmet_unix_ms
    )


def carry(move: Move, options: TaskOptions, without: Consent = NO_CONSENT) -> TaskOptions:
    """Return the options that go along."""
    return replace(options, **_left_behind(move, without))


def carries(move: Move, attribute: str, without: Consent = NO_CONSENT) -> bool:
    """Return whether a message attribute goes along, for movers that send the message anew."""
    return FIELD_OF_ATTRIBUTE.get(attribute.lower()) not in _left_behind(move, without)


def is_too_late(move: Move, content: Content, unix_ms: int, without: Consent = NO_CONSENT) -> bool:
    """Return whether the task would not run after the move, because its deadline has passed."""
    deadline_unix_ms = (content.task or NO_OPTIONS).expires_unix_ms or reruns.deadline_unix_ms(content)
    return 0 < deadline_unix_ms <= unix_ms and holds(move, Property.DEADLINE, without)


@cache
def _left_behind(move: Move, without: Consent) -> dict[str, object]:
    ending = (fields for promise, fields in OPTIONS.items() if not holds(move, promise, without))
    return {field: getattr(NO_OPTIONS, field) for fields in ending for field in fields}
