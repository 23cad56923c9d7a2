"""What clients do: current rates, recent requests, and usage by the hour."""

from typing import NotRequired, TypedDict

from shadowq.admin.status import ProcessRow


class ActivityQuery(TypedDict, total=False):
    """``queues``: include these, separated by commas."""

    queues: str


class ManagerLoad(TypedDict, total=False):
    """``owned``: shards."""

    state: str
    cpu: float
    owned: int
    per_second: dict[str, float]


class OwnActivity(ManagerLoad, total=False):
    queues: dict[str, dict[str, float]]


class ManagerActivity(ManagerLoad):
    """``state``: "up" or "silent". ``owned``: shards. ``per_second`` has the counters of ``shadowq usage``."""

    name: str
    region: str


class Contents(TypedDict):
    depth: int
    in_flight: int
    oldest_s: float
    shards_counted: NotRequired[int]
    owner: NotRequired[str]


class QueueActivity(TypedDict):
    """What the queue holds is null until an owner reports it."""

    name: str
    per_second: dict[str, float]
    send_ms: float | None
    owner: str | None
    depth: int | None
    in_flight: int | None
    oldest_s: float | None
    shards_counted: NotRequired[int]


class Activity(TypedDict):
    """``queues``: the busiest, the deepest, and those with the oldest messages."""

    managers: list[ManagerActivity]
    nodes: list[ProcessRow]
    queue_count: int
    queues: list[QueueActivity]


class RequestsQuery(TypedDict, total=False):
    """``request``: a request id or a trace id. ``client``: an IP address. ``alone``: do not ask the other managers."""

    request: str
    client: str
    queue: str
    errors: bool
    since_ms: float
    until_ms: float
    alone: bool


class RequestFields(TypedDict, total=False):
    request_id: str
    client: str
    forwarded_for: str
    key: str
    operation: str
    queue: str
    status: int
    code: str
    trace_id: str
    took_ms: float
    text: str


class RequestRow(RequestFields):
    """Empty fields are left out. ``code`` and ``text`` are those of an error."""

    type: str
    time: str
    manager: str


class RecentRequests(TypedDict):
    """The oldest first. ``notices`` say what is missing."""

    requests: list[RequestRow]
    notices: list[str]


UsageQuery = TypedDict("UsageQuery", {"from": str, "to": str}, total=False)
UsageQuery.__doc__ = "Hours since 1970. ``to`` is exclusive."
UsagePage = TypedDict(
    "UsagePage", {"from": int, "next": int, "to": int, "hours": list[tuple[int, str]], "problem": str}
)
UsagePage.__doc__ = "``hours``: each with its stored value, in base64. Continue from ``next`` until it reaches ``to``."
