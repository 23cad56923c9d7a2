"""A queue's history: its operation log, traces, and the progress of a replay or an undo."""

from typing import NotRequired, Required, TypedDict

ACCEPT_GAPS = ". To accept an incomplete result, add --partial"
"""The text of an error ends like this if the history lacks something."""
NOTHING_PUT_BACK = "nothing was put back: "
"""The text of an error begins like this if an undo needs consent."""

LogRange = TypedDict(
    "LogRange", {"shard": str, "from": str, "to": str, "since_ms": str, "until_ms": str, "partial": str}, total=False
)


class LogOptions(LogRange, total=False):
    follow: str
    bodies: str
    after_index: str
    message: str
    number: str


class LogQuery(LogOptions):
    """``from``, ``to``: log entries, inclusive. ``since_ms``, ``until_ms``: Unix time. ``follow=1``: keep streaming.

    ``after_index``: skip the first entry's operations up to this one. ``message`` (an id) and ``number``: only one
    message. ``partial=1``: accept a range that begins before the history does.
    """

    queue: str


class Selection(TypedDict, total=False):
    function: str
    group: str
    body: str
    attributes: str
    without: str


class ReplayOptions(LogRange, Selection, total=False):
    waiting: str
    rate: str
    dry_run: str
    id: str


class ReplayQuery(ReplayOptions):
    """The range is as for the log. ``rate``: messages per second. ``id``: resume this replay.

    ``dry_run``, with any value: only count. ``waiting=1``: also messages that are still in the source. The filters
    and ``without`` are those of ``/admin/messages``.
    """

    source: str
    into: str


class UndoOptions(Selection, total=False):
    until_ms: str
    consumer: str
    rate: str
    dry_run: str
    again: str
    operator_deletes: str
    partial: str


class UndoQuery(UndoOptions):
    """``since_ms``, ``until_ms``: when the messages were deleted, in Unix time. ``rate``: messages per second.

    ``consumer``: an access key, an address or a worker's name. The other filters are those of ``/admin/messages``.
    ``function``: its name. ``dry_run``, with any value: only count. ``again=1``: also messages that an undo has brought
    back before. ``operator_deletes=1``: also those that an operator has deleted. ``partial=1``: accept that the history
    lacks some. ``without``: the properties that may be broken, with commas. The same request again resumes it.
    """

    queue: str
    since_ms: str


class TraceQuery(TypedDict, total=False):
    """``text``: a message's id, or text of its body or an attribute. ``attributes``: as for ``/admin/messages``.

    All but an id need ``bodies=1``. ``queue``: where to begin the search; by default, everywhere. ``limit``: how many
    messages are traced. ``partial=1``: accept a ``since_ms`` before the start of a history, and unreadable queues.
    """

    text: str
    attributes: str
    queue: str
    since_ms: str
    limit: str
    bodies: str
    partial: str


class SetHistoryQuery(TypedDict):
    """``seconds``: 0 keeps no history, and an empty value leaves the period to the nodes."""

    queue: str
    seconds: str


class QueueHistory(TypedDict):
    """``seconds``: null if the nodes' default applies. ``horizon_ms``: it is complete since then; 0: it is whole.

    After an erasure, ``also_erased`` names the dead-letter queues that follow this one. ``not_erased`` names the other
    queues to which it passes messages or results.
    """

    queue: str
    seconds: int | None
    horizon_ms: int
    created_ms: int
    also_erased: NotRequired[list[str]]
    not_erased: NotRequired[list[str]]


Line = TypedDict("Line", {"type": Required[str], "from": int, "next": int, "seq": int, "text": str}, total=False)


class LogLine(Line, total=False):
    """``type``: first "log", then "operation" or "notice", at last "end" or "failed", with the ``next`` entry to ask
    for.

    An operation has further fields, which depend on its kind. ``source_queue``: from which messages arrive.
    """

    queue: str
    begins: int
    ends: int
    shards: int
    index: int
    time: str
    time_ms: int
    epoch: int
    key: str | None
    region: str | None
    client: str
    request_id: str
    operation: str
    result: str
    reason: str
    source_queue: str


class ReplayLine(Line, total=False):
    """``type``: first "replay", then "progress" or "notice", at last "end" or "failed", with the ``next`` entry.

    ``messages`` are put back, of the deletions ``found``. Left out are sends that stored nothing (``left_out``), and
    messages that are ``waiting``, ``cancelled``, ``returned`` before, ``missing`` from the history, ``expired``,
    ``blocked`` by a failed dependency, ``operator_deletes``, or ``followers`` that Celery sends again by itself.
    ``awaiting_redrive`` come back, and wait for a dead letter. ``dependents`` are tasks that have run after one that
    comes back. ``refusals``: of a dry run, why the undo would be refused. ``horizon_ms``: nothing before this time was
    read; 0: no gap.
    """

    id: str
    to: int
    messages: int
    left_out: int
    purges: int
    since_ms: int
    until_ms: int
    horizon_ms: int
    found: int
    waiting: int
    cancelled: int
    returned: int
    missing: int
    dependents: int
    dependent_ids: list[str]
    expired: int
    blocked: int
    operator_deletes: int
    followers: int
    awaiting_redrive: int
    refusals: list[str]


class Step(TypedDict):
    time: str
    time_ms: int
    queue: str
    text: str


class TraceLine(Line, total=False):
    """``type``: a "message" for each that was found, or a "notice"; at last "end" or "failed".

    ``waits_in``: the queues that still have it. ``gaps``: why steps may be missing. ``more``: the limit was reached.
    ``call``: a task's function and arguments, with ``bodies=1``. ``dependents``: the ids of tasks that depend on it.
    """

    id: str
    queue: str
    body: str
    call: str
    dependents: list[str]
    steps: list[Step]
    waits_in: list[str]
    gaps: list[str]
    more: bool
    horizon_ms: int
