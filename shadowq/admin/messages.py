"""Messages as operators list, send and repair them."""

from typing import Annotated, Final, Literal, NotRequired, Required, TypedDict

import msgspec

from shadowq.admin.causes import AttributeName
from shadowq.protocol.browsing import Number

PAGE_MESSAGES_MAX: Final = 1_000
RATE_MAX: Final = 1_000_000


class MessagesQuery(TypedDict, total=False):
    """The filters ``body``, ``attributes`` (JSON: a list of values for each name) and ``cause`` need ``bodies=1``.

    ``cause``: the id of a group of ``/admin/messages/causes``, with the same ``by`` as there.
    ``loosely``: ``body`` ignores case, JSON's escapes, and white space around its punctuation.

    ``cursor``: from the previous answer. A POST needs ``job``, a random string that makes it idempotent. ``to``: the
    target of a copy or move. ``rate``: an act takes at most so many messages per second.
    A delete cancels its messages, unless its job begins with ``purge-``.
    ``without``: the properties that it may give up, with commas between them.

    ``bound``: from ``/admin/queues/contents``. Give it to every step of a dry run and of the act that follows. They
    then reach no later message, and no later queue of the same name. ``most``: the confirmed number, less what earlier
    steps have done. It keeps the act from messages that did not match, or were in flight, when they were counted.
    """

    id: str
    group: str
    source: str
    state: Literal["waiting", "delayed", "blocked", "in-flight"]
    since_ms: Number
    until_ms: Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]  # 0 would match every message
    body: str
    loosely: bool
    attributes: str
    cause: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16}$")]
    by: AttributeName
    bodies: Literal["0", "1"]
    queue: Required[str]
    cursor: str
    limit: Annotated[int, msgspec.Meta(ge=1, le=PAGE_MESSAGES_MAX)]
    act: Literal["copy", "delete", "move", "redrive", "release"]
    job: Annotated[str, msgspec.Meta(max_length=64)]
    to: str
    rate: Annotated[int, msgspec.Meta(ge=1, le=RATE_MAX)]
    dry_run: bool
    bound: str
    most: Number
    without: str


class FailureRow(TypedDict):
    attempt: int
    error: str
    traceback: str


class AttributeValue(TypedDict):
    """A binary value is in base64."""

    type: str
    value: str


class MessageRow(TypedDict):
    """The optional fields come with ``bodies=1``. ``source``: the queue whose dead letter it is.

    ``worker``: who has it in flight, as KEY@ADDRESS/NAME, if it is a task. ``error``: the last one that was
    reported, or else the reason.
    """

    id: str
    number: int
    shard: int
    state: str
    until: str | None
    sent: str
    receives: int
    group: str | None
    source: str | None
    worker: str | None
    function: NotRequired[str | None]
    error: NotRequired[str | None]
    body: NotRequired[str]
    attributes: NotRequired[dict[str, AttributeValue]]
    progress: NotRequired[str | None]
    reason: NotRequired[str | None]
    failures: NotRequired[list[FailureRow] | None]


class MessagesPage(TypedDict):
    """``cursor`` is null at the end. ``held``: all messages of the queue."""

    messages: list[MessageRow]
    examined: int
    held: int
    cursor: str | None


class ActStep(TypedDict):
    """Repeat the request with ``cursor`` until that is null. ``done``: matches acted on. ``waiting``: why it is
    stalled. ``bound``: give it to the further steps. ``repeated``: a client adds it if it has retried the step, whose
    counts then lack what the first attempt did.
    """

    cursor: str | None
    held: int
    examined: int
    done: int
    in_flight: int
    gone: int
    without_source: int
    expired: int
    waiting: str
    repeated: NotRequired[bool]
    bound: NotRequired[str]


class NewMessage(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """An attribute is a String, or has its type. ``deduplication_id``: for a FIFO queue; by default a new one.

    ``published``: it is a copy from a topic, which may be larger and have more attributes than the queue allows a send.
    ``delay_ms``: instead of the queue's delay. ``trace_header``: its AWSTraceHeader.
    """

    body: Annotated[str, msgspec.Meta(min_length=1)]
    group: str = ""
    attributes: dict[str, str | AttributeValue] = {}
    deduplication_id: str = ""
    published: bool = False
    delay_ms: int | None = None
    trace_header: str = ""


class SentMessage(TypedDict):
    """A dry run gives no id."""

    id: NotRequired[str]
