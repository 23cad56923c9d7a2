"""A queue's history: what became of its messages, and how managers and nodes ask a replica for it.

Model: the history is the log that replicas keep after applying it. Commands name messages by key, and some end them
without naming them. So a replica notes *events* beside each entry. docs/design/storage.md has the reasons.
Invariant: no event has any part of a message, since outcomes are stored without encryption.
"""

import enum
import json
import re
from collections.abc import Sequence
from functools import lru_cache

from shadowq.protocol.attribute_filters import has_attributes
from shadowq.protocol.browsing import Filter, Number
from shadowq.protocol.commands import Accept, Command, Content, Recur, Send, encode
from shadowq.protocol.copies import LogEntry
from shadowq.protocol.envelopes import opened
from shadowq.protocol.node_messages import Position
from shadowq.protocol.value import Value

UNDONE, ERASED = "history/undone", "history/erased"
"""Among the sources of its Accepts, a shard keeps the seqs of its last Undo and its last erasure under these names."""
UNDO_HOLD_MS = 60_000
"""The groups that an undo has closed open again so long after its last command."""
BY_OPERATOR = "an operator"
PURGE_JOB = "purge-"
"""An operator's delete whose job begins so is a purge. Any other cancels its messages."""
SEARCHES_CACHED_MAX = 16
HOLD_MS_MAX = 15 * 60_000
"""A hold outlasts its reader by this long, so that an interrupted undo or replay can be resumed."""

Identity = tuple[int, int, int]
"""These are the parts of a message id (ids.py)."""
NO_IDENTITY: Identity = (0, 0, 0)
"""The events of purges, settings and upgrades have this one."""


class Fate(enum.IntEnum):
    """What an event says of the message with its key."""

    ARRIVED = 1
    RENAMED = 2
    """A redrive has given it a new id. The event has the former one."""
    REPORTED = 3
    """Its worker has given it back or up."""
    DELETED = 4
    """The detail names a task's consumer, or is BY_OPERATOR."""
    CANCELLED = 5
    REMOVED = 6
    """It has left for another reason. The detail is a task's phase."""
    PURGED = 7
    """All messages with smaller keys are gone. The detail is their number."""
    DEAD_LETTERED = 8
    """For this and the next two, the key is a number in the outbox, and the detail lists the target queues."""
    MOVED = 9
    COPIED = 10
    CONFIGURED = 11
    """The key is the version of the queue's record."""
    BEGUN = 12
    """The shard was upgraded, and earlier entries have no events."""
    DEDUPLICATED = 13
    """Since version 7: the row of a database with this id was a duplicate of the message with this key."""


Event = tuple[Fate, int, Identity, str]
"""(fate, key, message id, detail)"""


class Happened(Value, frozen=True, tag=43):
    """The events of one entry. Its times are Unix time.

    No message that the shard had before the entry was sent before ``oldest_ms``, and no earlier entry after
    ``previous_ms`` has events.
    """

    events: list[Event]
    oldest_ms: int
    previous_ms: int


OF_ENTRY = -1
"""Among an entry's outcomes, Happened has this index."""


class Search(Value, frozen=True):
    """Asks for the entries whose outcomes have one of the ``needles``, or else that bring a message for ``filter``.

    The search goes backwards from ``up_to_seq``, or from the end if that is 0, to the first entry at ``since_ms``.
    Since version 7 it can ask which of some ``messages`` have events. The finds are then places in that list.
    """

    needles: list[bytes]
    filter: Filter
    up_to_seq: Number = 0
    since_ms: Number = 0
    messages: list[Identity] = []


class Searched(Value, frozen=True):
    """``seqs`` are newest first. The search goes on at ``up_to_seq`` unless that is 0. See LogPage for the horizon.

    For a search for ``messages``, ``seqs`` has the places of those that were found, in any order.
    """

    seqs: list[int]
    up_to_seq: int
    horizon_ms: int


class Earlier(Value, frozen=True):
    """The entries after ``start`` that come before another replica's log, and the chunks of their outcomes."""

    start: Position
    entries: list[LogEntry]
    outcomes: list[tuple[int, bytes]]


def needle_for_key(fate: Fate, key: int) -> bytes:
    """Return how such an event begins among encoded outcomes. Other data may have the same bytes."""
    return encode((fate, key, NO_IDENTITY, ""))[: -len(encode(NO_IDENTITY))]


def contents_in(command: Command) -> Sequence[Content]:
    if isinstance(command, Send | Recur):
        return command.messages
    return [one.content for one in command.messages] if isinstance(command, Accept) else ()


@lru_cache(maxsize=SEARCHES_CACHED_MAX)
def spellings(text: str) -> frozenset[str]:
    """A body may have the text as JSON, with the escapes of common languages, and that again in an SNS envelope."""
    plain, escaped = json.dumps(text, ensure_ascii=False)[1:-1], json.dumps(text)[1:-1]
    of_go = re.sub("[<>&]", lambda found: f"\\u{ord(found[0]):04x}", plain)
    of_dotnet = re.sub(r"(?<=\\u)[0-9a-f]{4}", lambda found: found[0].upper(), escaped)
    # Pages show JSON with indents.
    compact = re.sub(r'(?<=[":,{\[])\s+|(?<!\s)\s++(?=[}\]])', "", text) if '":' in text else text
    once = {text, compact, plain, escaped, escaped.replace("/", "\\/"), of_go, of_dotnet}
    return frozenset(once | {json.dumps(one, ensure_ascii=False)[1:-1] for one in once})


def is_wanted(content: Content, wanted: Filter) -> bool:
    """Only the filter's group, body and attributes count here."""
    return _matches(content, wanted) or ((inner := opened(content)) is not content and _matches(inner, wanted))


def _matches(content: Content, wanted: Filter) -> bool:
    has_body = any(text in content.body for text in spellings(wanted.body))
    return wanted.group_id in ("", content.group_id) and has_body and has_attributes(content, wanted.attributes)


def has_text(content: Content, wanted: Filter) -> bool:
    """As ``is_wanted``, but the filter's text may also be in an attribute."""
    in_attributes = bool(wanted.body) and wanted.body.encode() in content.attributes
    return is_wanted(content, Filter(attributes=wanted.attributes) if in_attributes else wanted)
