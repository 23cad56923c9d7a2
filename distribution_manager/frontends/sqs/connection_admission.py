"""Decides which connections the event loop of a busy manager works for. The others stay parked (http/parking.py).

Model: clients open thousands of connections when their calls wait, and opening one takes more CPU time than a call.
So a new connection waits unopened, in the flow that its first call claims, and that call then begins without a second
wait. If its call cannot be seen, as over TLS, it waits in the flow of its address. The calls of new and parked
connections are refused while the scheduler has no room for newcomers.
Invariant: new connections wait in flows without an access key, which have one key's share together.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

from distribution_manager.core.overload.cpu_scheduler import CONNECTION_COST, HANDSHAKE_COST, ROUND_COST, Ticket
from distribution_manager.core.overload.fair_queue import CONNECTIONS, FlowId
from distribution_manager.core.overload.newcomers import unverified
from distribution_manager.driver import ManagerDriver
from distribution_manager.frontends.http.client_connection import HttpConnection, PausedConnection
from distribution_manager.frontends.http.head_shapes import HeadShape
from distribution_manager.frontends.http.listener import Listener, NewConnection
from distribution_manager.frontends.http.parking import CAN_PARK, Parked
from distribution_manager.frontends.http.server import HttpServer
from distribution_manager.frontends.sqs.admission import undecoded_cost
from distribution_manager.frontends.sqs.call_kinds import CallKind, Skimmed, skimmer_of
from distribution_manager.frontends.sqs.early_refusals import EarlyRefusals
from shadowq.protocol.saturation import Bottleneck

OPENED_AT_ONCE_MAX = 16
"""In an iteration of the event loop, without a turn in the fair queue."""
SHAPES_TRIED_MAX = 4
FEW_REFUSALS = 64
"""A longer round makes up for a pass with so few. After a larger one, it would delay quiet calls too much."""
CLAIMED_FLOWS_MAX = 128
"""Further ones wait by their address. Otherwise, made-up names would give each connection a share."""
EVICTED_PER_REFUSAL, EVICTED_AFTER_MS_MAX = 3, 700
"""A flood looks like a burst at first, and thousands of its connections wait by then. To open them all would take
seconds. So with each refusal, some of the newest are refused, too, if that is still a quick answer."""


@dataclass(eq=False)
class ConnectionAdmission:
    driver: ManagerDriver
    server: HttpServer
    refusals: EarlyRefusals
    needs_signatures: bool

    def __post_init__(self) -> None:
        self._scheduler, self._shedding = self.driver.core.cpu_scheduler, self.driver.core.shedding
        self._shapes: deque[HeadShape] = deque(maxlen=SHAPES_TRIED_MAX)
        self._waiting: dict[FlowId, dict[Parked, tuple[Ticket, Skimmed[Parked]]]] = defaultdict(dict)
        """New connections, by the flows that they claim."""
        self._by_address: dict[str, deque[tuple[NewConnection, Ticket]]] = defaultdict(deque)

    def attach(self, listener: Listener) -> None:
        listener.on_accepted, self.server.unopened = self._admit, listener.unopened
        if CAN_PARK:
            self.server.parking.on_requests = self._sort

    def _admit(self, accepted: list[NewConnection]) -> None:
        self.driver.count_connections(len(accepted))
        if len(accepted) <= OPENED_AT_ONCE_MAX and self._scheduler.is_open():
            for connection in accepted:
                connection.open(self.server)
        elif CAN_PARK and not accepted[0].is_secure:
            self.server.parking.read(accepted)
        else:
            for connection in accepted:
                self._wait_by_address(connection)

    def _sort(self, connections: list[Parked]) -> None:
        self.driver.enter()
        if (latest := self.server.shape) is not None and latest not in self._shapes:
            self._shapes.appendleft(latest)
        by_kind: dict[CallKind, list[Skimmed[Parked]]] = defaultdict(list)
        for shape in self._shapes:
            requests = zip(connections, map(attrgetter("data"), connections), strict=True)
            connections = skimmer_of(shape, self.needs_signatures).sort(requests, by_kind)
        for connection in connections:
            self._let_in(connection, None)
        refused = []
        for kind, calls in by_kind.items():
            new = calls
            if kind.key and (signed := [call for call in calls if call[0].caller]):
                refused += self._let_in_some(kind.flow, {kind.flow}, signed)
                new = [call for call in calls if not call[0].caller]
            refused += self._let_in_some(kind.flow, {kind.flow, unverified(kind.flow)}, new)
        if refused:
            self._shedding.count_refusal(self._shedding.cpu, len(refused))
            self._refuse(refused, self._shedding.cpu)
            if len(refused) <= FEW_REFUSALS:
                self._scheduler.credit_refusals(ROUND_COST)

    def _let_in_some(self, flow: FlowId, counted: set[FlowId], calls: list[Skimmed[Parked]]) -> list[Skimmed[Parked]]:
        """Returns the calls to refuse. ``counted``: the flows whose backlog decides."""
        if self._shedding.refuses_early(flow) is self._shedding.cpu:
            count = 0
        else:
            count = self._scheduler.newcomers.take(counted, len(calls), self.driver.core.env.now.monotonic_ms)
        evicted = self._evict(flow, EVICTED_PER_REFUSAL * (len(calls) - count)) if flow in self._waiting else []
        for call in calls[:count]:
            self._let_in(call[0], call)
        return evicted + calls[count:]

    def _evict(self, flow: FlowId, count_max: int) -> list[Skimmed[Parked]]:
        waiting, evicted = self._waiting[flow], []
        since_ms = self.driver.core.env.now.monotonic_ms - EVICTED_AFTER_MS_MAX
        for _ in range(min(count_max, len(waiting) - self._scheduler.newcomers.low_calls(unverified(flow)))):
            ticket, call = next(reversed(waiting.values()))
            if ticket.waiter is None or ticket.waiter.since_ms < since_ms:
                break
            waiting.popitem()
            self._scheduler.withdraw(ticket)
            evicted.append(call)
        return evicted

    def _let_in(self, connection: Parked, call: Skimmed[Parked] | None) -> None:
        self.server.parking.release(connection)
        if isinstance(connection, PausedConnection):
            connection.connection.unpark(connection.data)
            return
        assert isinstance(connection, NewConnection)
        if call is not None and (call[1].flow in self._waiting or len(self._waiting) < CLAIMED_FLOWS_MAX):
            self._wait_with_call(connection, call)
        else:
            self._wait_by_address(connection)

    def _wait_with_call(self, connection: NewConnection, call: Skimmed[Parked]) -> None:
        ticket, (_, kind, _, _) = Ticket(partial(self._on_calls_turn, connection, call), 0), call
        self._waiting[kind.flow][connection] = ticket, call
        cost = CONNECTION_COST + undecoded_cost(kind.operation, len(connection.data))
        self.driver.enqueue(ticket, unverified(kind.flow), cost, is_new=lambda: False)

    def _on_calls_turn(self, connection: NewConnection, call: Skimmed[Parked], refusal: Bottleneck | None) -> None:
        del self._waiting[flow := call[1].flow][connection]
        if not self._waiting[flow]:
            del self._waiting[flow]
        if refusal is not None:
            self._refuse([call], refusal)
        else:
            self._open(connection, has_turn=True)

    def _wait_by_address(self, connection: NewConnection) -> None:
        flow = "", connection.remote, CONNECTIONS
        if not self._scheduler.queue.has_room(flow):
            connection.close()
            return
        ticket = Ticket(partial(self._on_addresses_turn, connection.remote), 0, refusable=False)
        self._by_address[connection.remote].append((connection, ticket))
        self.driver.enqueue(ticket, flow, CONNECTION_COST + HANDSHAKE_COST * connection.is_secure, is_new=lambda: False)

    def _on_addresses_turn(self, address: str, _refusal: Bottleneck | None) -> None:
        """Connections whose clients have given up take no turn."""
        waiting = self._by_address[address]
        while waiting:
            connection, ticket = waiting.popleft()
            self._scheduler.withdraw(ticket)
            if self._open(connection, has_turn=False):
                break
        if not waiting:
            del self._by_address[address]

    def _open(self, connection: NewConnection, *, has_turn: bool) -> bool:
        if connection.has_hung_up():
            connection.close()
            return False
        connection.open(partial(HttpConnection, self.server, connection.data, has_turn=has_turn))
        return True

    def _refuse(self, calls: list[Skimmed[Parked]], bottleneck: Bottleneck) -> None:
        stay = self.server.keeps_refused() and not self.server.turns_away
        answers = self.refusals.encoded(calls, bottleneck, self.server.lines("1.1", stays=stay))
        self.server.parking.answer([call[0] for call in calls], answers, stay=stay)
