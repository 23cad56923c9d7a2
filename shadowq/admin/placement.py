"""Where queues are and why, and the requests that move them."""

from collections.abc import Sequence
from typing import NotRequired, Required, TypedDict


class Measures(TypedDict, total=False):
    """``counts_ms``: the round trip that placement assumes, given jitter and loss."""

    round_trip_ms: float
    jitter_ms: float
    loss: float
    counts_ms: float
    age_s: float


class RegionPair(Measures):
    """``links``: how many are measured. ``counts_ms``: the round trip that placement assumes, given jitter and loss."""

    regions: list[str]
    links: int


class LinkRow(Measures):
    manager: str
    region: str
    peer: str
    peer_kind: str
    peer_region: str


class Latency(TypedDict):
    manager: str
    regions: list[str]
    pairs: list[RegionPair]
    ways: list[LinkRow]


class ShardQuery(TypedDict):
    """``shard``: its number, if the queue has several. ``asked`` is set by a manager that forwards the request."""

    queue: str
    shard: NotRequired[str]
    asked: NotRequired[str]


class CandidateRow(TypedDict):
    """A possible replica set. The lowest ``score_ms`` is best."""

    rank: int | None
    current: bool
    primary: str
    shadows: list[str]
    regions: list[str]
    clients_ms: float
    quorum_ms: float
    saved_ms: NotRequired[float]
    """What clients beside a shadow save of ``quorum_ms``, on average over all clients."""
    acknowledged_ms: float
    failover_ms: float
    load_ms: float
    score_ms: float
    preferred: bool
    unfit: dict[str, str]


class ExcludedNode(TypedDict):
    node: str
    region: str
    why: str


class Explanation(TypedDict):
    """``clients``: each region's share of the traffic."""

    queue: str
    answered_by: str
    clients: dict[str, float]
    clients_from: str
    allowed_regions: list[str]
    preferred_primary_region: str
    shadow_factor: int
    problem: str
    candidates: list[CandidateRow]
    candidates_in_all: int
    not_candidates: list[ExcludedNode]


class PromoteOptions(TypedDict, total=False):
    shard: str
    cause: str
    asked: str


class PromoteQuery(PromoteOptions):
    """``to``: a region. ``shard``: only this one. ``cause=balance`` is for the log. ``asked`` is set by managers."""

    queue: str
    to: str


class Promoted(TypedDict):
    queue: str
    primary: str
    owner: str | None
    epoch: int
    took_ms: int


class RebalanceStep(TypedDict):
    """Move the queue's primary from ``node`` to the node ``to`` in ``region``."""

    queue: str
    node: str
    to: str
    region: str
    why: str


class Rebalance(TypedDict):
    steps: list[RebalanceStep]


Demands = dict[str, dict[str, float]]
"""For each shard, how much the clients of each region use it."""


class DrainQuery(TypedDict):
    """``name``: a node or a region. ``undo=1``, in a POST, cancels."""

    name: str
    undo: NotRequired[str]


class StuckQueues(TypedDict):
    """``count`` queues cannot leave, for this ``reason``. ``queues`` names the first of them."""

    reason: str
    count: int
    queues: list[str]


class DrainState(TypedDict, total=False):
    """The lists name queues. ``safe``: it may be stopped. After ``undo=1`` there are only ``name`` and ``marked``.

    ``earlier_drains``: the nodes and regions that were drained before, and count as stopped.
    """

    name: Required[str]
    marked: Required[bool]
    key: str
    primaries: Sequence[str]
    owners: Sequence[str]
    replicas: int
    without_quorum: Sequence[str]
    evacuating: bool
    holding: Sequence[str]
    without_place: Sequence[str]
    copying: int
    unlisted: int
    earlier_drains: Sequence[str]
    stuck: list[StuckQueues]
    drained: bool
    safe: bool
    evacuated: bool


class NodeQuery(TypedDict):
    node: str
