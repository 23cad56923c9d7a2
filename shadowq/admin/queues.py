"""Queues, their settings and their shards."""

from collections.abc import Sequence
from typing import Annotated, NotRequired, TypedDict

import msgspec

from shadowq.admin.consumers import Rates, Trouble, Troubles
from shadowq.admin.status import Availability, PauseState


class QueueQuery(TypedDict):
    queue: str


class QueuesQuery(TypedDict, total=False):
    """``search``: a part of the name. ``page`` counts from 0. ``queues``: only these, separated by commas.

    ``troubles``: add each queue's trouble and rates. Without ``search`` and ``queues``, those in trouble come first.
    ``topics``: list topics instead of queues. Their names begin with ``topic:``.
    """

    troubles: bool
    topics: bool
    search: str
    page: Annotated[int, msgspec.Meta(ge=0)]
    queues: str


class QueueSummary(TypedDict):
    """Counts that no owner or replica reports are null. ``dead_letters``: the depth of its dead-letter queue.

    Only a topic has ``subscriptions``, ``missing_subscribers``, and ``denying_subscribers``, which may not get its
    messages. Its ``depth`` counts messages whose copies wait, and ``oldest_s`` is how long its owner has seen the first
    of them wait.
    """

    name: str
    verdict: NotRequired[Availability]
    shards: int
    primary: str
    shadows: Sequence[str]
    owner: str | None
    depth: int | None
    in_flight: int | None
    oldest_s: float | None
    dead_letter_queue: str | None
    attributes: dict[str, str]
    pause: NotRequired[PauseState | None]
    trouble: NotRequired[Trouble | None]
    per_second: NotRequired[Rates]
    dead_letters: NotRequired[int | None]
    shares_dead_letter_queue: NotRequired[bool]
    subscriptions: NotRequired[int]
    missing_subscribers: NotRequired[list[str]]
    denying_subscribers: NotRequired[list[str]]


class QueuesPage(TypedDict):
    queues: list[QueueSummary]
    matches: int
    troubles: NotRequired[Troubles]


class NewQueue(msgspec.Struct, forbid_unknown_fields=True):
    """``attributes`` and ``tags``: as for CreateQueue. The other two make its RedrivePolicy.

    A ``dead_letter_queue`` that does not exist is created, with the queue's allowed regions and encryption.
    """

    attributes: dict[str, str] = {}
    dead_letter_queue: str = ""
    receives_max: int = 10
    tags: dict[str, str] = {}


class CreatedQueue(TypedDict):
    """``created_dead_letter_queue``: its name, if this request has created it."""

    name: str
    created_dead_letter_queue: NotRequired[str]


class Settings(msgspec.Struct, forbid_unknown_fields=True):
    """As in the SQS or SNS API. An empty value removes an attribute, and null removes a tag.

    A change of a topic has either attributes or tags.
    """

    attributes: dict[str, str] = {}
    tags: dict[str, str | None] = {}


class ChangeQuery(QueueQuery, total=False):
    """``queue``: a topic's name begins with ``topic:``. ``id``: refuse the request if the name has another one now.

    A random ``job`` makes the request idempotent.
    """

    id: str
    job: str


class DeleteQuery(QueueQuery):
    """``queue``: a topic's name begins with ``topic:``. ``id``: from ``/admin/queue-settings``.

    The request is refused if the name has another id now, or if the queue has received messages since the ``bound``.
    """

    id: str
    bound: NotRequired[str]


class QueueContents(TypedDict):
    """``messages``: all, with those in flight. ``bound``: names this queue, and the point up to which it was counted.

    To purge the queue, delete its messages with that bound and no filter. Those in flight stay.
    """

    id: str
    messages: int
    in_flight: int
    bound: str


class PauseQuery(QueueQuery, total=False):
    """It ends after ``seconds``, or at ``until`` (see PausedUntil). A random ``job`` makes the request idempotent."""

    reason: str
    seconds: Annotated[int, msgspec.Meta(ge=1, le=1 << 32)]
    until: Annotated[str, msgspec.Meta(min_length=1)]
    job: str


class UnpauseQuery(QueueQuery, total=False):
    """``max_rate``: also set the queue's MaxRate; 0 removes it. A random ``job`` makes the request idempotent."""

    max_rate: Annotated[int, msgspec.Meta(ge=0)]
    job: str


class MaxRateQuery(QueueQuery):
    """``max_rate``: 0 removes the limit. A random ``job`` makes the request idempotent."""

    max_rate: Annotated[int, msgspec.Meta(ge=0)]
    job: NotRequired[str]


class QueuePause(TypedDict):
    """``pause`` is null if the queue delivers messages. The ``former`` fields have what the request has found."""

    queue: str
    pause: PauseState | None
    max_rate: int | str | None
    former_pause: PauseState | None
    former_max_rate: int | str | None


class SettingsQuery(QueueQuery):
    """``bodies=1``: add the messages of schedules."""

    bodies: NotRequired[str]


class ScheduleRow(TypedDict):
    name: str
    cron: str
    time_zone: str
    group: str | None
    paused: bool
    next_ms: int | None
    body: NotRequired[str]
    attributes: NotRequired[dict[str, str]]


class SubscriberRow(TypedDict):
    name: str
    filter: dict[str, list[str]]


class SubscriptionRow(TypedDict):
    """``raw``: copies come without an envelope. ``filter_policy``: JSON, about attributes unless ``filters_body``.

    ``attributes``: all that can be set, by SNS's names. Those without a value are empty.
    """

    id: str
    attributes: dict[str, str]
    replay_status: str | None
    queue: str
    raw: bool
    filter_policy: str | None
    filters_body: bool
    dead_letter_queue: str | None


class QueueDetails(TypedDict):
    """``subscribers`` are those of a queue's CopyTo, and ``subscriptions`` those of a topic.

    ``attributes``: those that have a value, with defaults. Schedules are among them only with ``bodies=1``.
    ``settable``: the names that a change may have, besides ``Schedule.NAME`` for a queue.
    """

    id: str
    arn: str
    attributes: dict[str, str]
    settable: list[str]
    schedules: list[ScheduleRow]
    subscribers: list[SubscriberRow]
    subscriptions: list[SubscriptionRow]
    keeps_originals: bool
    tags: dict[str, str]
    policy: str | None
    dead_letter_sources: list[str]
    dead_letter_source_count: int
    max_rate: int | str | None


class ShardAttributes(TypedDict, total=False):
    Shards: str
    MaxShards: str
    ShardMessageRate: str
    MaxMessagesPerShard: str
    MaxBytesPerShard: str
    OnFull: str
    Acknowledge: str


class SetShardsQuery(QueueQuery, ShardAttributes):
    """Queue attributes. An empty value removes one."""


class ShardRow(TypedDict):
    """The counts of a shard that does not answer are null."""

    shard: int
    state: str
    region: str | None
    owner: str | None
    primary: str | None
    messages: int | None
    bytes: int | None
    in_flight: int | None


class QueueShards(TypedDict):
    queue: str
    attributes: dict[str, str]
    shards: list[ShardRow]


class BridgeQuery(QueueQuery):
    """``id``: refuse the request if the queue has another one, because it was created again."""

    id: NotRequired[str]


class BridgedQueue(TypedDict):
    """``waiting``: to go out. ``ready`` leaves out what limits or FIFO order hold back."""

    id: str
    held: int
    waiting: int
    ready: int
    ready_shards: list[int]
    allowed_regions: NotRequired[str]
