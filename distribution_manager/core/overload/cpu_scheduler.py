"""Shares a manager's event loop between its clients' calls.

Model: each *round* of the event loop begins calls for a budget. The others wait in a fair queue. While they do, the
budget adapts until a round takes ROUND_MS. Heartbeats, acknowledgements and quiet calls wait for a few rounds at most.
Invariant: a call waits under an access key only if that key has signed it, or the last call on its connection.
"""

from __future__ import annotations

from collections.abc import Callable

from distribution_manager.core.overload.admission import Admission, Decision, unverified
from distribution_manager.core.overload.fair_queue import FairQueue, FlowId, Waiter
from distribution_manager.core.overload.saturation_tracker import Wait
from shadowq.protocol.limits import KIB
from shadowq.protocol.saturation import Bottleneck

CALL_COST = 8 * KIB
"""The unit is the CPU time for one byte of a body."""
ENTRY_COST = 2 * KIB
"""For each entry of a batch, and each message that a receive asks for."""
SLOW_CALL_COST = 4 * CALL_COST
"""For a call that needs an asyncio task."""
ROUND_MS = 8
"""Longer rounds make fewer log entries, which saves CPU time, but a quiet call waits through several of them."""
ROUND_COST_MIN, ROUND_COST_FIRST, ROUND_COST_MAX = 16 * CALL_COST, 128 * CALL_COST, 512 * CALL_COST

OnTurn = Callable[[Bottleneck | None], None]
Ticket = Waiter[OnTurn]
"""Its function is called once, unless the ticket is withdrawn: with None, or with the reason for a refusal."""


class CpuScheduler:
    """``left``: of this round's cost. While the round ``is_open``, a call may subtract its cost and begin."""

    def __init__(self, admission: Admission) -> None:
        self.queue = FairQueue[OnTurn]()
        self.left = self._budget = ROUND_COST_FIRST
        self._admission = admission
        self._full_round_ms: int | None = None
        """When the last round began, if its budget did not suffice."""

    def is_open(self) -> bool:
        return self.left > 0 and not self.queue.flows and not self._admission.held

    def begins_now(self, cost: int) -> bool:
        """The usual case. Otherwise, call ``enqueue``."""
        if not self.is_open():
            return False
        self.left -= cost
        return True

    def has_backlog(self, flow: FlowId) -> bool:
        return flow in self._admission.held or flow in self.queue.flows or unverified(flow) in self.queue.flows

    def enqueue(self, ticket: Ticket) -> None:
        if self._admission.decide(self.queue, ticket) is Decision.REFUSE:
            self._refuse(
                ticket, self._admission.bottleneck_of(ticket.flow) if self.queue.flows else self._admission.memory
            )

    def withdraw(self, ticket: Ticket) -> None:
        if ticket in self.queue:
            self._admission.withdraw(self.queue, ticket)

    def wants_round(self) -> bool:
        return bool(self.queue.flows) and self.queue.has_turn(self._admission.held)

    def end_turn(self) -> None:
        """Renews the budget, while no call wants a round."""
        self.left, self._full_round_ms = self._budget, None

    def next_round(self, now_ms: int) -> None:
        if self._full_round_ms is not None:
            fitting = self._budget * ROUND_MS // max(now_ms - self._full_round_ms, ROUND_MS // 2)
            self._budget = min(max((self._budget + fitting) // 2, ROUND_COST_MIN), ROUND_COST_MAX)
        self.left = self._budget
        while self.left > 0 and self.wants_round():
            ticket = self._admission.take_next(self.queue)
            self.left -= ticket.cost
            ticket.item(None)
        self._full_round_ms = now_ms if self.left <= 0 else None

    def refuse_overdue(self) -> None:
        for ticket in self._admission.take_overdue(self.queue):
            self._refuse(ticket, self._admission.bottleneck_of(ticket.flow))

    def waits(self) -> list[Wait]:
        return [Wait(self._admission.bottleneck_of(flow.id), self.queue, flow) for flow in self.queue.flows.values()]

    def _refuse(self, ticket: Ticket, bottleneck: Bottleneck) -> None:
        self._admission.saturations.count_refusal(bottleneck)
        ticket.item(bottleneck)
