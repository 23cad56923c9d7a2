"""What a message asks for in its attributes that begin with ``shadowq.``. docs/tasks.md describes them.

Whether the message's queue can do it is checked in option_validation.py.
"""

import re
from collections.abc import Callable, Iterable
from datetime import datetime
from functools import partial
from typing import Any

from shadowq.protocol.limits import RETENTION_SECONDS_MAX
from shadowq.protocol.tasks import FAILURE_ATTRIBUTE, PRIORITY_HIGHEST, PRIORITY_LOWEST, TaskOptions
from shadowq.text.quoting import QUOTED_CHARACTERS_MAX
from shadowq.v1 import RETRY_S_MAX
from shadowq.v1.unique_keys import stored_key

PREFIX = "shadowq."
PROGRESS = "shadowq.progress"
SCHEDULE = "shadowq.schedule"
SCHEDULED_TIMESTAMP = "shadowq.scheduled-timestamp"
TOLD_TO_CONSUMERS = frozenset({FAILURE_ATTRIBUTE, PROGRESS, SCHEDULE, SCHEDULED_TIMESTAMP})
"""ShadowQ sets these. They ask for nothing, but a consumer may send a message on with all its attributes."""

KEEP_ORIGINALS = "KeepOriginals"
STATUS_RETENTION = "StatusRetentionSeconds"
"""These two queue attributes decide which options a message may have."""

DEPENDENCIES_MAX = 100
UNIX_SECONDS = range(10**9, 10**10)
"""The years 2001 to 2286. Other numbers are a duration or milliseconds, by mistake."""

_NAME_RULE = "1 to 128 ASCII letters, digits or punctuation marks other than the comma"
_is_name = re.compile(r"[!-+\--~]{1,128}").fullmatch
_is_seconds = re.compile(r"\d{1,15}(\.\d{1,20})?", re.ASCII).fullmatch


class InvalidOptionError(ValueError):
    def __init__(self, name: str, value: object, reason: str) -> None:
        shown = str(value)[:QUOTED_CHARACTERS_MAX]
        super().__init__(f"Value {shown} for message attribute {name} is invalid. Reason: {reason}")


def own_name(name: str) -> str:
    """An attribute's name as ShadowQ knows it: its own names count in any letter case.

    Others such as ShadowQ.Origin belong to the sender, as in every release so far.
    """
    lowered = name.lower()
    return lowered if lowered in _OPTIONS or lowered in TOLD_TO_CONSUMERS else name


def with_own_names[T](attributes: Iterable[tuple[str, str, T]]) -> list[tuple[str, str, T]]:
    """See ``own_name``. Raises InvalidOptionError if two names become the same."""
    found: dict[str, tuple[str, str, T]] = {}
    for name, kind, value in attributes:
        own = own_name(name)
        if own in found:
            raise InvalidOptionError(name, value, "It is given twice, in different letter case.")
        found[own] = own, kind, value
    return list(found.values())


def options_of(attributes: Iterable[tuple[str, str, str | bytes]]) -> TaskOptions | None:
    """``attributes``: (name, type, value) of each. None: they ask for nothing. Raises InvalidOptionError.

    New input goes through ``with_own_names`` first. Stored schedules do not: they keep the meaning that they had.
    """
    fields: dict[str, Any] = {}
    for name, _, value in attributes:
        if not name.startswith(PREFIX) or name in TOLD_TO_CONSUMERS:
            continue
        if name not in _OPTIONS:
            raise InvalidOptionError(name, value, f"There is no such attribute; there are {', '.join(_OPTIONS)}.")
        if not isinstance(value, str):
            raise InvalidOptionError(name, value, "Its type must be String or Number.")
        field, read = _OPTIONS[name]
        try:
            fields[field] = read(value)
        except ValueError as error:
            raise InvalidOptionError(name, value, str(error)) from None
    return TaskOptions(**fields) if fields else None


def _priority(text: str) -> int:
    if text not in map(str, range(PRIORITY_LOWEST, PRIORITY_HIGHEST + 1)):
        raise ValueError(f"Must be an integer from {PRIORITY_LOWEST} (lowest) to {PRIORITY_HIGHEST} (highest).")
    return int(text)


def _duration_ms(text: str, seconds_max: int = RETENTION_SECONDS_MAX) -> int:
    if not _is_seconds(text) or float(text) > seconds_max:
        raise ValueError(f"Must be a number of seconds from 0 to {seconds_max}.")
    return round(float(text) * 1000)


def _unix_ms(text: str) -> int:
    seconds = float(text) if _is_seconds(text) else _iso_seconds(text)
    if int(seconds) not in UNIX_SECONDS:
        raise ValueError(
            "Must be Unix time in seconds, or a time with its zone like 2030-01-31T12:00:00Z, from 2002 to 2285."
        )
    return round(seconds * 1000)


def _iso_seconds(text: str) -> float:
    """0 if it is no time with a zone."""
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        return 0
    return time.timestamp() if time.tzinfo else 0


def _name(text: str) -> str:
    if not _is_name(text):
        raise ValueError(f"Must be {_NAME_RULE}.")
    return text


def _references(text: str) -> tuple[str, ...]:
    references = tuple(dict.fromkeys(text.replace(",", " ").split()))
    if not 1 <= len(references) <= DEPENDENCIES_MAX or not all(map(_is_name, references)):
        raise ValueError(f"Must be 1 to {DEPENDENCIES_MAX} message ids or names, separated by commas.")
    return references


def queue_name_in(text: str) -> str:
    """``text``: a queue's name, URL or ARN."""
    return text.rstrip("/").rpartition("/")[2].rpartition(":")[2] or text


_OPTIONS: dict[str, tuple[str, Callable[[str], Any]]] = {
    "shadowq.priority": ("priority", _priority),
    "shadowq.delay-seconds": ("delay_ms", partial(_duration_ms, seconds_max=RETRY_S_MAX)),
    "shadowq.delay-until": ("delay_until_unix_ms", _unix_ms),
    "shadowq.expires-at": ("expires_unix_ms", _unix_ms),
    "shadowq.unique-key": ("unique_key", stored_key),
    "shadowq.name": ("name", _name),
    "shadowq.after": ("after", _references),
    "shadowq.reply-to": ("reply_to", queue_name_in),
    "shadowq.estimate-seconds": ("estimate_ms", _duration_ms),
    "shadowq.first-progress": ("first_progress", str),
}
"""The field of TaskOptions that each attribute sets, and how its value is read."""
FIELD_OF_ATTRIBUTE = {name: field for name, (field, _) in _OPTIONS.items()}
