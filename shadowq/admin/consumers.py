"""Who consumes a queue, and which queues are in trouble."""

from typing import Literal, TypedDict

TroubleState = Literal["failing", "never-deleted", "no-consumer", "paused"]
"""The most urgent first."""


class Rates(TypedDict):
    """``retried`` counts deliveries of messages that were delivered before. ``dead_letters`` counts messages that have
    moved to the dead-letter queue.
    """

    received: float
    retried: float
    deleted: float
    dead_letters: float


class Trouble(TypedDict):
    """``state`` is for programs; ``problem`` and ``remedy`` are for people."""

    state: TroubleState
    problem: str
    remedy: str


class QueueFlow(TypedDict):
    """``per_second``: over the last 30 to 60 seconds, by default."""

    name: str
    trouble: Trouble | None
    per_second: Rates


class Troubles(TypedDict):
    """``queues``: those in trouble, the most urgent first, and then the other named ones. ``more``: some in trouble
    may be left out. ``notices`` say what is not known.
    """

    queues: list[QueueFlow]
    more: bool
    notices: list[str]


class ConsumerRow(TypedDict):
    """``name``: a worker's. ``forwarded_for``: the header X-Forwarded-For, which anybody can write. ``region``: of the
    manager. ``polling``: it has a receive or a work stream open. ``idle_s``: since it was last seen.
    """

    key: str
    address: str
    forwarded_for: str
    name: str
    library: str
    manager: str
    region: str
    polling: bool
    idle_s: float
    received_per_s: float
    deleted_per_s: float


class QueueConsumers(QueueFlow):
    """``consumers``: the last seen first, with a row for each manager that one uses. ``notices``: what is missing."""

    consumers: list[ConsumerRow]
    notices: list[str]


class Signs(TypedDict):
    """What one manager knows of a queue. The ages are in seconds, and null for never.

    ``undeleted`` counts retries since the last delete. Consumers stayed away for ``break_s`` before their last visit,
    which took ``visit_s``. The rest is about the shards that this manager owns. They have ``held`` messages (null
    without a shard), of which ``waiting`` can be received and are no dead letters.
    """

    counts: Rates
    per_second: Rates
    idle_s: float | None
    deleted_ago_s: float | None
    retried_ago_s: float | None
    dead_ago_s: float | None
    undeleted: int
    break_s: float
    visit_s: float
    held: int | None
    waiting: int
    in_flight: int
    oldest_s: float


class SignsQuery(TypedDict, total=False):
    """``queues``: separated by commas. ``consumers``: list theirs. ``suspects``: search for queues in trouble."""

    queues: str
    consumers: bool
    suspects: bool


class OwnSigns(TypedDict):
    """``suspects``: queues that look troubled from here, in two lists: by what consumers do, and by their absence."""

    watched_s: float
    queues: dict[str, Signs]
    consumers: list[ConsumerRow]
    has_unlisted: bool
    suspects: list[list[str]]
