"""Looking at messages without receiving them. A manager asks one replica, over HTTP; nothing is logged."""

import re
from functools import lru_cache
from heapq import nlargest
from typing import Annotated

import msgspec

from shadowq.protocol.commands import Received
from shadowq.protocol.tasks import Failure, Phase
from shadowq.protocol.value import Value

Number = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_ESCAPE = re.compile(r"\\u([0-9a-fA-F]{4})")
_MARKS = "{}[],:"
PARTS_CACHED_MAX, WORDS_MAX = 16, 4


class Filter(Value, frozen=True):
    """A message has to match all that is given.

    ``body``: a part of it. ``attributes``: see ``Subscriber.match``. ``source``: the queue that dead-lettered it.
    ``loosely``: case, JSON's escapes, and white space around its punctuation do not count.
    """

    message_id: str = ""
    group_id: str = ""
    source: str = ""
    phases: tuple[Phase, ...] = ()
    since_unix_ms: Number = 0
    until_unix_ms: Number = 0
    body: str = ""
    attributes: dict[str, list[str]] = {}
    loosely: bool = False

    def is_in(self, body: str) -> bool:
        if self.body in body:
            return True
        part, words = _part_and_words(self.body) if self.loosely else ("", [])
        if not part:
            return False
        text = _caseless(body)
        return all(word in text for word in words) and part in _squeezed(text)


@lru_cache(maxsize=PARTS_CACHED_MAX)
def _part_and_words(text: str) -> tuple[str, list[str]]:
    """Squeezing is slow, and changes no word. So it is spared for a body that lacks one of the longest."""
    part = _squeezed(_caseless(text))
    return part, nlargest(WORDS_MAX, re.split(f"[ {re.escape(_MARKS)}]", part), key=len)


def _caseless(text: str) -> str:
    """The text without case and JSON's escapes."""
    if "\\" in text:
        text = _ESCAPE.sub(lambda found: chr(int(found[1], 16)), text).replace("\\", "")
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")  # joins the halves of an emoji
    return text.casefold()


def _squeezed(text: str) -> str:
    text = " ".join(text.split())
    for mark in _MARKS:
        text = text.replace(f" {mark}", mark).replace(f"{mark} ", mark)
    return text


class Cursor(Value, frozen=True):
    """How far a queue was examined. It is valid at every replica.

    ``end_key``: messages from this key on came after the first page, and are left out; 0: this is the first page.
    ``passed``, ``rest``: positions in the two lists of the tail. Only managers use the last two fields.
    ``shard``: its number. ``ends``: of an act, the ``end_key`` of each shard when it began; 0 if that was empty.
    """

    key: Number = 0
    end_key: Number = 0
    passed: Number = 0
    rest: Number = 0
    shard: Number = 0
    ends: tuple[Number, ...] = ()


class Browse(Value, frozen=True):
    """``seq``: only a replica that has applied this entry may answer. ``contents`` False: they have only the group."""

    seq: int
    cursor: Cursor
    filter: Filter
    messages_max: int
    contents: bool


class Found(Value, frozen=True):
    """``until_unix_ms``: of a message that is in flight, or whose delay has not ended. ``shard``: as in Cursor.

    ``consumer``: of a task in flight, if it is known. ``place``: pages are sorted by it; 0 stands for the key.
    ``waits_for``: the ids of a blocked task's dependencies.
    """

    message: Received
    phase: Phase
    until_unix_ms: int
    shard: int = 0
    failures: tuple[Failure, ...] = ()
    consumer: str = ""
    place: int = 0
    waits_for: tuple[str, ...] = ()


class Browsed(Value, frozen=True):
    """A page may be empty although the queue goes on. ``cursor`` None: it does not."""

    found: list[Found]
    examined: int
    cursor: Cursor | None


decode_browsed = msgspec.msgpack.Decoder(Browsed).decode
