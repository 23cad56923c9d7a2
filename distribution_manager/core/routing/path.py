"""What a manager knows of a *path*: an owner and a replica set, with all links, processors and disks on the way."""

from math import inf

from distribution_manager.core.environment import Environment
from distribution_manager.core.overload.congestion_window import CongestionWindow
from distribution_manager.core.overload.fair_queue import FairQueue, Waiter
from distribution_manager.core.request import Request
from shadowq.protocol.saturation import MANAGER_CPU, Bottleneck

REST_INTERVAL_MS, REST_MS = 2_000, 1_400
"""While a replica lags, a flood's sends rest for so long in each interval, at the same Unix time in all managers."""
TRIAL_INTERVAL_MS, TRIAL_MS = 60_000, 20_000
"""There are no rests for so long in each interval. Otherwise they would keep up the backlog of a load that fits."""
FLOODED_SHARE, FLOODED_SWEEPS = 2 / 3, 16
"""A path is flooded if it was full in this share of about so many recent sweeps. A burst ends before that."""
NAME_KEPT_MS = 5_000


class Path:
    def __init__(self, env: Environment, owner: str, nodes: frozenset[str]) -> None:
        self.owner, self.nodes = owner, nodes
        self.window = CongestionWindow(env.clock.unix_ms)
        self.queue = FairQueue[PacedRequest]()
        self.reserve_used = 0
        self.leaves_room = False
        """Whether it rests now and then: it is flooded, and one of the nodes lags."""
        self.used_ms = self.passed_ms = env.now.monotonic_ms
        """When the last acknowledgement came, and when its operation was sent."""
        self.moved_ms = 0
        """For how long in all it has been moving: the gaps between acknowledgements, as far as they were no outage."""
        self.alarm_ms = inf
        """When its queue is due to move on, after pacing or a rest."""
        self.bottleneck = Bottleneck(MANAGER_CPU, env.me.manager)
        self._env = env
        self._named_ms = 0
        self._is_full, self._rests, self._full_share = False, False, 0.0

    def review_room(self) -> None:
        """Call it at each sweep. A large flood fills the fair queue. A small one fits the window, but fills a link.

        Any load queues up in a rest, and fills the path just after it. Only a flood still does so when the next rest
        begins, so that moment stands for the whole rest. No rest is cut short: its backlog would pass for a flood.
        """
        had_queue, rest_ms = self.window.had_standing_queue(), self.rest_ms()
        if not rest_ms:
            self._is_full = had_queue or bool(self.queue.flows)
        elif not self._rests:
            rest_began_ms = self._env.now.monotonic_ms + rest_ms - REST_MS
            self._is_full = had_queue or (bool(self.queue.flows) and self.queue.since_ms < rest_began_ms)
        self._rests = rest_ms > 0
        self._full_share += (self._is_full - self._full_share) / FLOODED_SWEEPS
        self.leaves_room = (self._rests or self._full_share >= FLOODED_SHARE) and self._has_lagging_node()

    def rest_ms(self) -> int:
        """How much longer its queue leaves the path to a lagging replica."""
        if not self.leaves_room:
            return 0
        unix_ms = self._env.clock.unix_ms()
        left_ms = REST_INTERVAL_MS - unix_ms % REST_INTERVAL_MS
        return left_ms if left_ms <= REST_MS and unix_ms % TRIAL_INTERVAL_MS >= TRIAL_MS else 0

    def _has_lagging_node(self) -> bool:
        if self.owner == self._env.me.manager:
            return any(map(self._env.links.lags, self.nodes))
        link = self._env.links.managers.get(self.owner)
        views = {} if link is None or link.view is None else link.view.nodes
        return any(views[node].trails for node in self.nodes if node in views)

    def name(self, found: Bottleneck, now_ms: int) -> None:
        """Links or nodes that are equally busy would take turns, and so restart alerts and counts.

        The first guesses of a backlog are often wrong, and are kept for less.
        """
        kept_ms = min(NAME_KEPT_MS, self._named_ms - self.queue.since_ms)
        if found == self.bottleneck or now_ms - self._named_ms >= kept_ms:
            self.bottleneck, self._named_ms = found, now_ms


class PacedRequest(Request, kw_only=True):
    """Our own client's request. With a ``path``, it waits there (``waiter``), or is in flight since ``sent_ms``."""

    path: Path | None = None
    waiter: Waiter[PacedRequest] | None = None
    cost: int = 0
    sent_ms: int = 0
    queued_ms: int = 0
    path_moved_ms: int = 0
    """The path's ``moved_ms`` when the present wait began."""
    of_window: int = 0
    of_reserve: int = 0
    is_answered: bool = False
    """The nearby replica has answered. The request only waits for the owner's Reply, for the sake of flow control."""

    @property
    def excused_ms(self) -> int:
        """Its waits for paths that were moving. An outage is no queue."""
        if self.waiter is None or self.path is None:
            return self.queued_ms
        waited_ms = max(0, self.path.used_ms - self.waiter.since_ms - self.queued_ms)
        return self.queued_ms + min(waited_ms, self.path.moved_ms - self.path_moved_ms)
