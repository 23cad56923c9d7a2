"""Gives each request of this manager's clients an operation id, and brings it to the owner of its shard.

Model: a request is held back by flow control, with an owner of this process, at another manager (forwarding.py), or
waiting for an owner that can be reached (unrouted.py). If anything goes wrong, it waits there, and is then sent again
under the same operation id. Other managers' requests (peer_requests.py) share the deadlines and the forwarding.
Invariant: every request is finished exactly once, at its deadline at the latest.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import takewhile
from math import inf

from distribution_manager.core.environment import Environment
from distribution_manager.core.limits import (
    BRIEF_WAIT_MS,
    CONFIRM_RESULTS_MS,
    CONFIRMED_RESULT_BYTES_MIN,
    FORWARD_HOPS_MAX,
    PINNED_RESULTS_MAX,
)
from distribution_manager.core.manager_messages import NO_ORIGIN, Origin, Verdict
from distribution_manager.core.overload.admission import Admission
from distribution_manager.core.overload.operation_costs import size_of
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.queue_config.shard_layout import further_shards
from distribution_manager.core.request import ASK_AGAIN, Request
from distribution_manager.core.routing.deadlines import Deadlines
from distribution_manager.core.routing.flow_control import FlowControl
from distribution_manager.core.routing.forwarding import Forwarding
from distribution_manager.core.routing.path import PacedRequest
from distribution_manager.core.routing.peer_requests import PeerRequests
from distribution_manager.core.routing.unrouted import UnroutedRequests
from shadowq.protocol.commands import (
    Batch,
    Command,
    Delete,
    Receive,
    Refused,
    Result,
    ShardKey,
    Summary,
    Tick,
    Watch,
    weight_bytes,
)
from shadowq.protocol.limits import OPERATION_HOLD_MS
from shadowq.protocol.node_messages import Completed

OnAnswer = Callable[[Request, Verdict, Result | None, Summary | None], None]
_DONE = Verdict.DONE


class _ClientRequest(PacedRequest, kw_only=True):
    """``answered`` is called once, at the request's end at the latest."""

    answered: OnAnswer
    router: Router
    earlier_ms: int = 0
    """How long the earlier steps of its call took."""
    is_unsent: bool = False
    """Flow control has held it back from the start. It gets its final counter when it leaves."""
    results_before: int = 0
    """``_Open.results`` when it got its id."""

    def finish(self, verdict: Verdict, result: Result | None = None, summary: Summary | None = None) -> None:
        if self.finished:
            return
        if verdict in ASK_AGAIN and not self.is_answered:
            self.nearby = ""
            self.repeated |= verdict is Verdict.RETRY
            self.router.unrouted.wait(self, summary)
            return
        self.finished = True
        self.router.ended(self, result)
        if type(result) is Batch and not self.is_answered:
            self.router.received(self, result)
        if self.path is not None:
            self.router.flow.leave(self.path, self, verdict is _DONE and type(result) is not Refused)
        if not self.is_answered:
            self.answer(verdict, result, summary)

    def answer(self, verdict: Verdict, result: Result | None, summary: Summary | None) -> None:
        if summary is not None and summary.states:
            self.router.hear_shards(self, summary)
        self.answered(self, verdict, result, summary)


class _Open(OrderedDict[int, _ClientRequest]):
    """A shard's open requests, by counter. ``results`` counts those that have ended, and that replicas may keep."""

    results = 0


class Router:
    def __init__(self, env: Environment, ownership: Ownership, admission: Admission) -> None:
        self._deadlines = deadlines = Deadlines()
        self.flow = FlowControl(env, admission, self._route, self._postpone)
        self.unrouted = UnroutedRequests(env, self.flow, deadlines)
        self.forwarding = Forwarding(env, ownership, self.unrouted, deadlines)
        self.peers = PeerRequests(env, ownership, admission, deadlines, self.forwarding)
        self.refuses: Callable[[ShardKey], bool] = lambda _: False
        """Whether our clients' requests for a shard end at once, with an unknown outcome (partition_detector.py)."""
        self._env = env
        self._ownership = ownership
        self._admission = admission
        self._counter = self._earlier_ms = 0
        self._mine: dict[ShardKey, _Open] = {}
        """Our own session's requests that are not finished, by counter, in rising order."""
        self._unsent: dict[ShardKey, _Open] = {}
        """These have no id yet. With one, replicas would keep all results of their wait, and write them again."""
        self._unconfirmed: dict[ShardKey, int] = {}
        """The greatest counter of a large result that replicas may still keep."""

    def send(
        self,
        shard: ShardKey,
        command: Command | None,
        answered: OnAnswer,
        *,
        wait_ms: int = 0,
        key: str = "",
        origin: Origin = NO_ORIGIN,
    ) -> Request:
        """Sends an operation under a new id. ``wait_ms``: how long a receive may wait at the shard's owner."""
        now = self._env.now
        if wait_ms and type(command) is Receive and shard in self.flow.receive_sizes:
            wait_ms = 0  # it is metered
        wait_until_ms = now.monotonic_ms + wait_ms
        counter = self._counter = self._counter + 1
        mine = self._mine.get(shard)
        if mine is None:
            mine = self._mine[shard] = _Open()
        request = _ClientRequest(
            shard,
            self._env.me.process_id,
            counter,
            next(iter(mine), counter),
            command,
            now,
            self._env.clock.unix_ms() + OPERATION_HOLD_MS + wait_ms,
            wait_until_ms + OPERATION_HOLD_MS,
            wait_until_ms,
            FORWARD_HOPS_MAX,
            self._env.region,
            key,
            origin,
            answered=answered,
            router=self,
            earlier_ms=self._earlier_ms,
            results_before=mine.results,
        )
        mine[counter] = request
        self._deadlines.add(request)
        size_bytes = request.size_bytes = size_of(request.command)
        if size_bytes > self._env.links.largest_bytes:
            self._env.links.largest_bytes = size_bytes
        if self._admission.take_memory(request):
            self.flow.offer(request)
        else:
            self.flow.refuse(request)
        if request.waiter is not None and not request.repeated:
            self._unlist(request)
            request.is_unsent = True
            self._unsent.setdefault(shard, _Open())[counter] = request
        return request

    def _route(self, request: PacedRequest) -> None:
        if type(request) is _ClientRequest and request.is_unsent:
            self._renumber(request)
        if self._env.directory.is_deleted(request.shard):
            request.finish(Verdict.GONE)
        elif self.refuses(request.shard):
            request.finish(Verdict.EXPIRED)
        elif not self._ownership.own(request) and not self.forwarding.pass_on(request):
            self.forwarding.found_no_way(request)
            self.unrouted.wait(request)

    def _postpone(self, request: PacedRequest) -> None:
        self.unrouted.wait(request)

    def _renumber(self, request: _ClientRequest) -> None:
        """Nobody has seen its id, and ``answered_below`` may have passed it."""
        self._unlist(request)
        request.counter = self._counter = self._counter + 1
        mine = self._mine.setdefault(request.shard, _Open())
        mine[request.counter] = request
        request.answered_below, request.results_before, request.is_unsent = next(iter(mine)), mine.results, False

    def _unlist(self, request: _ClientRequest) -> None:
        by_shard = self._unsent if request.is_unsent else self._mine
        requests = by_shard[request.shard]
        del requests[request.counter]
        if not requests:
            del by_shard[request.shard]

    @contextmanager
    def continuing(self, step: Request) -> Iterator[None]:
        """What is sent meanwhile is the next step of the same call, whose client has already waited."""
        before_ms = self._earlier_ms
        if type(step) is _ClientRequest:
            self._earlier_ms = step.earlier_ms + self._env.now.monotonic_ms - step.arrived_ms - step.queued_ms
        try:
            yield
        finally:
            self._earlier_ms = before_ms

    # --- answers ---------------------------------------------------------------------------------------------------

    def completed(self, message: Completed) -> None:
        """The nearby replica has answered. That counts until a request is repeated."""
        for counter, result, arrived_ms in message.results:
            mine = self._mine.get(message.shard)
            request = None if mine is None else mine.get(counter)
            if request is None or not request.nearby or request.is_answered:
                continue
            request.is_answered = True
            if type(result) is Batch:
                request.visible_ms = request.forwarded_ms + result.until_ms - arrived_ms if result.until_ms else inf
                self.received(request, result)
            if result is None or self._is_standard_delete(request):
                request.answer(_DONE, None, None)
            else:
                request.answer(_DONE, result, message.summary)
            if not request.forwarded:
                request.finish(_DONE)

    def _is_standard_delete(self, request: Request) -> bool:
        """The owner acknowledges those at their commit, whatever their results."""
        queue = self._env.directory.metadata(request.shard) if type(request.command) is Delete else None
        return queue is not None and not queue.fifo

    def ended(self, request: _ClientRequest, result: Result | None) -> None:
        """A request of this manager's own clients needs no answer any more."""
        if request.admitted_bytes:
            self._admission.release_memory(request)
        self._unlist(request)
        self._deadlines.remove(request)
        mine = self._mine.get(request.shard)
        if mine and (request.size_bytes or (type(result) is Batch and result.messages)):
            mine.results += 1
            if mine.results - next(iter(mine.values())).results_before >= PINNED_RESULTS_MAX:
                self._renew_waits(request.shard, mine.results - PINNED_RESULTS_MAX)

    def _renew_waits(self, shard: ShardKey, results: float) -> None:
        """Lets replicas forget that many of the shard's results. The clients go on waiting under new ids."""
        before_ms, mine = self._env.now.monotonic_ms - BRIEF_WAIT_MS, self._mine.get(shard, _Open()).values()
        for request in list(takewhile(lambda one: one.arrived_ms <= before_ms and one.results_before <= results, mine)):
            self.forwarding.end_wait(request)

    def received(self, request: _ClientRequest, batch: Batch) -> None:
        if type(request.command) is not Receive:
            return
        size_bytes = weight_bytes([one.content for one in batch.messages])
        links = self._env.links
        nearby = links.nodes.get(request.nearby)
        is_local = request.is_answered and (nearby is None or nearby.region == self._env.region)
        self.flow.received(request, size_bytes, request.command.max_messages)
        if request.is_answered and not is_local and request.path is not None:
            # A substitute has delivered. The owner's Reply waits behind a replica's catch-up, which is not on this way.
            self.flow.leave(request.path, request, True)
        links.largest_bytes = max(links.largest_bytes, size_bytes)
        if request.forwarded_to and not is_local:
            links.result_bytes += size_bytes
        if size_bytes >= CONFIRMED_RESULT_BYTES_MIN:
            self._confirm_soon(request)

    def _confirm_soon(self, request: _ClientRequest) -> None:
        """Lets replicas forget a large result. This manager may send nothing more: others may get the deletes."""
        shard = request.shard
        if shard not in self._unconfirmed:
            self._env.later(CONFIRM_RESULTS_MS, lambda: self._confirm(shard))
        self._unconfirmed[shard] = max(request.counter, self._unconfirmed.get(shard, 0))

    def _confirm(self, shard: ShardKey) -> None:
        """Every operation says below which counter its session has all answers."""
        if self.send(shard, Tick(), lambda *_: None).answered_below > self._unconfirmed[shard]:
            del self._unconfirmed[shard]
        else:
            self._renew_waits(shard, inf)
            self._env.later(CONFIRM_RESULTS_MS, lambda: self._confirm(shard))

    def hear_shards(self, request: Request, home: Summary) -> None:
        """The home shard has named its queue's shards. No quorum confirms a Watch, so its answer may be of any age."""
        since_ms = -inf if type(request.command) is Watch else request.arrived_ms
        self._env.directory.hint_shards(request.shard, further_shards(home), since_ms, self._env.now.monotonic_ms)

    # --- open requests ---------------------------------------------------------------------------------------------

    def _own_requests(self) -> list[tuple[ShardKey, _Open]]:
        return [*self._mine.items(), *self._unsent.items()]

    @property
    def open_requests(self) -> int:
        return sum(len(mine) for _, mine in self._own_requests()) + len(self.peers.open)

    @property
    def is_busy(self) -> bool:
        """Whether any request is open that does not just wait for messages."""
        return bool(self._deadlines.due)

    def has_overdue(self, shard: ShardKey, by_ms: int) -> bool:
        """Whether a request of our own clients is open so long after the end of its long poll or of its wait."""
        since_ms = self._env.now.monotonic_ms - by_ms
        mine = (one for listed in (self._mine, self._unsent) if shard in listed for one in listed[shard].values())
        return any(one.wait_until_ms + one.excused_ms - one.earlier_ms <= since_ms for one in mine)

    def due_shards(self) -> list[ShardKey]:
        """Return the shards with open requests that do not just wait for messages."""
        return list(dict.fromkeys(request.shard for request in self._deadlines.due))

    def busy_shards(self) -> list[ShardKey]:
        """Return the shards with open requests."""
        return list(
            dict.fromkeys([*self._mine, *self._unsent, *(request.shard for request in self.peers.open.values())])
        )

    def sweep(self, *, is_cut_off: bool) -> None:
        """Ends requests whose deadline has passed. Whether they were carried out is unknown."""
        now_ms = self._env.now.monotonic_ms
        doubted = self._own_requests() if is_cut_off else ()
        for refused in [one for shard, mine in doubted if self.refuses(shard) for one in mine.values()]:
            self.forwarding.withdraw(refused)
        self._deadlines.advance(now_ms)
        for request in [request for request in self._deadlines.due if request.expires_ms <= now_ms]:
            self.forwarding.forget(request)
            request.finish(Verdict.EXPIRED)
            self._ownership.wait_ended(request)
        self.flow.sweep(request for request in self._deadlines.due if type(request) is _ClientRequest)
        self.forwarding.sweep()
        self.peers.sweep()
        self.unrouted.sweep()
