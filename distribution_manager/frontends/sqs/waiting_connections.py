"""Unopened connections in the fair queue for the CPU.

Model: one waits in the flow that its call claims, and that call then begins without a second wait. If its call cannot
be seen, as over TLS, it waits in the flow of its address. Behind a backlog, connections wait in groups, and stay parked
after their answers. Others are opened.
Invariant: a call waits under an access key only once its signature is checked. All others have one key's share.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from distribution_manager.core.overload.cpu_scheduler import CONNECTION_COST, HANDSHAKE_COST, ROUND_COST, Ticket
from distribution_manager.core.overload.fair_queue import CONNECTIONS, RECEIVES, FlowId
from distribution_manager.core.overload.newcomers import unverified
from distribution_manager.driver import ManagerDriver
from distribution_manager.frontends.http.listener import NewConnection
from distribution_manager.frontends.http.parked_calls import ParkedCalls
from distribution_manager.frontends.http.server import HttpServer
from distribution_manager.frontends.sqs.admission import undecoded_cost
from distribution_manager.frontends.sqs.call_kinds import CallKind, Skimmed
from shadowq.net.hang_ups import closed_by_peers
from shadowq.protocol.saturation import Bottleneck

BACKLOG_CALLS_MIN = 64
GROUP_COST_MAX = ROUND_COST // 8
CHECKS_PER_ITERATION_MAX = 24
UNSEEN_COST = 4
"""For each byte of a first read that is no whole call. The rest is read and parsed as soon as the connection opens."""
CLAIMED_FLOWS_MAX = 128
"""Further ones wait by their address. Otherwise, made-up names would give each connection a share."""
EVICTED_AFTER_MS_MAX = 700
"""A later refusal would not be a quick answer."""

Group = list[Skimmed[NewConnection]]


@dataclass(eq=False)
class WaitingConnections:
    driver: ManagerDriver
    server: HttpServer
    refuse: Callable[[Group, Bottleneck], None]

    def __post_init__(self) -> None:
        self._scheduler, self._env = self.driver.core.cpu_scheduler, self.driver.core.env
        self._calls = ParkedCalls(self.server)
        self._by_flow: dict[FlowId, dict[NewConnection, tuple[Ticket, Group]]] = defaultdict(dict)
        """Each group by its first connection."""
        self._signed: deque[Skimmed[NewConnection]] = deque()
        """On connections where their key has signed before. They are checked soon, and then wait under it."""
        self._by_address: dict[str, deque[tuple[NewConnection, Ticket]]] = defaultdict(deque)

    def add(self, kind: CallKind, calls: Group) -> None:
        flow, signed, unchecked = kind.flow, Group(), Group()
        stay = flow[2] != RECEIVES and self._has_backlog(flow)
        for call in calls:
            connection = call[0]
            connection.stays_parked = stay
            self.server.parking.hold(connection)
            (signed if connection.caller else unchecked).append(call)  # without keys, a caller is ""
        if signed and not self._signed:
            self.server.loop.call_soon(self._check_some)
        self._signed += signed
        if flow not in self._by_flow and len(self._by_flow) >= CLAIMED_FLOWS_MAX:
            for call in unchecked:
                self.add_by_address(call[0])
        elif unchecked:
            self._enqueue(kind, unchecked, stay)

    def _has_backlog(self, flow: FlowId) -> bool:
        """Its calls then wait anyway, and the pause between passes does no harm."""
        queue = self._scheduler.queue
        return queue.calls >= BACKLOG_CALLS_MIN and (flow in queue.flows or unverified(flow) in queue.flows)

    def _check_some(self) -> None:
        if len(self._signed) > CHECKS_PER_ITERATION_MAX:
            self.server.loop.call_soon(self._check_some)
        for _ in range(min(len(self._signed), CHECKS_PER_ITERATION_MAX)):
            self._begin(*self._signed.popleft()[:2])

    def _begin(self, connection: NewConnection, kind: CallKind) -> None:
        """A receive's answer may be large, and needs an open connection."""
        if kind.flow[2] == RECEIVES or not self._calls.begin(connection, kind.shape):
            self._calls.open(connection)

    def _enqueue(self, kind: CallKind, calls: Group, stay: bool) -> None:
        mean_bytes = sum([len(call[0].data) for call in calls]) // len(calls)
        cost = undecoded_cost(kind.operation, mean_bytes) + (0 if stay else CONNECTION_COST)
        count = max(1, GROUP_COST_MAX // cost) if stay else 1
        for first in range(0, len(calls), count):
            group = calls[first : first + count]
            ticket = Ticket(partial(self._on_groups_turn, group, time.perf_counter()), 0, calls=len(group))
            self._by_flow[kind.flow][group[0][0]] = ticket, group
            self.driver.enqueue(ticket, unverified(kind.flow), cost * len(group), is_new=lambda: False)

    def _on_groups_turn(self, group: Group, since_s: float, refusal: Bottleneck | None) -> None:
        first, kind, _, _ = group[0]
        del self._by_flow[kind.flow][first]
        if not self._by_flow[kind.flow]:
            del self._by_flow[kind.flow]
        if refusal is not None:
            self.refuse(group, refusal)
            return
        waited_s = time.perf_counter() - since_s
        connections = {one.descriptor: one for one, _, _, _ in group if one.descriptor >= 0}
        for descriptor in closed_by_peers(connections):
            self.server.parking.end(connections.pop(descriptor))
        for connection in connections.values():
            connection.waited_s = waited_s
            self._begin(connection, kind)

    def evict(self, flow: FlowId, count: int) -> Group:
        """Removes about so many of the newest, but leaves a backlog."""
        waiting, evicted, scheduler = self._by_flow.get(flow, {}), Group(), self._scheduler
        spare = scheduler.queue.calls_of(unverified(flow)) - scheduler.newcomers.low_calls(unverified(flow))
        while len(waiting) > 1 and len(evicted) < min(count, spare):
            ticket, group = next(reversed(waiting.values()))
            if ticket.waiter is None or self._env.now.monotonic_ms - ticket.waiter.since_ms > EVICTED_AFTER_MS_MAX:
                break
            waiting.popitem()
            scheduler.withdraw(ticket)
            evicted += group
        return evicted

    def add_by_address(self, connection: NewConnection) -> None:
        self.server.parking.release(connection)
        flow = "", connection.remote, CONNECTIONS
        if connection.caller is not None:  # it has been served, and must not lose its call for others' sake
            self._calls.open(connection)
        elif not self._scheduler.queue.has_room(flow):
            connection.close()
        else:
            ticket = Ticket(partial(self._on_addresses_turn, connection.remote), 0, refusable=False)
            self._by_address[connection.remote].append((connection, ticket))
            cost = CONNECTION_COST + HANDSHAKE_COST * connection.is_secure + UNSEEN_COST * len(connection.data)
            self.driver.enqueue(ticket, flow, cost, is_new=lambda: False)

    def _on_addresses_turn(self, address: str, _refusal: Bottleneck | None) -> None:
        """Connections whose clients have given up take no turn."""
        waiting = self._by_address[address]
        while waiting:
            connection, ticket = waiting.popleft()
            self._scheduler.withdraw(ticket)
            if self._calls.open(connection):
                break
        if not waiting:
            del self._by_address[address]
