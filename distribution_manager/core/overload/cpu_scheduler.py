"""Shares a manager's event loop between its clients' calls.

Model: each iteration of the loop begins calls for ROUND_COST at most. The others wait in a fair queue. So iterations
stay short, and heartbeats, acknowledgements and a quiet queue's calls never wait for more than one.
Invariant: only authenticated calls get here, so nobody spends another key's share.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from distribution_manager.core.overload.fair_queue import FairQueue, FlowId, Waiter
from distribution_manager.core.overload.load_shedding import LoadShedding
from shadowq.protocol.limits import KIB
from shadowq.protocol.saturation import Bottleneck

CALL_COST = 8 * KIB
"""The unit is the CPU time for one byte of a body."""
ENTRY_COST = 2 * KIB
"""For each entry of a batch, and each message that a receive asks for."""
SLOW_CALL_COST = 4 * CALL_COST
"""For a call that needs an asyncio task."""
ROUND_COST = 128 * CALL_COST
REFUSAL_CREDIT = 2 * CALL_COST
ROUND_COST_MAX = 3 * ROUND_COST
"""Refusals take time, too. Each lengthens its round, or a manager might do nothing else."""
ROUND_MS_MAX = 100
"""A longer round is a stall."""
SMOOTHING = 0.1


class Ticket(msgspec.Struct, eq=False):
    """``on_turn`` is called once, unless the ticket is withdrawn: with None, or with the reason for a refusal."""

    on_turn: Callable[[Bottleneck | None], None]
    size_bytes: int
    waiter: Waiter[Ticket] | None = None


class CpuScheduler:
    def __init__(self, shedding: LoadShedding) -> None:
        self.queue = FairQueue[Ticket](shedding.waiting_calls)
        self._shedding = shedding
        self._left = ROUND_COST
        self._credit = 0
        self._busy_ms: int | None = None
        """When the last round began, if it has left calls waiting."""

    def begins_now(self, cost: int) -> bool:
        """The usual case. Otherwise, call ``enqueue``."""
        if self._left <= 0 or self.queue.flows or self._shedding.refused_early:
            return False
        self._left -= cost
        return True

    def enqueue(self, ticket: Ticket, flow: FlowId, cost: int, now_ms: int, is_new: Callable[[], bool]) -> None:
        """``is_new``: no earlier attempt can have been executed. Other calls should get as far as their lookup."""
        shedding, waiter = self._shedding, Waiter(ticket, flow, cost, now_ms)
        early = shedding.refused_early.get(flow)
        if early is not None and now_ms < early[0] and is_new():
            self._refuse(ticket, early[1])
        elif shedding.must_refuse(self.queue, waiter) or not shedding.waiting_bytes.admit(flow[:2], ticket.size_bytes):
            self._refuse(ticket, shedding.cpu)
        else:
            ticket.waiter = waiter
            self.queue.push(waiter)

    def withdraw(self, ticket: Ticket) -> None:
        if ticket.waiter is not None:
            self.queue.remove(ticket.waiter)
            self._release(ticket.waiter)

    def next_round(self, now_ms: int) -> None:
        self._left, self._credit = min(ROUND_COST + self._credit, ROUND_COST_MAX), 0
        took_ms = 0 if self._busy_ms is None else min(now_ms - self._busy_ms, ROUND_MS_MAX)
        self._shedding.round_ms += SMOOTHING * (took_ms - self._shedding.round_ms)
        while self._left > 0 and self.queue.flows:
            waiter = self.queue.pop(now_ms)
            self._left -= waiter.cost
            self._release(waiter).on_turn(None)
        self._busy_ms = now_ms if self.queue.flows else None

    def shed(self, now_ms: int) -> None:
        for ticket in list(map(self._release, self.queue.shed(now_ms))):
            self._refuse(ticket, self._shedding.cpu)

    def _release(self, waiter: Waiter[Ticket]) -> Ticket:
        ticket = waiter.item
        ticket.waiter = None
        self._shedding.waiting_bytes.release(waiter.flow[:2], ticket.size_bytes)
        return ticket

    def _refuse(self, ticket: Ticket, bottleneck: Bottleneck) -> None:
        self._credit += REFUSAL_CREDIT + ticket.size_bytes
        self._shedding.count_refusal(bottleneck)
        ticket.on_turn(bottleneck)
