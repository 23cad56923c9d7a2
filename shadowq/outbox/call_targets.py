"""Keeps a call for one cluster out of the outbox of a database that feeds another (binding.py).

Model: a process asks a call's cluster for its id, and the database for its binding. Only its first call waits for the
answers, and only briefly, since the outbox is there for the times when a cluster is down.
Invariant: once the id is known, each row names it. So no relay sends it elsewhere, even if its call was not refused.
"""

import contextlib
import math
import threading
import time
from collections.abc import Hashable
from typing import Final, NamedTuple

from shadowq.outbox.binding import BINDING, ONE_CLUSTER, Sender, cluster_id, place_of, place_query
from shadowq.outbox.database import Database, OutboxError
from shadowq.outbox.session import Session
from shadowq.protocol.errors import ShadowQError

WAIT_S_MAX: Final = 2.0
ASK_AGAIN_S: Final = 60.0
CHECKS_MAX: Final = 1_000
"""A process remembers so many pairs of a database and a cluster."""


class CallTarget(NamedTuple):
    """``send`` reaches the cluster of a call. Calls with an equal ``address`` have the same cluster."""

    address: Hashable
    send: Sender


class Check:
    """What this process knows of one cluster and one database. ``cluster`` is 0 until it has answered."""

    def __init__(self) -> None:
        self.cluster, self._is_refused, self._asked_s = 0, False, -math.inf
        self._thread: threading.Thread | None = None
        self._waits_until_s = math.inf

    @property
    def may_wait(self) -> bool:
        """A refusal is confirmed for each call, so that it ends as soon as the database is bound to this cluster."""
        return self._is_refused or time.monotonic() < self._waits_until_s

    def require(self, database: Database, target: CallTarget) -> None:
        """Raises OutboxError."""
        now_s, thread = time.monotonic(), self._thread
        if not (thread and thread.is_alive()) and (self._is_refused or now_s >= self._asked_s + ASK_AGAIN_S):
            if self.may_wait:
                self._waits_until_s = now_s + WAIT_S_MAX
            thread = threading.Thread(target=self._ask, args=(database, target), name="shadowq-check", daemon=True)
            thread.start()
            self._asked_s, self._thread = now_s, thread
        if thread and now_s < self._waits_until_s:
            thread.join(min(self._waits_until_s - now_s, WAIT_S_MAX))
        if self._is_refused:
            raise OutboxError(
                f"outbox {database.name}: {ONE_CLUSTER}. Send this call at once with outbox.bypass(). If its cluster "
                "has replaced the other, start a worker that relays to it"
            )

    def _ask(self, database: Database, target: CallTarget) -> None:
        with contextlib.suppress(ShadowQError):
            self.cluster = cluster_id(target.send)
            self._is_refused = bool(self.cluster) and _bound_cluster(database) not in (0, self.cluster)
        self._waits_until_s = 0


_checks: dict[tuple[str, Hashable], Check] = {}


def check_of(database: Database, target: CallTarget) -> Check:
    if len(_checks) >= CHECKS_MAX:
        _checks.clear()
    return _checks.get(key := (database.name, target.address)) or _checks.setdefault(key, Check())


def _bound_cluster(database: Database) -> int:
    """Return 0 if the role may not know it, or if the database may be a copy that no relay has seen yet."""
    sqlite, may_read = database.sqlite, "SELECT has_table_privilege(to_regclass('shadowq_outbox_streams'), 'SELECT')"
    query = f"""SELECT source, stamp, {place_query(sqlite=sqlite)} FROM shadowq_outbox_streams
        WHERE destination = '{BINDING}'"""
    with Session(database) as session:
        found = session.rows(query) if sqlite or session.rows(may_read)[0][0] else []
    return next((cluster for cluster, place, text in found if place == place_of(text, sqlite=sqlite)), 0)
