"""Serves requests on unopened connections (parking.py), and then opens those that are not to stay parked.

Only for whole requests whose answers are small.
A connection goes from watched to *held* when its request is admitted, is ``running`` from its turn until its answer,
and is then watched again or opened.
Invariants: requests run one at a time. A hang-up cancels one, unless the client has pipelined another.
"""

from __future__ import annotations

import logging
from functools import partial

from distribution_manager.frontends.http.client_connection import HttpConnection, Server
from distribution_manager.frontends.http.head_shapes import HeadShape
from distribution_manager.frontends.http.listener import NewConnection
from distribution_manager.frontends.http.messages import HttpRequest, HttpResponse

_log = logging.getLogger(__name__)


class ParkedCalls:
    def __init__(self, server: Server) -> None:
        self._server = server
        self._answered: list[NewConnection] = []

    def begin(self, connection: NewConnection, shape: HeadShape) -> bool:
        """The connection must be held. False: its data needs the parser."""
        server, request = self._server, shape.read(connection.data)
        if request is None or connection.descriptor < 0 or len(request.body) > server.application.body_bytes_max:
            return False
        request.connection, request.remote, request.secure = connection, connection.remote, server.behind_tls_proxy
        connection.data, connection.running = b"", request
        try:
            work = server.application.begin(request, self._respond)
        except Exception as error:
            self._respond(request, error)
        else:
            connection.work = work if connection.running is request else None
        return True

    def _respond(self, request: HttpRequest, outcome: HttpResponse | BaseException) -> None:
        server, connection = self._server, request.connection
        assert isinstance(connection, NewConnection)
        if connection.running is not request:
            return
        connection.running = connection.work = None
        if not isinstance(outcome, HttpResponse):
            _log.error("a request got no answer", exc_info=outcome)
            server.parking.end(connection)
            return
        stays = server.keeps_open(outcome.status)
        connection.answer, connection.is_last = outcome.encode("POST", server.lines("1.1", stays=stays)), not stays
        if not self._answered:
            server.loop.call_soon(self._write)
        self._answered.append(connection)

    def _write(self) -> None:
        answered, self._answered = self._answered, []
        self._server.parking.answer_held(answered)
        for connection in answered:
            if not connection.stays_parked:
                self.open(connection)

    def open(self, connection: NewConnection) -> bool:
        """False: its client has gone."""
        self._server.parking.release(connection)
        if connection.has_hung_up():
            connection.close()
            return False
        connection.open(partial(HttpConnection, self._server, connection.data, connection))
        return True
