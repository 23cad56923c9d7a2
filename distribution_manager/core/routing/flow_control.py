"""End-to-end flow control: an operation leaves its client's manager only when its path has room.

Model: each path (path.py) has a congestion window, and a fair queue for what does not fit. So work waits where it can
still be reordered, cancelled and refused.
Invariants: only an operation that no owner has taken is refused. A shard that makes no progress holds up the others
of its path only until its operations count as stuck.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import takewhile
from math import inf

from distribution_manager.core.cluster.manager_messages import Origin, Verdict
from distribution_manager.core.environment import Environment
from distribution_manager.core.overload.bottleneck import BUSY_SHARE, answer_wait_ms, bottleneck_of
from distribution_manager.core.overload.congestion_window import BURST_MS, LARGE_BYTES, LONG_BURST_MS
from distribution_manager.core.overload.fair_queue import BACKGROUND, RECEIVES, SENDS, FairQueue, FlowId, Waiter
from distribution_manager.core.overload.load_shedding import LoadShedding
from distribution_manager.core.overload.operation_costs import OPERATION_BYTES, ReceiveSizes, priority_of, result_cost
from distribution_manager.core.queue_config.shard_layout import is_asynchronous
from distribution_manager.core.routing.nearby_replica import NearbyReplicas
from distribution_manager.core.routing.path import CONGESTED_MS, STUCK_MS, PacedRequest, Path
from distribution_manager.core.routing.request import Request
from shadowq.protocol.commands import Receive, Refusal, Refused, Send, ShardKey
from shadowq.protocol.limits import KIB
from shadowq.protocol.saturation import LINK, Bottleneck

RESERVE_BYTES, RESERVE_SHARE = 16 * KIB, 3 / 4
"""Beyond a full window, for the flows that have nothing waiting. Larger calls have a reserve of their own: this share
of the waiting calls' mean size."""
SECOND_QUEUE_MARGIN = 1.4
"""Calls that have waited for the CPU would be refused late. So they may wait longer, and new ones are refused."""
BUNDLES_PER_WINDOW = 16
LARGE_RESULT_BYTES = 2 * KIB
HARMLESS_MS = 120
"""Without quiet clients, operations that take no longer, with their wait, are no reason to hold others back.
Only an owner knows all clients of its shards."""
BATCHING_CPU, BATCHING_WAIT_MS, CROWDED_MS = 0.3, 500, 60_000
"""A manager that is so busy prefers large batches, and so does not count such a wait. That can crowd out other
managers' windows. So it stops for CROWDED_MS when one of them reports a backlog."""
CORE_WAIT_SHARE = 0.12
"""A manager that is runnable but not running for this share of the time lacks cores."""
STUCK_LATENCIES = 4
"""An operation leaves the window if its path is silent, or others overtake it, for STUCK_MS plus so many latencies."""
STUCK_BYTES_MAX = 64 * KIB
"""A shard with more of those gets nothing until one has ended."""
SCARCE_LINK_KEPT_MS = 5_000
"""Reports of a saturated link pause while its queue moves."""
PATH_KEPT_MS = 600_000
OVERLOADED = Refused(Refusal.WAITING_FULL)

REPLICATED, ASYNCHRONOUS, NEARBY_RESULTS = range(3)
"""Kinds of paths. Sends to asynchronous queues wait for no quorum, and nearby results for no link or disk.
In one window with other operations, they would make those seem late."""
_PathId = tuple[str, frozenset[str], int]
"""(owner, nodes, kind)"""


class FlowControl:
    """``dispatch`` gets a request when it may go. ``postpone`` gets one that is to be offered again later."""

    def __init__(
        self,
        env: Environment,
        shedding: LoadShedding,
        nearby: NearbyReplicas,
        dispatch: Callable[[PacedRequest], None],
        postpone: Callable[[PacedRequest], None],
    ) -> None:
        self.receive_sizes = ReceiveSizes()
        self.opened: dict[Path, None] = {}
        """The paths for ``resume``."""
        self.waiting: dict[Origin, PacedRequest] = {}
        """The sends that ``withdraw`` can end."""
        self._env = env
        self._shedding = shedding
        self._nearby = nearby
        self._dispatch = dispatch
        self._postpone = postpone
        self._paths: dict[_PathId, Path] = {}
        self._known: dict[ShardKey, Path] = {}
        self._stuck: set[ShardKey] = set()
        self._prefers_batches, self._crowded_until_ms = False, 0
        self._scarce_until_ms = 0

    # --- the way in ------------------------------------------------------------------------------------------------

    def offer(self, request: PacedRequest) -> None:
        """Dispatches the request, now or later, or refuses it."""
        shard, command = request.shard, request.command
        if type(command) is Receive and shard in self.receive_sizes:
            path, cost = None, self._meter(request, command)
            request.unmetered, request.wait_until_ms = False, request.arrived_ms
        elif request.size_bytes:
            path = self._known.get(shard)
            cost = OPERATION_BYTES * (1 + len(request.origin.bundled)) + request.size_bytes
        else:
            request.unmetered = type(command) is Receive
            self._dispatch(request)
            return
        if shard in self._stuck:
            self._hold_back(request)
            return
        path = request.path = path or self._path_of(request)
        request.cost, window = cost, path.window
        limit = window.limit if request.arrived.monotonic_ms >= path.stuck_ms else 1
        if window.flight < limit and not path.queue.flows:
            window.flight, path.last_cost = window.flight + cost, cost
            request.of_window, request.sent_ms = cost, self._env.now.monotonic_ms
            self._dispatch(request)
        else:
            self._enqueue(path, request)

    def _meter(self, request: PacedRequest, command: Receive) -> int:
        """Returns its cost. It may ask for fewer messages, unless an owner may have had it."""
        sizes, shard = self.receive_sizes, request.shard
        is_congested = not sizes.are_nearby(shard) and self._path_of(request).is_congested(self._env)
        if _is_refusable(request) and (is_congested or self._nearby.substitute(shard)):
            request.command = command = sizes.shortened(shard, command)
        return sizes.cost_of(shard, command)

    def _hold_back(self, request: PacedRequest) -> None:
        """All shards of a very slow path look stuck."""
        path, now_ms = self._path_of(request), self._env.now.monotonic_ms
        path.stuck_ms = now_ms
        if _is_refusable(request) and path.would_expire(request, now_ms):
            self.refuse(request, path.bottleneck)
        else:
            self._postpone(request)

    def _path_of(self, request: Request) -> Path:
        directory, shard = self._env.directory, request.shard
        is_nearby = type(request.command) is Receive and self.receive_sizes.are_nearby(shard)
        if not is_nearby and (path := self._known.get(shard)):
            return path
        known, queue = directory.shards.get(shard), directory.metadata(shard)
        _, owner = directory.epoch_and_owner(shard)
        manager, nodes = "" if owner is None else owner.manager, frozenset(known[0].nodes if known else ())
        has_two = queue is not None and is_asynchronous(queue)
        kind = ASYNCHRONOUS if has_two and isinstance(request.command, Send) else REPLICATED
        key = manager, nodes, NEARBY_RESULTS if is_nearby else kind
        if key not in self._paths:
            # after a takeover, the load is there at once; but on a slow path, a burst's queue would pass for distance
            alike = (one for other, one in self._paths.items() if other[1:] == key[1:])
            size = max((one.window.size for one in alike if one.latency_ms < STUCK_MS), default=0)
            self._paths[key] = Path(self._env, self._shedding, manager, nodes, size / 2)
        if not (has_two or is_nearby):
            self._known[shard] = self._paths[key]
        return self._paths[key]

    def bundle_bytes_max(self, shard: ShardKey) -> float:
        """An operation cannot be paced. On a slow link, a large one overflows the router's buffer."""
        path = self._known.get(shard)
        if path is None or not path.queue.flows or path.bottleneck.resource != LINK or self._env.cpu >= BUSY_SHARE:
            return inf
        return path.window.size / BUNDLES_PER_WINDOW

    def reroute(self, shard: ShardKey) -> None:
        """The shard's owner, replicas or settings may have changed."""
        self._known.pop(shard, None)

    def _flow_of(self, request: Request) -> FlowId:
        queue = self._env.directory.metadata(request.shard)
        return request.key, "" if queue is None else queue.name, priority_of(request.command)

    def _enqueue(self, path: Path, request: PacedRequest) -> None:
        flow, now_ms = self._flow_of(request), self._env.now.monotonic_ms
        if flow not in path.queue.flows and _fits_reserve(path, request.cost):
            path.reserves_used[request.cost > RESERVE_BYTES] += request.cost
            request.of_reserve, request.sent_ms = request.cost, now_ms
            self._dispatch(request)
            return
        refusable = _is_refusable(request)
        waiter = Waiter(request, flow, request.cost, now_ms, refusable, 1 + len(request.origin.bundled))
        if self._shedding.must_refuse(path.queue, waiter):
            if not self._shedding.is_paced or self._shedding.must_refuse(path.queue, waiter, SECOND_QUEUE_MARGIN):
                self.refuse(request, path.bottleneck)
                return
            self._refuse_early(request, path.bottleneck)
        request.waiter = waiter
        path.queue.push(waiter)
        if refusable and flow[2] == SENDS and request.origin.number:
            self.waiting[request.origin] = request

    def refuse(self, request: PacedRequest, bottleneck: Bottleneck | None = None) -> None:
        """Without a ``bottleneck``, the request has found no memory to wait in."""
        if bottleneck is None:
            path = self._path_of(request)
            bottleneck = path.bottleneck if path.queue.is_moving(self._env.now.monotonic_ms) else self._shedding.memory
        self._refuse_early(request, bottleneck)
        self._shedding.count_refusal(bottleneck, 1 + len(request.origin.bundled))
        request.bottleneck = bottleneck
        request.finish(Verdict.DONE, OVERLOADED)

    def _refuse_early(self, request: Request, bottleneck: Bottleneck) -> None:
        queue = self._env.directory.metadata(request.shard)
        if queue is not None and queue.shards == 1:
            self._shedding.refuse_early(self._flow_of(request), bottleneck)

    def withdraw(self, origin: Origin) -> None:
        """The client has hung up."""
        if (request := self.waiting.get(origin)) is not None:
            request.finish(Verdict.EXPIRED)

    # --- the way out -----------------------------------------------------------------------------------------------

    def received(self, request: PacedRequest, size_bytes: int, asked: int, got: int, queued_ms: float | None) -> None:
        """Before ``leave``. ``queued_ms``: of the link from the owner or a substitute, if the result came that way."""
        is_metered = request.shard in self.receive_sizes
        is_nearby = is_metered and queued_ms is None and self._path_of(request).has_nearby_node(self._env)
        request.cost = result_cost(size_bytes, is_nearby)
        if asked and (is_metered or size_bytes >= LARGE_RESULT_BYTES):
            if (queued_ms or 0) >= CONGESTED_MS or (is_metered and size_bytes):
                self.receive_sizes.hear_result(request.shard, size_bytes, asked, got, is_nearby)
            else:
                self.receive_sizes.pop(request.shard, None)

    def leave(self, path: Path, request: PacedRequest, acknowledged: bool) -> None:
        """The request has ended, or has to find another way."""
        request.path = None
        if request.waiter is not None:
            path.queue.remove(request.waiter)
            self._dequeued(request)
            return
        of_reserve = request.of_reserve
        if acknowledged and 0 < of_reserve < LARGE_BYTES and path.queue.flows and not self._is_flooded(path, request):
            path.window.quiet_acknowledged(request.sent_ms, self._env.now.monotonic_ms)
        self._uncount(path, request)
        if acknowledged:
            path.used_ms = now_ms = self._env.now.monotonic_ms
            path.passed_ms, path.window.round_ms = request.sent_ms, self._shedding.round_ms
            if request.cost > max(RESERVE_BYTES, of_reserve):
                path.large_used_ms, path.large_passed_ms = now_ms, request.sent_ms
            harmless_ms = HARMLESS_MS if path.is_own and not self._shedding.isolates() else 0
            if not self._prefers_batches or request.queued_ms > BATCHING_WAIT_MS:
                harmless_ms -= request.queued_ms
            path.window.acknowledged(request.cost, request.sent_ms, now_ms, bool(path.queue.flows), harmless_ms)
            if path.window.ramped_ms == now_ms:
                path.queue.expect_more(now_ms)
        if self._stuck:
            self._stuck.discard(request.shard)

    def _is_flooded(self, path: Path, request: Request) -> bool:
        """The deletes of a flooded queue use the reserve, too."""
        key, queue, _ = self._flow_of(request)
        return (key, queue, SENDS) in path.queue.flows or (key, queue, RECEIVES) in path.queue.flows

    def _uncount(self, path: Path, request: PacedRequest) -> None:
        path.window.flight -= request.of_window
        path.reserves_used[request.of_reserve > RESERVE_BYTES] -= request.of_reserve
        request.of_window = request.of_reserve = 0
        if path.queue.flows:
            self.opened[path] = None

    def _dequeued(self, request: PacedRequest) -> PacedRequest:
        request.waiter = None
        self.waiting.pop(request.origin, None)
        return request

    def resume(self) -> None:
        """Dispatches what fits into the windows now."""
        paths, self.opened, now_ms = self.opened, {}, self._env.now.monotonic_ms
        for path in paths:
            burst_ms = LONG_BURST_MS if path.is_own and self._prefers_batches else BURST_MS
            while path.queue.flows and path.window.flight < path.window.limit:
                if path.window.next_send_ms > now_ms and (path.window.flight or now_ms < path.window.rests_until_ms):
                    self._resume_later(path, burst_ms)
                    break
                request = path.queue.pop(now_ms).item
                request.queued_ms = request.excused_ms
                self._dequeued(request)
                shard = request.shard
                has_drained = type(request.command) is Receive and shard not in self.receive_sizes
                if has_drained or shard in self._stuck or self._path_of(request) is not path:
                    request.path = None
                    self.offer(request)
                else:
                    if type(request.command) is Receive:
                        request.cost = self._meter(request, request.command)
                    path.window.flight += request.cost
                    path.window.pace(request.cost, now_ms, burst_ms)
                    request.of_window, request.sent_ms = request.cost, now_ms
                    self._dispatch(request)

    def _resume_later(self, path: Path, burst_ms: int) -> None:
        def reopen() -> None:
            path.has_alarm, self.opened[path] = False, None

        if not path.has_alarm:
            path.has_alarm = True
            self._env.timers.at(int(path.window.next_send_ms) + burst_ms // 2, reopen)

    # --- time ------------------------------------------------------------------------------------------------------

    def sweep(self, requests: Iterable[PacedRequest]) -> None:
        """``requests``: all that are open."""
        env, now_ms = self._env, self._env.now.monotonic_ms
        self._write_off_stuck(requests, now_ms)
        lacks_cores = self._shedding.quiet_clients.exist and env.cpu - env.cpu_running >= CORE_WAIT_SHARE
        if env.links.saturations():
            self._crowded_until_ms = now_ms + CROWDED_MS
        is_alone = now_ms >= self._crowded_until_ms and not self._shedding.isolates()
        self._prefers_batches = is_alone and env.cpu >= BATCHING_CPU
        for key, path in list(self._paths.items()):
            path.window.lacks_cores = lacks_cores
            is_flooded = any(priority in (SENDS, BACKGROUND) for _, _, priority in path.queue.flows)
            path.window.leaves_room = is_flooded and path.has_trailing_node(env)
            path.note_pace(now_ms)
            path.note_silences(env.links.nodes, now_ms)
            if (link := env.links.managers.get(path.owner)) is not None:
                path.window.to_owner_ms = link.round_trip.least_ms
                path.window.answer_wait_ms = answer_wait_ms(link, path.nodes)
            if path.queue.flows:
                path.name(bottleneck_of(env, path.owner, path.nodes), now_ms)
                self._shed(path, now_ms)
            elif not path.window.flight and now_ms - path.used_ms > PATH_KEPT_MS:
                del self._paths[key]
                self._known.clear()
        if any(one.bottleneck.resource == LINK for one in (*env.saturations, *env.links.saturations())):
            self._scarce_until_ms = now_ms + SCARCE_LINK_KEPT_MS
        awaited = (path.bottleneck.resource for path in self._paths.values() if path.queue.flows)
        env.lacks_bandwidth = now_ms < self._scarce_until_ms or LINK in awaited

    def _shed(self, path: Path, now_ms: int) -> None:
        shed = [self._dequeued(waiter.item) for waiter in path.queue.shed(now_ms)]
        for flow in path.queue.flows.values():
            refusable = (waiter.item for waiter in flow.waiters if waiter.refusable)
            shed += takewhile(lambda request: path.would_expire(request, now_ms), refusable)
        for request in shed:
            self.refuse(request, path.bottleneck)

    def _write_off_stuck(self, requests: Iterable[PacedRequest], now_ms: int) -> None:
        stuck = Counter[ShardKey]()
        for request in requests:
            if request.waiter is not None or (path := request.path) is None:
                continue
            silent_ms = now_ms - max(request.sent_ms, path.used_ms)
            bound_ms = STUCK_MS + STUCK_LATENCIES * min(path.window.base_ms, STUCK_MS)
            if max(silent_ms, path.passed_ms - path.large_latency_ms - request.sent_ms) >= bound_ms:
                if request.of_window:
                    path.queue.forget_rate()
                self._uncount(path, request)
                stuck[request.shard] += request.cost
        self._stuck = {shard for shard, size_bytes in stuck.items() if size_bytes > STUCK_BYTES_MAX}

    def queues(self) -> list[tuple[Bottleneck, FairQueue[PacedRequest]]]:
        return [(path.bottleneck, path.queue) for path in self._paths.values()]


def _fits_reserve(path: Path, cost: int) -> bool:
    small, larger = path.reserves_used
    if cost <= RESERVE_BYTES:
        return small + cost <= RESERVE_BYTES
    return larger + cost <= RESERVE_SHARE * (path.queue.cost / path.queue.calls if path.queue.calls else path.last_cost)


def _is_refusable(request: Request) -> bool:
    command = request.command
    return not request.repeated and (isinstance(command, Send) or (type(command) is Receive and not command.again))
