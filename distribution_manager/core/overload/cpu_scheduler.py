"""Shares a manager's event loop between its clients' calls.

Model: each *round* begins calls for ROUND_COST at most. The others wait in a fair queue. So heartbeats and
acknowledgements never wait for long. A *quiet* call, whose flow has nothing waiting, overtakes a lasting backlog. While
there are such calls, or the backlog is deep, rounds are short and evenly paced: calls that begin in a bunch are
answered in a bunch, and their clients return in one. That costs some throughput.
Invariant: only authenticated calls wait here, so nobody spends another key's share. New connections delay all alike.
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
REFUSAL_CREDIT = 0.2
CREDIT_ROUNDS_MAX = 4
"""Refusals take time, too, and a manager might do nothing else. So each adds this share of its cost to the next round.
With more, rounds would grow without end, and clients would open ever more connections."""
CONNECTION_COST = 2 * CALL_COST
"""To accept one, and to let its first call wait."""
STORM_CONNECTIONS = 128
"""With more new connections in a round, its budget rises again. Otherwise strangers could stop all calls."""
SHED_PER_ROUND_MAX = 32
SHORT_ROUND_MS = 4
SHARE_MIN, SHARE_MAX = 0.35, 2.0
"""With less, reading and refusing calls take most of a slow processor's time."""
SHARE_GAIN = 0.03
LATENESS, LATENESS_MAX = 1.5, 3
"""A short round's share of ROUND_COST adapts until rounds take so many times as long as planned, on average."""
RESERVE_SHARE = 1 / 16
"""Of ROUND_COST, in each round, for quiet calls."""
BACKLOG_AFTER_MS = 100
DEEP_BACKLOG_CALLS = 512
"""With so many, rounds are short before the first quiet call comes: bunches of them would take long to dissolve."""
QUIET_REMEMBERED_MS = 10_000
ROUND_MS_MAX = 100
"""A longer round is a stall."""
SMOOTHING = 0.1


class Ticket(msgspec.Struct, eq=False):
    """``on_turn`` is called once, unless the ticket is withdrawn: with None, or with the reason for a refusal."""

    on_turn: Callable[[Bottleneck | None], None]
    size_bytes: int
    waiter: Waiter[Ticket] | None = None


class CpuScheduler:
    """``left``: of this round's cost. While the round ``is_open``, a call may subtract its cost and begin."""

    def __init__(self, shedding: LoadShedding) -> None:
        self.queue = FairQueue[Ticket](shedding.waiting_calls)
        self._shedding = shedding
        self.left: float = ROUND_COST
        self._share, self._reserve = SHARE_MIN, 0.0
        self._quiet_until_ms = 0
        self._refused_cost = self._accepted = 0
        self._sheds_more = False
        self._busy_ms: int | None = None
        """When the last round began, if it has left calls waiting."""

    def is_open(self) -> bool:
        return self.left > 0 and not self.queue.flows and not self._shedding.refused_early

    def begins_now(self, cost: int) -> bool:
        """The usual case. Otherwise, call ``enqueue``."""
        if not self.is_open():
            return False
        self.left -= cost
        return True

    def enqueue(self, ticket: Ticket, flow: FlowId, cost: int, now_ms: int, is_new: Callable[[], bool]) -> None:
        """``is_new``: no earlier attempt can have been executed. Others get their lookup, if the CPU allows."""
        shedding, waiter = self._shedding, Waiter(ticket, flow, cost, now_ms)
        if (bottleneck := shedding.refuses_early(flow)) is not None and (bottleneck is shedding.cpu or is_new()):
            self._refuse(waiter, bottleneck)
        elif self._overtakes(flow, cost, now_ms):
            ticket.on_turn(None)
        elif shedding.must_refuse(self.queue, waiter):
            if flow in self.queue.flows:
                shedding.refuse_early(flow, shedding.cpu)
            self._refuse(waiter, shedding.cpu)
        elif not shedding.waiting_bytes.admit(flow[:2], ticket.size_bytes):
            self._refuse(waiter, shedding.cpu if self.queue.flows else shedding.memory)
        else:
            ticket.waiter = waiter
            self.queue.push(waiter)

    def _overtakes(self, flow: FlowId, cost: int, now_ms: int) -> bool:
        if flow in self.queue.flows or not self._has_backlog(now_ms):
            return False
        self._quiet_until_ms = now_ms + QUIET_REMEMBERED_MS
        if cost > self._reserve:
            return False
        self._reserve -= cost
        return True

    def _has_backlog(self, now_ms: int) -> bool:
        return bool(self.queue.flows) and now_ms - self.queue.since_ms >= BACKLOG_AFTER_MS

    def withdraw(self, ticket: Ticket) -> None:
        if ticket.waiter is not None:
            self.queue.remove(ticket.waiter)
            self._release(ticket.waiter)

    def next_round(self, now_ms: int) -> int:
        """Returns when the next one is due, if calls still wait."""
        took_ms = 0 if self._busy_ms is None else min(now_ms - self._busy_ms, ROUND_MS_MAX)
        has_quiet_calls = now_ms < self._quiet_until_ms and self._has_backlog(now_ms)
        is_short = has_quiet_calls or self.queue.calls >= DEEP_BACKLOG_CALLS
        self._shedding.round_ms += SMOOTHING * (max(0, took_ms - SHORT_ROUND_MS * is_short) - self._shedding.round_ms)
        budget = self._short_budget(took_ms) if is_short else ROUND_COST
        pause_ms = (1 if self._accepted else SHORT_ROUND_MS) * is_short  # a round that is cut must not idle
        if self._accepted:
            budget = self._yield_to_connections(budget)
        credit = min(REFUSAL_CREDIT * self._refused_cost, CREDIT_ROUNDS_MAX * ROUND_COST)
        self.left, self._refused_cost = budget + credit, 0
        self._reserve = RESERVE_SHARE * ROUND_COST
        if self._sheds_more:
            self.shed(now_ms)
        while self.left > 0 and self.queue.flows:
            waiter = self.queue.pop(now_ms)
            self.left -= waiter.cost
            self._release(waiter).on_turn(None)
        self._busy_ms = now_ms if self.queue.flows else None
        return now_ms + pause_ms

    def _short_budget(self, took_ms: int) -> float:
        spare = 1 - min(took_ms / (LATENESS * SHORT_ROUND_MS), LATENESS_MAX)
        self._share = min(SHARE_MAX, max(SHARE_MIN, self._share * (1 + SHARE_GAIN * spare)))
        return self._share * ROUND_COST + min(0, self.left)

    def _yield_to_connections(self, budget: float) -> float:
        accepted, self._accepted = self._accepted, 0
        return min(budget, max(budget / (1 + accepted), (accepted - STORM_CONNECTIONS) * CALL_COST / 2))

    def shed(self, now_ms: int) -> None:
        shed = self.queue.shed(now_ms, SHED_PER_ROUND_MAX)
        self._sheds_more = len(shed) == SHED_PER_ROUND_MAX
        for waiter in shed:
            self._release(waiter)
        for waiter in shed:
            self._refuse(waiter, self._shedding.cpu)

    def _release(self, waiter: Waiter[Ticket]) -> Ticket:
        ticket = waiter.item
        ticket.waiter = None
        self._shedding.waiting_bytes.release(waiter.flow[:2], ticket.size_bytes)
        return ticket

    def _refuse(self, waiter: Waiter[Ticket], bottleneck: Bottleneck) -> None:
        self.count_refusals(bottleneck, 1, waiter.cost)
        waiter.item.on_turn(bottleneck)

    def count_connection(self) -> None:
        """Nobody knows whose it is until its call is read. So that goes first, and the next round is smaller."""
        self._accepted += 1
        self.queue.count_setup(CONNECTION_COST)

    def count_refusals(self, bottleneck: Bottleneck, calls: int, cost: int) -> None:
        self._refused_cost += cost
        self._shedding.count_refusal(bottleneck, calls)
