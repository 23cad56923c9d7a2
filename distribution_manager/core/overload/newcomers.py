"""Which calls a full flow takes from *newcomers*: connections that are new or parked.

Model: it takes far less CPU time to keep serving open connections than to park them and bring others back.
So a flow that has been full takes newcomers only if its backlog runs low, and a few more, so that
connections take turns. Its other calls are refused only if it is full again.
Invariant: a flow that has not lately been refused takes all newcomers.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from distribution_manager.core.overload.fair_queue import CONNECTIONS, FairQueue, FlowId

LOW_SHARE, LOW_CALLS_MAX = 1 / 4, 512
"""A backlog is low below this share of the calls that it had when it was full."""
REMEMBERED_MS = 1_000
TURNS_SAVED_MAX = 16


def unverified(claimed: FlowId) -> FlowId:
    """For calls whose signatures are not checked yet. The key that they name only divides the share of all those."""
    key, queue, priority = claimed
    return ("", f"{queue} {key}", priority) if key else claimed


def user_of(flow: FlowId) -> tuple[str, str]:
    """Its key and its queue, for reports."""
    key, name, priority = flow
    if priority == CONNECTIONS:
        return f"unknown (new connections from {name})", ""
    queue, _, claimed = name.partition(" ")
    return (f"{claimed} (unverified)", queue) if claimed.isalnum() and not key else (key, name)


class Newcomers:
    """``turns``: how many may join a backlog that is not low."""

    def __init__(self, queue: FairQueue[Any]) -> None:
        self.turns = 0.0
        self._queue = queue
        self._full: dict[FlowId, tuple[int, int]] = {}
        """Below how many calls each is low, and when it was last refused."""

    def note_full(self, flow: FlowId, now_ms: int) -> None:
        self._full[flow] = min(1 + int(LOW_SHARE * self._calls([flow])), LOW_CALLS_MAX), now_ms

    def take(self, flows: Collection[FlowId], count: int, now_ms: int) -> int:
        """How many of them may try to wait. ``flows``: where their calls would, now or later."""
        full = [flow for flow in flows if flow in self._full and now_ms - self._full[flow][1] < REMEMBERED_MS]
        if not full or not (calls := self._calls(flows)):
            return count
        room, turns = max(0, max(map(self.low_calls, full)) - calls), min(self.turns, TURNS_SAVED_MAX)
        taken = min(count, room + int(turns))
        self.turns = turns - max(0, taken - room)
        for flow in full if taken < count else ():
            self._full[flow] = self.low_calls(flow), now_ms
        return taken

    def low_calls(self, flow: FlowId) -> int:
        return self._full.get(flow, (LOW_CALLS_MAX, 0))[0]

    def forget(self, now_ms: int) -> None:
        self._full = {flow: full for flow, full in self._full.items() if now_ms - full[1] < REMEMBERED_MS}

    def _calls(self, flows: Collection[FlowId]) -> int:
        return sum(map(self._queue.calls_of, flows))
