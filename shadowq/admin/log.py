"""The two streams: a queue's operation log, and the progress of a replay."""

from typing import Required, TypedDict

LogRange = TypedDict("LogRange", {"shard": str, "from": str, "to": str, "since_ms": str, "until_ms": str}, total=False)


class LogOptions(LogRange, total=False):
    follow: str
    bodies: str
    after_index: str
    message: str
    number: str


class LogQuery(LogOptions):
    """``from``, ``to``: log entries, inclusive. ``since_ms``, ``until_ms``: Unix time. ``follow=1``: keep streaming.

    ``after_index``: skip the first entry's operations up to this one. ``message`` (an id) and ``number``: only one
    message.
    """

    queue: str


class ReplayOptions(LogRange, total=False):
    rate: str
    dry_run: str
    id: str


class ReplayQuery(ReplayOptions):
    """The range is as for the log. ``rate``: messages per second. ``id``: resume this replay.

    ``dry_run``, with any value: only count.
    """

    source: str
    into: str


Line = TypedDict("Line", {"type": Required[str], "from": int, "next": int, "seq": int, "text": str}, total=False)


class LogLine(Line, total=False):
    """``type``: first "log", then "operation" or "notice", at last "end" or "failed", with the ``next`` entry to ask
    for.

    An operation has further fields, which depend on its kind.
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


class ReplayLine(Line, total=False):
    """``type``: first "replay", then "progress" or "notice", at last "end" or "failed", with the ``next`` entry."""

    id: str
    to: int
    messages: int
    left_out: int
    purges: int
