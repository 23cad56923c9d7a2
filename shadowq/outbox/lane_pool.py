"""Runs the lanes of a relay in threads, so that destinations that are stuck hold up no others.

Model: a lane with work waits for a thread. One whose last step has failed rests first, for longer each time. Such lanes
share some of the threads, and begin at a limited rate. Some threads are kept for lanes that have succeeded before,
since a new destination may turn out to be stuck.
Invariant: only one thread calls the pool, and a lane has at most one thread.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from shadowq.outbox.lanes import Lane
from shadowq.outbox.lease import OVERDUE_S
from shadowq.protocol.errors import ShadowQError

LANES_MAX, UNTRIED_LANES_MAX, FAILING_LANES_MAX = 128, 112, 32
"""So many lanes run at once. An untried or a failing one begins only while fewer than its own bound are running."""
RETRIES_PER_S_MAX: Final = 20
REST_S_MIN, REST_S_MAX = 0.05, 4.0
STUCK_FAILURES: Final = 8
"""After so many failures, a lane has the longest rest, and waits behind those whose trouble may be passing."""
IDLE_S_MAX: Final = 3_600
"""A lane without work is forgotten after this time."""


@dataclass(eq=False)
class _Slot:
    """``failures``: steps in a row that have not got on, or None before the first step."""

    lane: Lane
    failures: int | None = None
    rests_until_s: float = 0

    @property
    def is_stuck(self) -> bool:
        return (self.failures or 0) >= STUCK_FAILURES


class LanePool:
    """``warn`` gets the errors of lanes, in their threads."""

    def __init__(self, new_lane: Callable[[str], Lane], warn: Callable[[str, ShadowQError], None]) -> None:
        self._new_lane, self._warn = new_lane, warn
        self._slots: dict[str, _Slot] = {}
        self._waiting: dict[_Slot, None] = {}
        self._failing: set[_Slot] = set()
        self._running: dict[_Slot, threading.Thread] = {}
        self._retry_at_s = 0.0
        self.is_stopping = False

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    @property
    def has_work(self) -> bool:
        return bool(self._running or self._waiting or self._failing)

    def wake(self, destination: str, first: int, last: int) -> Lane:
        """Offer a range of positions to the destination's lane, and return that."""
        slot = self._slots.get(destination) or self._slots.setdefault(destination, _Slot(self._new_lane(destination)))
        slot.lane.offer(first, last)
        if slot not in self._running:
            slot.lane.take_offers()
            self._enqueue(slot)
        return slot.lane

    def dispatch(self) -> None:
        for slot in [slot for slot, thread in self._running.items() if not thread.is_alive()]:
            del self._running[slot]
            if slot.lane.has_work:
                self._enqueue(slot)
        if self._waiting and len(self._running) < LANES_MAX:
            # A lane that has succeeded goes first. Among untried ones the newest does, since stuck ones pile up.
            proven = [slot for slot in self._waiting if slot.failures is not None]
            for slot in [*proven, *(slot for slot in reversed(self._waiting) if slot.failures is None)]:
                if len(self._running) >= (UNTRIED_LANES_MAX if slot.failures is None else LANES_MAX):
                    break
                del self._waiting[slot]
                self._begin(slot)
        now_s = time.monotonic()
        if self._failing and now_s >= self._retry_at_s:
            self._retry_at_s = now_s + 1 / RETRIES_PER_S_MAX
            due = [slot for slot in self._failing if slot.rests_until_s <= now_s]
            if due and sum(bool(slot.failures) for slot in self._running) < FAILING_LANES_MAX:
                self._failing.remove(slot := min(due, key=lambda one: (one.is_stuck, one.rests_until_s)))
                self._begin(slot)

    def forget_idle(self) -> None:
        since_s, busy = time.monotonic() - IDLE_S_MAX, {*self._running, *self._waiting, *self._failing}
        self._slots = {name: one for name, one in self._slots.items() if one in busy or one.rests_until_s > since_s}

    def stop(self, timeout_s: float) -> None:
        """Another relay finishes the batches that are still under way after this time."""
        self.is_stopping, until_s = True, time.monotonic() + timeout_s
        for thread in self._running.values():
            thread.join(max(until_s - time.monotonic(), 0))

    def _enqueue(self, slot: _Slot) -> None:
        if slot.failures:
            self._failing.add(slot)
        else:
            self._waiting[slot] = None

    def _begin(self, slot: _Slot) -> None:
        self._running[slot] = threading.Thread(target=self._run, args=(slot,), name="shadowq-relay-lane", daemon=True)
        self._running[slot].start()

    def _run(self, slot: _Slot) -> None:
        """While other lanes wait, it gives up its thread after each batch."""
        while not self.is_stopping:
            failures = (slot.failures or 0) + 1
            try:
                if slot.lane.step(OVERDUE_S):
                    failures = 0
            except ShadowQError as error:
                self._warn(slot.lane.destination, error)
            finally:
                if slot.failures and not failures:  # The others may have recovered, too.
                    self._retry_at_s = 0
                rest_s = min(REST_S_MIN * 2 ** (min(failures, STUCK_FAILURES) - 1), REST_S_MAX) if failures else 0
                slot.failures, slot.rests_until_s = failures, time.monotonic() + rest_s
            if failures or self._waiting or not slot.lane.has_work:
                return
