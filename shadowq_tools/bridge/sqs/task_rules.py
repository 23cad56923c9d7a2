"""Which tasks may change queues, and which of their options still apply then. This file does no I/O.

Model: a ShadowQ has applied the options of a task before it hands it out. In SQS they were only attributes. A task gets
a new id at its target, so whatever knows it by its old one would lose it.
"""

from collections.abc import Collection, Iterator
from typing import Final

from msgspec.structs import replace

from shadowq.protocol import moves
from shadowq.protocol.moves import NO_CONSENT, Consent, Move, Property, Rule
from shadowq.protocol.receipt_handles import decode_handle
from shadowq.protocol.task_options import FIELD_OF_ATTRIBUTE, PROGRESS, InvalidOptionError, options_of
from shadowq.protocol.tasks import ANY_SHARD_KEY_PREFIX, NO_OPTIONS, Loan
from shadowq.protocol.transfers import Message

AFTER: Final = "shadowq.after"
DEADLINE: Final = "shadowq.expires-at"
FIRST_PROGRESS: Final = "shadowq.first-progress"
REPLY_TO: Final = "shadowq.reply-to"
UNIQUE_KEY: Final = "shadowq.unique-key"
_KEY: Final = frozenset({Property.UNIQUE_KEY})
"""A target would silently drop a task whose key is taken there. So a key never goes along."""
LEFT_BEHIND: Final = {move: [one for one in FIELD_OF_ATTRIBUTE if not moves.carries(move, one, _KEY)] for move in Move}


def reason_to_stay(message: Message, move: Move = Move.BRIDGE, without: Consent = NO_CONSENT) -> str:
    """Empty if its source can do without it."""
    for promise, reason in _needs(message):
        if moves.TABLE[promise][move] is Rule.STAYS:
            return reason
        if moves.holds(move, promise, without):
            return f"{reason} (to move it anyway, add --without {promise.value})"
    return ""


def stays_only_for_its_key(message: Message) -> bool:
    return bool(reason_to_stay(message, Move.MIGRATE)) and not reason_to_stay(message, Move.MIGRATE, _KEY)


def _needs(message: Message) -> Iterator[tuple[Property, str]]:
    """Yield what only its source can give the task. Celery's keys only guard the retries of their own send."""
    if message.loan is Loan.AWAITED:
        yield Property.DEPENDENCIES, "other tasks wait for it"
    if not _has_applied_options(message):
        return
    if _text(message, REPLY_TO):
        yield Property.COMPLETION_EVENT, f"its sender waits for a completion event ({REPLY_TO})"
    if _text(message, AFTER) and not message.loan:
        yield Property.DEPENDENCIES, f"its dependencies may have been moved, not run ({AFTER})"
    if _text(message, AFTER) and _text(message, "function"):
        yield Property.DEPENDENCIES, f"its function may need the results of its dependencies ({AFTER})"
    if (key := _text(message, UNIQUE_KEY)) and not key.startswith(ANY_SHARD_KEY_PREFIX):
        yield Property.UNIQUE_KEY, "it would lose its unique key"


def for_target(move: Move, message: Message, unix_ms: float) -> Message:
    """Prepare a message that was just received. If it is overdue, an operator has lifted its deadline."""
    if not _has_applied_options(message):
        return message
    if progress := _text(message, PROGRESS):  # or the target would start it from the beginning
        attributes = [
            replace(one, data_type="String", text=progress) if one.name.lower() == FIRST_PROGRESS else one
            for one in message.attributes
        ]
        message = replace(message, attributes=attributes)
    return without_options(message, LEFT_BEHIND[move] + [DEADLINE] * _is_overdue(message, unix_ms))


def reason_for_drop(message: Message, unix_ms: float) -> str:
    """Why a ShadowQ might acknowledge an SQS send of this message, and then drop it. Empty if it would not."""
    if _text(message, AFTER):
        return f"its target may not know its dependencies ({AFTER})"
    return f"its deadline has passed ({DEADLINE})" if _is_overdue(message, unix_ms) else ""


def without_options(message: Message, names: Collection[str]) -> Message:
    attributes = [one.without_effect() if one.name.lower() in names else one for one in message.attributes]
    return replace(message, attributes=attributes)


def _has_applied_options(message: Message) -> bool:
    """Every release of ShadowQ is known by its receipts."""
    return bool(message.attributes) and decode_handle(message.receipt) is not None


def _text(message: Message, name: str) -> str:
    return next((one.text for one in message.attributes if one.name.lower() == name), "")


def _is_overdue(message: Message, unix_ms: float) -> bool:
    if not (deadline := _text(message, DEADLINE)):
        return False
    try:
        return (options_of([(DEADLINE, "String", deadline)]) or NO_OPTIONS).expires_unix_ms <= unix_ms
    except InvalidOptionError:
        return False  # a ShadowQ refuses it
