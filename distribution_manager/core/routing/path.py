"""What a manager knows of a *path*: an owner and a replica set, with all links, processors and disks on the way."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from distribution_manager.core.cluster.failure_detector import NodeLink
from distribution_manager.core.environment import Environment
from distribution_manager.core.limits import ADMISSION_WAIT_MS, ADMISSION_WAIT_MS_MAX
from distribution_manager.core.overload.congestion_window import CongestionWindow
from distribution_manager.core.overload.fair_queue import STANDSTILL_MS, FairQueue, Waiter
from distribution_manager.core.overload.load_shedding import LoadShedding
from distribution_manager.core.routing.request import Request
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, OPERATION_HOLD_MS
from shadowq.protocol.saturation import Bottleneck

CONGESTED_MS, CONGESTED_PINGS = 50, 3
"""A link is congested if pings wait so long, or so many have no answer yet."""
STUCK_MS = 500
SPARE_MS = OPERATION_HOLD_MS - ADMISSION_WAIT_MS_MAX
SILENT_MS = HEARTBEAT_INTERVAL_MS + 50
"""Plus the path's latency: a saturated node is silent while it works."""
FLAPPING_MS = 10_000
"""A node that falls silent again so soon is slow, not gone. Each time, the path's queue would pass for distance."""
NAME_KEPT_MS, RESOURCE_KEPT_MS = 5_000, 1_000


class Path:
    def __init__(
        self, env: Environment, shedding: LoadShedding, owner: str, nodes: frozenset[str], size: float
    ) -> None:
        self.owner, self.nodes = owner, nodes
        self.window = CongestionWindow(env.unix_ms, size)
        self.queue = FairQueue[PacedRequest](shedding.waiting_calls)
        self.reserves_used = [0, 0]
        """By small calls, and by larger ones."""
        self.last_cost = 0
        """Of the last operation that did not have to wait. At the start of a flood, it has filled the window."""
        self.used_ms = self.passed_ms = env.now.monotonic_ms
        """When the last acknowledgement came, and when its operation was sent."""
        self.large_used_ms = self.large_passed_ms = self.used_ms
        """The same for operations beyond the reserve. On a link, small ones overtake them."""
        self.still_ms = self.used_ms
        """When it last stood still, idle or in an outage."""
        self.slow_ms = -inf
        """When its operations last got through, but were very late."""
        self.stuck_ms = -inf
        """When a shard was last held back. What has waited since is paced: as one entry, it might get stuck again."""
        self.is_own = owner == env.me.manager
        self.has_alarm = False
        self.bottleneck = shedding.cpu
        self._named_ms = 0
        self._heard: set[str] = set()
        self._silent_ms: dict[str, int] = {}
        """When each node last fell silent."""

    @property
    def latency_ms(self) -> int:
        return max(self.large_latency_ms, self.used_ms - max(self.passed_ms, self.still_ms))

    @property
    def large_latency_ms(self) -> int:
        """0 unless a large operation has lately been acknowledged."""
        took_ms = self.large_used_ms - max(self.large_passed_ms, self.still_ms)
        return took_ms if self.used_ms - self.large_used_ms < 2 * took_ms else 0

    def note_pace(self, now_ms: int) -> None:
        if now_ms - self.used_ms >= STANDSTILL_MS:
            self.still_ms = now_ms
        elif self.latency_ms >= STUCK_MS + min(self.window.base_ms, STUCK_MS):
            self.slow_ms = now_ms

    def note_silences(self, links: Mapping[str, NodeLink], now_ms: int) -> None:
        since_ms = now_ms - SILENT_MS - self.latency_ms
        heard = {node for node in self.nodes if node in links and links[node].heard_ms > since_ms}
        for node in self._heard - heard if heard else ():
            if now_ms - self._silent_ms.get(node, -inf) >= FLAPPING_MS:
                self.window.forget_base()
            self._silent_ms[node] = now_ms
        self._heard = heard

    def would_expire(self, request: PacedRequest, now_ms: int) -> bool:
        """Whether it has waited so long for a slow path that a refusal is better than an unknown outcome."""
        waited_ms = now_ms - max(request.arrived_ms, self.still_ms)
        is_slow = self.slow_ms >= request.arrived_ms and waited_ms >= ADMISSION_WAIT_MS
        has_queued_before = request.queued_ms >= STUCK_MS  # as for its shard's former owner
        return (is_slow or has_queued_before) and request.expires_ms - now_ms < SPARE_MS + self.latency_ms

    def has_nearby_node(self, env: Environment) -> bool:
        """Otherwise even an owner's own results come from another region."""
        links, since_ms = env.links.nodes, env.now.monotonic_ms - STUCK_MS
        linked = (links[node] for node in self.nodes if node in links)
        return any(link.region == env.region and link.heard_ms > since_ms for link in linked)

    def has_trailing_node(self, env: Environment) -> bool:
        if self.is_own:
            return any(map(env.trails, self.nodes))
        link = env.links.managers.get(self.owner)
        views = {} if link is None or link.view is None else link.view.nodes
        return any(views[node].trails for node in self.nodes if node in views)

    def is_congested(self, env: Environment) -> bool:
        """Whether results would wait on a link."""
        links = env.links
        if self.owner in links.managers:
            trips = [links.managers[self.owner].round_trip]
        elif self.is_own and not self.has_nearby_node(env):
            trips = [links.nodes[node].round_trip for node in self.nodes if node in links.nodes]
        else:
            return False
        return any(trip.queued_ms >= CONGESTED_MS or trip.under_way >= CONGESTED_PINGS for trip in trips)

    def name(self, found: Bottleneck, now_ms: int) -> None:
        """Links or nodes that are equally busy would take turns, and so restart alerts and counts.

        The first guesses of a backlog are often wrong, and are kept for less.
        """
        kept_ms = NAME_KEPT_MS if found.resource == self.bottleneck.resource else RESOURCE_KEPT_MS
        if found == self.bottleneck or now_ms - self._named_ms >= min(kept_ms, self._named_ms - self.queue.since_ms):
            self.bottleneck, self._named_ms = found, now_ms


class PacedRequest(Request, kw_only=True):
    """With a ``path``, it waits there (``waiter``), or is in flight since ``sent_ms``."""

    path: Path | None = None
    waiter: Waiter[PacedRequest] | None = None
    cost: int = 0
    sent_ms: int = 0
    queued_ms: int = 0
    of_window: int = 0
    of_reserve: int = 0

    @property
    def excused_ms(self) -> int:
        """Its waits for paths that were moving. An outage is no queue."""
        if self.waiter is None or self.path is None:
            return self.queued_ms
        return self.queued_ms + max(0, self.path.used_ms - self.waiter.since_ms)
