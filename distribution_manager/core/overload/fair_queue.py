"""Weighted fair queueing of calls, and how long each can expect to wait.

Model: a *flow* is the calls of one access key, for one queue, with one priority. Its weight is that of its priority,
divided by the number of its key's waiting flows. The queue measures how fast it is served while it is not empty.
Invariants: a flow keeps its order. No flow starves. Without a measurement, no call is expected to wait too long.
The virtual time is approximate.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from heapq import heappop, heappush
from math import inf
from typing import Generic, TypeVar

import msgspec

from distribution_manager.core.limits import ADMISSION_WAIT_MS, ADMISSION_WAIT_MS_MAX
from distribution_manager.core.overload.waiting_limits import WaitingCalls

T = TypeVar("T")

DELETES, RECEIVES, SENDS, OTHERS, BACKGROUND, CONNECTIONS = range(6)
"""The priorities. A delete must not wait behind its consumer's receives, or its message's timeout would end.
A flow of CONNECTIONS has a client's address in place of a queue. Their calls cannot be refused until they are open."""
WEIGHTS = (4.0, 4.0, 1.0, 1.0, 0.25, 4.0)

SAMPLE_MS = 200
SAMPLES_MIN = 3
SAMPLES_MAX = 10
SAMPLE_MS_MAX = 600
"""A longer one has met a stall, which says nothing about the capacity."""
STANDSTILL_MS = 2_000
RAMP_UP = 1.2
"""While each sample exceeds the earlier ones by this factor, a window is still opening, and the rate is unknown."""
ESTIMATE_MARGIN = 1.8
"""A call that already waits is shed only if its expected wait is too long by this factor."""

FlowId = tuple[str, str, int]
"""(access key id, queue name, priority)"""


class Waiter(msgspec.Struct, Generic[T], eq=False):
    """``calls``: of clients; several for a bundle."""

    item: T
    flow: FlowId
    cost: int
    since_ms: int
    refusable: bool = True
    calls: int = 1


class Flow(msgspec.Struct, Generic[T], eq=False):
    id: FlowId
    waiters: OrderedDict[Waiter[T], None]
    cost: int = 0
    calls: int = 0
    start: float = 0.0
    """The virtual time at which its first call begins."""

    @property
    def oldest_ms(self) -> int:
        return next(iter(self.waiters)).since_ms


class FairQueue(Generic[T]):
    """``flows``: those that wait. ``since_ms``: when it was last empty."""

    def __init__(self, room: WaitingCalls) -> None:
        self.flows: dict[FlowId, Flow[T]] = {}
        self.cost = self.calls = 0
        self.since_ms = 0
        self._room = room
        self._setup_cost = 0
        self._turns: list[tuple[float, int, Flow[T]]] = []
        """A heap, by the virtual time at which each flow's first call ends. Empty flows are skipped."""
        self._virtual_time = 0.0
        self._number = 0
        self._keys: dict[str, tuple[int, float]] = {}
        """The number of each key's flows, and the sum of their priorities' weights."""
        self._lasting = Counter[str]()
        """How many of each key's flows had a backlog in the last sample. Others, such as deletes, come and go."""
        self._weight = 0.0
        self._sampled_ms = 0
        self._served = self._served_per_weight = 0.0
        self._samples: deque[tuple[float, float, int]] = deque(maxlen=SAMPLES_MAX)
        self._rate = self._rate_per_weight = 0.0
        """Cost per millisecond; 0 while it is unknown."""

    # --- order -----------------------------------------------------------------------------------------------------

    def push(self, waiter: Waiter[T]) -> None:
        flow = self.flows.get(waiter.flow)
        if flow is None:
            if not self.flows:
                self.since_ms = self._sampled_ms = waiter.since_ms
            flow = self.flows[waiter.flow] = Flow(waiter.flow, OrderedDict(), start=self._virtual_time)
            self._count_flow(flow.id, 1)
            self._schedule(flow, waiter.cost)
        flow.waiters[waiter] = None
        flow.cost += waiter.cost
        flow.calls += waiter.calls
        self.cost += waiter.cost
        self.calls += waiter.calls
        self._room.count += waiter.calls

    def pop(self, now_ms: int) -> Waiter[T]:
        """The queue must not be empty."""
        if now_ms - self._sampled_ms >= SAMPLE_MS:
            self._sample(now_ms)
        while True:
            end, _, flow = heappop(self._turns)
            if flow.waiters:
                break
        waiter = next(iter(flow.waiters))
        self._served += waiter.cost
        self._served_per_weight += (step := waiter.cost / self._weight)
        self._virtual_time, flow.start = max(min(self._virtual_time + step, end), flow.start), end
        self.remove(waiter)
        if flow.waiters:
            self._schedule(flow, next(iter(flow.waiters)).cost)
        return waiter

    def remove(self, waiter: Waiter[T]) -> None:
        flow = self.flows[waiter.flow]
        del flow.waiters[waiter]
        flow.cost -= waiter.cost
        flow.calls -= waiter.calls
        self.cost -= waiter.cost
        self.calls -= waiter.calls
        self._room.count -= waiter.calls
        if flow.waiters:
            return
        del self.flows[flow.id]
        self._count_flow(flow.id, -1)
        if not self.flows:
            self._turns.clear()
            self._setup_cost = 0
            self._samples.clear()
            self._virtual_time = self._weight = self._served = self._served_per_weight = self._rate = 0.0

    def _schedule(self, flow: Flow[T], cost: int) -> None:
        key, _, priority = flow.id
        self._number += 1
        heappush(self._turns, (flow.start + cost * self._keys[key][0] / WEIGHTS[priority], self._number, flow))

    def _count_flow(self, flow: FlowId, change: int) -> None:
        key, _, priority = flow
        count, weights = self._keys.pop(key, (0, 0.0))
        if count:
            self._weight -= weights / count
        if count := count + change:
            weights += change * WEIGHTS[priority]
            self._keys[key] = count, weights
            self._weight += weights / count

    # --- waits -----------------------------------------------------------------------------------------------------

    def _sample(self, now_ms: int) -> None:
        samples = self._samples
        samples.append((self._served, self._served_per_weight, min(now_ms - self._sampled_ms, SAMPLE_MS_MAX)))
        self._lasting = Counter(flow.id[0] for flow in self.flows.values() if flow.oldest_ms <= self._sampled_ms)
        self._sampled_ms, self._served, self._served_per_weight = now_ms, 0.0, 0.0
        *earlier, latest = (served / passed_ms for served, _, passed_ms in samples)
        if self._rate or (len(samples) >= SAMPLES_MIN and latest <= RAMP_UP * max(earlier)):
            is_burst = now_ms - self.since_ms < ADMISSION_WAIT_MS
            self._rate, self._rate_per_weight = max(self._mean(SAMPLES_MAX), self._mean(2 if is_burst else SAMPLES_MAX))

    def _mean(self, newest: int) -> tuple[float, float]:
        served, per_weight, passed_ms = map(sum, zip(*list(self._samples)[-newest:], strict=True))
        return served / passed_ms, per_weight / passed_ms

    def expect_more(self, now_ms: int) -> None:
        """The rate is rising, so a burst may still be absorbed."""
        if now_ms - self.since_ms < ADMISSION_WAIT_MS:
            self._rate = 0.0

    def forget_rate(self) -> None:
        self._rate = 0.0
        self._samples.clear()

    def calls_of(self, flow_id: FlowId) -> int:
        flow = self.flows.get(flow_id)
        return 0 if flow is None else flow.calls

    def has_room(self, flow_id: FlowId) -> bool:
        flow = self.flows.get(flow_id)
        return flow is None or self._room.has_room(flow.calls)

    def is_too_long(self, flow_id: FlowId, cost: int, now_ms: int, margin: float = 1) -> bool:
        """Whether a further call would wait too long. In a burst, its share will grow as other flows end."""
        wait_ms = margin * ADMISSION_WAIT_MS
        if not self._rate or self._absorbs_burst(wait_ms, now_ms):
            return False
        (key, _, priority), flow = flow_id, self.flows.get(flow_id)
        flows_of_key = max(1, self._lasting[key] + (flow is None))
        cost += 0 if flow is None else flow.cost
        return cost * flows_of_key / WEIGHTS[priority] > wait_ms * self._rate_per_weight

    def count_setup(self, cost: int) -> None:
        """Work that ends when a burst has arrived. Its time then serves the queue."""
        if self.flows:
            self._setup_cost += cost

    def _absorbs_burst(self, wait_ms: float, now_ms: int) -> bool:
        age_ms = now_ms - self.since_ms
        return age_ms < ADMISSION_WAIT_MS and self.cost <= wait_ms * (self._rate + self._setup_cost / max(age_ms, 1))

    def shed(self, now_ms: int, count_max: float = inf) -> list[Waiter[T]]:
        """Removes the calls that were let in by a wrong estimate. A queue that stands still is not overloaded."""
        shed: list[Waiter[T]] = []
        if not self.is_moving(now_ms):
            return shed
        for flow in reversed(list(self.flows.values())):
            while flow.waiters and len(shed) < count_max:
                waiter = next(iter(flow.waiters))
                if now_ms - waiter.since_ms < ADMISSION_WAIT_MS_MAX:
                    if not self.is_too_long(flow.id, 0, now_ms, ESTIMATE_MARGIN):
                        break
                    waiter = next(reversed(flow.waiters))
                if not waiter.refusable:
                    break
                self.remove(waiter)
                shed.append(waiter)
        return shed

    def is_moving(self, now_ms: int) -> bool:
        return bool(self._samples) and now_ms - self._sampled_ms < STANDSTILL_MS

    def oldest_ms(self) -> int:
        return min(flow.oldest_ms for flow in self.flows.values())
