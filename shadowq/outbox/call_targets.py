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

from shadowq.outbox.binding import BINDING, ONE_CLUSTER, Sender, cluster_id, fingerprint_of, fingerprint_query
from shadowq.outbox.database import Database, OutboxError
from shadowq.outbox.session import Session
from shadowq.protocol.errors import ShadowQError

WAIT_S_MAX: Final = 2.0
ASK_AGAIN_S: Final = 60.0
CHECKS_MAX: Final = 1_000
"""A process remembers so many pairs of a database and a cluster."""


class CallTarget(NamedTuple):
    """``send`` reaches the cluster of a call. Calls with equal ``hosts`` have the same cluster.

    ``is_second``: the application's settings say that these hosts are not those of the outbox.
    """

    protocol: str
    hosts: frozenset[Hashable]
    send: Sender
    is_second: bool = False


class ClusterCheck:
    """What this process knows of one cluster and one database. ``cluster`` is 0 until it has answered."""

    def __init__(self) -> None:
        self.cluster, self._is_refused, self._asked_s = 0, False, -math.inf
        self._thread: threading.Thread | None = None
        self._waits_until_s, self._has_answer = math.inf, False

    @property
    def may_block(self) -> bool:
        """A refusal is confirmed for each call, so that it ends as soon as the database is bound to this cluster."""
        return self._is_refused or time.monotonic() < self._waits_until_s

    def require(self, database: Database, target: CallTarget) -> None:
        """Raises OutboxError."""
        now_s, thread = time.monotonic(), self._thread
        if not (thread and thread.is_alive()) and (self._is_refused or now_s >= self._asked_s + ASK_AGAIN_S):
            if self.may_block:
                self._waits_until_s = now_s + WAIT_S_MAX
            thread = threading.Thread(target=self._ask, args=(database, target), name="shadowq-check", daemon=True)
            thread.start()
            self._asked_s, self._thread = now_s, thread
        if thread and now_s < self._waits_until_s:
            thread.join(min(self._waits_until_s - now_s, WAIT_S_MAX))
        if not self._has_answer and (target.is_second or _has_rival(database, target)):
            self._asked_s, self._waits_until_s = -math.inf, math.inf
            raise OutboxError(
                f"outbox {database.name}: this call's cluster does not answer, and seems not to be the one that the "
                "database feeds. Send the call at once with outbox.bypass()"
            )
        if self._is_refused:
            raise OutboxError(
                f"outbox {database.name}: {ONE_CLUSTER}. Send this call at once with outbox.bypass(). If its cluster "
                "has replaced the other, start a worker that relays to it"
            )

    def _ask(self, database: Database, target: CallTarget) -> None:
        with contextlib.suppress(ShadowQError):
            self.cluster, self._has_answer = cluster_id(target.send), True
            self._is_refused = bool(self.cluster) and _bound_cluster(database) not in (0, self.cluster)
        self._waits_until_s = 0


_checks: dict[tuple[str, str, frozenset[Hashable]], ClusterCheck] = {}


def check_of(database: Database, target: CallTarget) -> ClusterCheck:
    if len(_checks) >= CHECKS_MAX:
        _checks.clear()
    return _checks.get(key := (database.name, target.protocol, target.hosts)) or _checks.setdefault(key, ClusterCheck())


def _has_rival(database: Database, target: CallTarget) -> bool:
    """Return whether this process has reached a cluster for this database at quite other hosts."""
    return any(
        known.cluster and key[:2] == (database.name, target.protocol) and key[2].isdisjoint(target.hosts)
        for key, known in _checks.copy().items()
    )


def _bound_cluster(database: Database) -> int:
    """Return 0 if the role may not know it, or if the database may be a copy that no relay has seen yet."""
    sqlite, may_read = database.sqlite, "SELECT has_table_privilege(to_regclass('shadowq_outbox_streams'), 'SELECT')"
    query = f"""SELECT source, stamp, {fingerprint_query(sqlite=sqlite)} FROM shadowq_outbox_streams
        WHERE destination = '{BINDING}'"""
    with Session(database) as session:
        found = session.rows(query) if sqlite or session.rows(may_read)[0][0] else []
    return next(
        (cluster for cluster, fingerprint, text in found if fingerprint == fingerprint_of(text, sqlite=sqlite)), 0
    )
