"""Shares a manager's event loop between its clients' calls.

Model: each *round* begins calls for ROUND_COST at most. The others wait in a fair queue. So heartbeats and
acknowledgements never wait for long. A *quiet* call, whose flow has nothing waiting, overtakes a lasting backlog. While
there are such calls, or the backlog is deep, rounds are short and evenly paced: calls that begin in a bunch are
answered in a bunch, and their clients return in one. That costs some throughput.
Invariant: only authenticated calls wait under an access key, so nobody spends another key's share.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import msgspec

from distribution_manager.core.overload.fair_queue import FairQueue, FlowId, Waiter
from distribution_manager.core.overload.load_shedding import LoadShedding
from distribution_manager.core.overload.newcomers import Newcomers
from shadowq.protocol.limits import KIB, MIB
from shadowq.protocol.saturation import Bottleneck

CALL_COST = 8 * KIB
"""The unit is the CPU time for one byte of a body."""
ENTRY_COST = 2 * KIB
"""For each entry of a batch, and each message that a receive asks for."""
SLOW_CALL_COST = 4 * CALL_COST
"""For a call that needs an asyncio task."""
ROUND_COST = 128 * CALL_COST
LONG_ROUND_COST = 4 * ROUND_COST
"""Without a backlog or quiet clients."""
REFUSAL_CREDIT = 0.2
CREDIT_ROUNDS_MAX = 4
"""Refusals take time, too, and a manager might do nothing else. So each adds this share of its cost to the next round.
With more, rounds would grow without end, and clients would open ever more connections."""
ACCEPT_COST, CONNECTION_COST, HANDSHAKE_COST = 3 * KIB, 10 * KIB, 160 * KIB
"""To accept a connection and let it wait; to open it; for TLS."""
SLOW_SHARE = 1 / 8
"""Of ROUND_COST, while the loop is falling behind."""
TURN_COST = 64 * CONNECTION_COST
"""For this much work, one newcomer gets a turn in a full flow."""
SHED_SHARE = 1 / 8
"""Of ROUND_COST, in each round, to refuse calls that already wait."""
SHORT_ROUND_MS = 4
SHARE_MIN, SHARE_MAX = 0.5, 2.0
"""Each round makes log entries, and one of those takes as much CPU time as several calls."""
SHARE_GAIN = 0.03
LATENESS, LATENESS_MAX = 1.5, 3
"""A short round's share of ROUND_COST adapts until rounds take so many times as long as planned, on average."""
RESERVE_SHARE = 1 / 16
"""Of ROUND_COST, in each round, for quiet calls."""
BACKLOG_AFTER_MS = 100
DEEP_BACKLOG_CALLS = 512
"""With so many, rounds are short before the first quiet call comes: bunches of them would take long to dissolve."""
HEAVY_BACKLOG_BYTES = 64 * MIB
"""Large calls make long rounds even if they wait for a path, and none waits here. Small ones then count as quiet."""
QUIET_REMEMBERED_MS = 10_000
SLOW_TURN_MS, SLOW_REMEMBERED_MS = 12, 250
ROUND_MS_MIN, ROUND_MS_MAX = 0.1, 100
"""A longer round is a stall."""
SMOOTHING = 0.1


class Ticket(msgspec.Struct, eq=False):
    """``on_turn`` is called once, unless the ticket is withdrawn: with None, or with the reason for a refusal."""

    on_turn: Callable[[Bottleneck | None], None]
    size_bytes: int
    waiter: Waiter[Ticket] | None = None
    refusable: bool = True
    calls: int = 1


class CpuScheduler:
    """``left``: of this round's cost. While the round ``is_open``, a call may subtract its cost and begin.

    ``hurries``: whether quiet calls should skip the batching of the event loop, which a backlog keeps busy.
    """

    def __init__(self, shedding: LoadShedding) -> None:
        self.queue = FairQueue[Ticket](shedding.waiting_calls)
        self.newcomers = Newcomers(self.queue)
        self._shedding = shedding
        self.left: float = ROUND_COST
        self._share, self._reserve = SHARE_MIN, 0.0
        self._quiet_until_ms = self._slow_until_ms = 0
        self._refused_cost = 0
        self.hurries = self._is_heavy = self._sheds_more = False
        self._connected_ms = -inf
        self._busy_ms: int | None = None
        """When the last round began, if it has left calls waiting."""

    def is_open(self) -> bool:
        return self.left > 0 and not self.queue.flows and not self._shedding.refused_early and not self._is_heavy

    def begins_now(self, cost: int) -> bool:
        """The usual case. Otherwise, call ``enqueue``."""
        if not self.is_open():
            return False
        self.left -= cost
        return True

    def enqueue(self, ticket: Ticket, flow: FlowId, cost: int, now_ms: int, is_new: Callable[[], bool]) -> bool:
        """Returns whether the call has overtaken the backlog.

        ``is_new``: no earlier attempt can have been executed. Others get their lookup, if the CPU allows.
        """
        shedding, waiter = self._shedding, Waiter(ticket, flow, cost, now_ms, ticket.refusable, ticket.calls)
        if (bottleneck := shedding.refuses_early(flow)) is not None and (bottleneck is shedding.cpu or is_new()):
            self._refuse(waiter, bottleneck)
        elif self._overtakes(flow, cost, now_ms):
            ticket.on_turn(None)
            return True
        elif self._is_scarce(now_ms) and shedding.must_refuse(self.queue, waiter):
            if (full := self.queue.flows.get(flow)) is not None:
                shedding.refuse_early(flow, shedding.cpu, now_ms - full.oldest_ms)
                self.newcomers.note_full(flow, now_ms)
            self._refuse(waiter, shedding.cpu)
        elif not shedding.waiting_bytes.admit(flow[:2], ticket.size_bytes):
            self._refuse(waiter, shedding.cpu if self.queue.flows else shedding.memory)
        else:
            ticket.waiter = waiter
            self.queue.push(waiter)
        return False

    def _overtakes(self, flow: FlowId, cost: int, now_ms: int) -> bool:
        if flow in self.queue.flows:
            return False
        if self._has_backlog(now_ms):
            self._quiet_until_ms = now_ms + QUIET_REMEMBERED_MS
        elif not (self._is_heavy or (self.hurries and self.queue.flows)):
            return False
        if cost > self._reserve:
            return False
        self._reserve -= cost
        return True

    def _is_scarce(self, now_ms: int) -> bool:
        """If most calls wait for a path, they are what holds the connections. Then that path refuses, by its name."""
        return 2 * self.queue.calls >= self._shedding.waiting_calls.count or self._has_backlog(now_ms)

    def _has_backlog(self, now_ms: int) -> bool:
        return bool(self.queue.flows) and now_ms - self.queue.since_ms >= BACKLOG_AFTER_MS

    def count_slow_turn(self, now_ms: int) -> None:
        """A slow processor is saturated before its rounds are full, and its clients then open more connections.

        Short rounds make their calls wait, so that quiet ones can overtake.
        """
        if now_ms - self._connected_ms < SLOW_REMEMBERED_MS and not self._has_backlog(now_ms):
            self._slow_until_ms, self._share = now_ms + SLOW_REMEMBERED_MS, SHARE_MIN

    def withdraw(self, ticket: Ticket) -> None:
        if ticket.waiter is not None:
            self.queue.remove(ticket.waiter)
            self._release(ticket.waiter)

    def end_turn(self, now_ms: int) -> None:
        """As ``next_round``, while no call waits. Mostly there is nothing to decide."""
        shedding = self._shedding
        is_calm = not (self.hurries or self._refused_cost or shedding.waiting_bytes.total)
        if is_calm and now_ms >= self._slow_until_ms and shedding.round_ms < ROUND_MS_MIN:
            self.left = ROUND_COST if shedding.quiet_clients.exist else LONG_ROUND_COST
        else:
            self.next_round(now_ms)

    def next_round(self, now_ms: int) -> int:
        """Returns when the next one is due, if calls still wait."""
        took_ms = 0 if self._busy_ms is None else min(now_ms - self._busy_ms, ROUND_MS_MAX)
        has_quiet_calls = now_ms < self._quiet_until_ms and self._has_backlog(now_ms)
        # a backlog that has moved on to its path will be answered in bunches, and come back in them
        waiting = self._shedding.waiting_calls.count if self._shedding.is_paced else self.queue.calls
        is_paced = has_quiet_calls or waiting >= DEEP_BACKLOG_CALLS or now_ms < self._slow_until_ms
        self._shedding.round_ms += SMOOTHING * (max(0, took_ms - SHORT_ROUND_MS * is_paced) - self._shedding.round_ms)
        self._shedding.is_paced = is_paced
        is_long = not (self._shedding.isolates() or self._has_backlog(now_ms) or self._is_heavy)
        budget = self._short_budget(took_ms) if is_paced else LONG_ROUND_COST if is_long else ROUND_COST
        credit = min(REFUSAL_CREDIT * self._refused_cost, CREDIT_ROUNDS_MAX * ROUND_COST)
        self.left, self._refused_cost = budget + credit, 0
        if now_ms < self._slow_until_ms and not self._has_backlog(now_ms):
            self.left = min(self.left, SLOW_SHARE * ROUND_COST)
        self._reserve = RESERVE_SHARE * ROUND_COST
        if self._sheds_more:
            self.shed(now_ms)
        while self.left > 0 and self.queue.flows:
            waiter = self.queue.pop(now_ms)
            self.left -= waiter.cost
            self.newcomers.turns += waiter.cost / TURN_COST
            self._release(waiter).on_turn(None)
        self._is_heavy = self._shedding.waiting_bytes.total >= HEAVY_BACKLOG_BYTES
        self.hurries = is_paced or self._is_heavy
        self._busy_ms = now_ms if self.queue.flows else None
        return now_ms + SHORT_ROUND_MS * is_paced

    def _short_budget(self, took_ms: int) -> float:
        spare = 1 - min(took_ms / (LATENESS * SHORT_ROUND_MS), LATENESS_MAX) if took_ms else 0
        self._share = min(SHARE_MAX, max(SHARE_MIN, self._share * (1 + SHARE_GAIN * spare)))
        return self._share * ROUND_COST + min(0, self.left)

    def shed(self, now_ms: int) -> None:
        self.newcomers.forget(now_ms)
        calls_max = SHED_SHARE * ROUND_COST / CALL_COST
        shed = self.queue.shed(now_ms, calls_max)
        self._sheds_more = len(shed) >= calls_max
        for waiter in shed:
            self._release(waiter)
        for waiter in shed:
            self.left -= CALL_COST
            self._shedding.count_refusal(self._shedding.cpu, waiter.calls)
            waiter.item.on_turn(self._shedding.cpu)

    def _release(self, waiter: Waiter[Ticket]) -> Ticket:
        ticket = waiter.item
        ticket.waiter = None
        self._shedding.waiting_bytes.release(waiter.flow[:2], ticket.size_bytes)
        return ticket

    def _refuse(self, waiter: Waiter[Ticket], bottleneck: Bottleneck) -> None:
        self._refused_cost += waiter.cost // waiter.calls
        self._shedding.count_refusal(bottleneck, waiter.calls)
        waiter.item.on_turn(bottleneck)

    def count_connections(self, accepted: int, now_ms: int) -> None:
        self._connected_ms = now_ms
        self.queue.count_setup(accepted * ACCEPT_COST)

    def credit_refusals(self, cost: int) -> None:
        """Of calls that a front end has refused by itself."""
        self._refused_cost += cost
