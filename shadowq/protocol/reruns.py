"""Celery tasks that an operator runs again.

Model: Celery knows a task by an id of its own, and never replaces that id's success. So an undo, a replay or a copy
marks the message with its time, which numbers the new *run*. The mark is an attribute, and so survives later moves.
Celery itself sends what follows a task: its chain's next step, its callbacks, its replacement and its chord's body.
Those inherit the run, and name what they follow. shadowq/contrib/celery/reruns.py is the worker's side.
Invariant: no other message changes. Senders control all that is read here, so nothing raises.
"""

import contextlib
import json
from datetime import datetime
from operator import itemgetter

import msgspec
from msgspec.structs import replace

from shadowq.protocol.commands import Content
from shadowq.protocol.message_rules import pack_attributes, unpack_attributes

RERUN = "shadowq-rerun"
"""This message attribute has the run, in Unix milliseconds."""
RESULTS_QUEUE = "celery-results"
"""After its prefix, this is the name of the queue whose statuses are Celery's results. It keeps no history."""
TASKS_REMEMBERED_MAX = 1_000_000


class _Headers(msgspec.Struct):
    task: str
    id: str
    group: str | None = None
    expires: object = None


class _Properties(msgspec.Struct):
    shadowq_follows: str = ""


class Envelope(msgspec.Struct):
    headers: _Headers
    properties: _Properties


def envelope_of(content: Content) -> Envelope | None:
    """Return None unless the message is a task of ShadowQ's transport for Celery."""
    try:
        return msgspec.json.decode(content.body, type=Envelope) if content.body.startswith('{"body"') else None
    except msgspec.MsgspecError, RecursionError:
        return None


def deadline_unix_ms(content: Content) -> int:
    """Return a task's ``expires``, which its worker enforces. It is 0 if there is none, or if it lacks a zone."""
    if (envelope := envelope_of(content)) and isinstance(text := envelope.headers.expires, str):
        with contextlib.suppress(ValueError):
            if (moment := datetime.fromisoformat(text)).tzinfo:
                return max(1, int(moment.timestamp() * 1000))
    return 0


def without_missed_deadline(content: Content, now_unix_ms: int) -> Content:
    """Return the content with which a task runs although its ``expires`` has passed."""
    if 0 < deadline_unix_ms(content) <= now_unix_ms:
        with contextlib.suppress(ValueError, RecursionError):
            envelope = json.loads(content.body)
            envelope["headers"]["expires"] = None
            return replace(content, body=json.dumps(envelope, ensure_ascii=False))
    return content


def marked(content: Content, now_unix_ms: int) -> Content:
    """Return the content for a message that may have run before."""
    if envelope_of(content) is None:
        return content
    others = [one for one in unpack_attributes(content.attributes) if one[0] != RERUN]
    attributes = sorted([*others, (RERUN, "Number", str(now_unix_ms))], key=itemgetter(0))
    return replace(content, attributes=pack_attributes(attributes))


class Followers:
    """Finds the messages that Celery will send again by itself, with new arguments. They must not come back too."""

    def __init__(self) -> None:
        self._rerun: set[int] = set()

    def is_sent_again(self, content: Content, *, is_late: bool = False) -> bool:
        """Call it for each chosen message in the order of their sends, also for those that have come back before.

        ``is_late``: it is left out for its deadline, so it sends nothing unless Celery sends it anew.
        """
        if (envelope := envelope_of(content)) is None:
            return False
        follows = hash(envelope.properties.shadowq_follows) in self._rerun
        if (follows or not is_late) and len(self._rerun) < TASKS_REMEMBERED_MAX:
            self._rerun.update(hash(one) for one in (envelope.headers.id, envelope.headers.group) if one)
        return follows
