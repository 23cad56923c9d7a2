"""Decides which new and parked connections (http/parking.py) a busy manager serves, and refuses the others' calls.

Model: clients open thousands of connections when their calls wait, and opening one takes more CPU time than a call.
So their calls are sorted by what they claim to be. They wait unopened (waiting_connections.py) if the scheduler has
room for newcomers.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass
from http import HTTPStatus
from operator import attrgetter
from typing import Any

from distribution_manager.core.overload.cpu_scheduler import ROUND_COST
from distribution_manager.core.overload.fair_queue import FlowId
from distribution_manager.core.overload.newcomers import unverified
from distribution_manager.driver import ManagerDriver
from distribution_manager.frontends.http.client_connection import PausedConnection
from distribution_manager.frontends.http.head_shapes import HeadShape
from distribution_manager.frontends.http.listener import Listener, NewConnection
from distribution_manager.frontends.http.parking import CAN_PARK, Parked
from distribution_manager.frontends.http.server import HttpServer
from distribution_manager.frontends.sqs.call_kinds import CallKind, Skimmed, skimmer_of
from distribution_manager.frontends.sqs.early_refusals import EarlyRefusals
from distribution_manager.frontends.sqs.responses import LARGE_REQUEST_BYTES, refusal_delay_s
from distribution_manager.frontends.sqs.waiting_connections import WaitingConnections
from shadowq.protocol.saturation import Bottleneck

OPENED_AT_ONCE_MAX = 16
"""In an iteration of the event loop, without a turn in the fair queue."""
SHAPES_TRIED_MAX = 4
FEW_REFUSALS = 64
"""A longer round makes up for a pass with so few. After a larger one, it would delay quiet calls too much."""
EVICTED_PER_REFUSAL = 3
"""A flood looks like a burst at first, and thousands of its connections wait by then. Refusals slow their queue down.
So with each refusal, some of the newest are refused, too."""


@dataclass(eq=False)
class ConnectionAdmission:
    driver: ManagerDriver
    server: HttpServer
    refusals: EarlyRefusals
    needs_signatures: bool

    def __post_init__(self) -> None:
        self._scheduler, self._shedding = self.driver.core.cpu_scheduler, self.driver.core.shedding
        self._shapes: deque[HeadShape] = deque(maxlen=SHAPES_TRIED_MAX)
        self._waiting = WaitingConnections(self.driver, self.server, self._refuse)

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
                self._waiting.add_by_address(connection)

    def _sort(self, connections: list[Parked]) -> None:
        self.driver.enter()
        if (latest := self.server.shape) is not None and latest not in self._shapes:
            self._shapes.appendleft(latest)
        by_kind: dict[CallKind, list[Skimmed[Parked]]] = defaultdict(list)
        for shape in self._shapes:
            requests = zip(connections, map(attrgetter("data"), connections), strict=True)
            connections = skimmer_of(shape, self.needs_signatures).sort(requests, by_kind)
        for connection in connections:
            if isinstance(connection, NewConnection) and not self._awaits_rest(connection):
                self._waiting.add_by_address(connection)
            elif isinstance(connection, PausedConnection):
                connection.connection.unpark()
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

    def _awaits_rest(self, connection: NewConnection) -> bool:
        for shape in self._shapes:
            if missing_bytes := skimmer_of(shape, self.needs_signatures).missing_bytes(connection.data):
                fits = len(connection.data) + missing_bytes <= self.server.application.body_bytes_max
                return fits and self.server.parking.expect(connection, missing_bytes)
        return False

    def _let_in_some(self, flow: FlowId, counted: set[FlowId], calls: list[Skimmed[Any]]) -> list[Skimmed[Any]]:
        """Returns the calls to refuse. ``counted``: the flows whose backlog decides."""
        if self._shedding.refuses_early(flow) is self._shedding.cpu:
            count = 0
        else:
            count = self._scheduler.newcomers.take(counted, len(calls), self.driver.core.env.now.monotonic_ms)
        evicted = self._waiting.evict(flow, EVICTED_PER_REFUSAL * (len(calls) - count)) if count < len(calls) else []
        unopened = []
        for call in calls[:count]:
            if type(call[0]) is NewConnection:
                unopened.append(call)
            else:
                call[0].connection.unpark()
        if unopened:
            self._waiting.add(unopened[0][1], unopened)
        return evicted + calls[count:]

    def _refuse(self, calls: list[Skimmed[Any]], bottleneck: Bottleneck) -> None:
        stay = self.server.keeps_open(HTTPStatus.SERVICE_UNAVAILABLE)
        answers = self.refusals.encoded(calls, bottleneck, self.server.lines("1.1", stays=stay))
        parking, connections = self.server.parking, [call[0] for call in calls]
        if max(map(len, map(attrgetter("data"), connections))) < LARGE_REQUEST_BYTES:
            parking.answer(connections, answers, stay=stay)
            return
        for one, answer in zip(connections, answers, strict=True):
            # one that is held has waited already
            delay_s, one.data = 0 if one.is_held else refusal_delay_s(len(one.data)), b""
            if one.descriptor >= 0:
                parking.hold(one)
                self.server.loop.call_later(delay_s, self._answer_late, one, answer, stay)

    def _answer_late(self, connection: Parked, answer: bytes, stay: bool) -> None:
        self.server.parking.answer([connection], [answer], stay=stay and not self.server.ending)
