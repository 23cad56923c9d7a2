"""Binds a database to the one cluster that it feeds, and notices when it is a copy that feeds another.

Model: the row named BINDING has the cluster's id, and the database's *fingerprint*: a number that changes when the
database is copied, restored or restarted. A relay of another cluster takes the binding over at once if the fingerprint
has changed, and otherwise when the bound cluster's relays have stopped. The rows up to then are held.
Invariant: a relay sends only to the cluster of its binding, since each request names that.
"""

import contextlib
import hashlib
import logging
import os
import threading
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from shadowq.outbox.database import OutboxError
from shadowq.outbox.session import Session
from shadowq.protocol.errors import ShadowQError
from shadowq.protocol.relaying import UNKNOWN_REQUEST, Greeting, Outcome, Request
from shadowq.protocol.value import peer_decoder

BINDING: Final = "#cluster"
HEARTBEAT_S: Final = 20
ABANDONED_S: Final = 45
"""After so long without a heartbeat, the relays of the bound cluster count as stopped."""
ONE_CLUSTER: Final = "this database feeds another cluster, and can feed only one"

Sender = Callable[[bytes], bytes]
"""It takes a request to a manager, and raises ShadowQError."""

log = logging.getLogger("shadowq.outbox")
_decode = peer_decoder(Outcome, "an answer to a relay")
_OWN_ROW: Final = f"destination = '{BINDING}' AND source = :cluster"


class Bound(NamedTuple):
    """The database's fingerprint last changed at ``moved_ms``, and its cluster at ``rebound_ms``.

    With ``cluster`` 0, which is a test's or has a version below 7, nothing is checked.
    """

    cluster: int = 0
    moved_ms: int = 0
    rebound_ms: int = 0


def ask(send: Sender, request: Request) -> Outcome:
    return _decode(send(msgspec.msgpack.encode(request)))


def cluster_id(send: Sender) -> int:
    """Raises ShadowQError."""
    try:
        return ask(send, Greeting()).cluster
    except ShadowQError as error:
        if UNKNOWN_REQUEST in str(error):  # The manager is of the last release.
            return 0
        raise


def fingerprint_query(*, sqlite: bool) -> str:
    """Return a subquery whose value ``fingerprint_of`` takes."""
    if sqlite:
        return "(SELECT file FROM pragma_database_list WHERE name = 'main')"
    table = "CAST(to_regclass('shadowq_outbox') AS oid)"
    return f"concat(extract(epoch FROM pg_postmaster_start_time()), current_database(), {table})"


def fingerprint_of(text: str, *, sqlite: bool) -> int:
    with contextlib.suppress(OSError):
        text += str(os.stat(text).st_ino) if sqlite else ""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7])


class Binding:
    """A relay's way to its cluster. Threads may share it. Its methods raise ShadowQError."""

    def __init__(self, session: Session, send: Sender, *, for_test: bool = False) -> None:
        self._session, self._send, self._for_test = session, send, for_test
        self._lock = threading.Lock()
        self._bound, self._generation = Bound(), -1
        self._is_second, self._others_heartbeat = False, 0.0
        self.is_refused = False
        """This tells whether the last attempt has found the database bound to another cluster."""

    @property
    def is_known(self) -> bool:
        return self._generation == self._session.generation

    def bound(self) -> Bound:
        if not self.is_known:
            cluster = 0 if self._for_test else cluster_id(self._send)
            with self._lock:
                if not self.is_known:
                    generation = self._session.generation
                    self._bound, self._generation = self._bind(cluster) if cluster else Bound(), generation
                    self.is_refused = False
        return self._bound

    def ask(self, request: Request) -> Outcome:
        outcome = ask(self._send, request)
        if outcome.cluster != self._bound.cluster and not self._for_test:
            self._generation = -1
        if getattr(request, "cluster", 0) not in (0, outcome.cluster):
            raise ShadowQError("another cluster answers at this address")
        return outcome

    def beat(self, *, is_last: bool = False) -> None:
        if self.is_known and self._bound.cluster:
            statement = f"UPDATE shadowq_outbox_streams SET tried_at = {0 if is_last else '{now}'} WHERE {_OWN_ROW}"
            self._session.change(statement, cluster=self._bound.cluster)

    def _bind(self, cluster: int) -> Bound:
        """SQLite has no heartbeats, since an idle relay writes nothing there. So its binding is always free."""
        session, sqlite = self._session, self._session.database.sqlite
        ((text, now_s),) = session.rows(f"SELECT {fingerprint_query(sqlite=sqlite)}, {{now}}")
        fingerprint, now_ms = fingerprint_of(text, sqlite=sqlite), round(1000 * now_s)
        query = f"""SELECT source, stamp, position, batch_stamp, tried_at FROM shadowq_outbox_streams
            WHERE destination = '{BINDING}'"""
        if not (found := session.rows(query)):
            insertion = f"""INSERT INTO shadowq_outbox_streams (destination, source, stamp, batch_stamp)
                VALUES ('{BINDING}', :cluster, 0, 0) ON CONFLICT (destination) DO NOTHING"""
            session.change(insertion, cluster=cluster)
            return self._bind(cluster)
        ((former, former_fingerprint, moved_ms, rebound_ms, heartbeat_s),) = found
        has_moved = former_fingerprint != fingerprint
        if former not in (cluster, self._bound.cluster):  # Otherwise this relay's own cluster was replaced.
            self._give_way(0 if has_moved else heartbeat_s, now_s)
        kept = Bound(cluster, now_ms if has_moved else moved_ms, rebound_ms)
        bound = kept if former == cluster else Bound(cluster, 0, now_ms)
        if former == cluster and not has_moved:
            return bound
        change = f"""UPDATE shadowq_outbox_streams SET source = :new, stamp = :fingerprint, position = :moved_ms,
            batch_stamp = :rebound_ms, tried_at = :now_s WHERE {_OWN_ROW} AND stamp = :former_fingerprint"""
        times = {"moved_ms": bound.moved_ms, "rebound_ms": bound.rebound_ms, "now_s": 0 if sqlite else now_s}
        if not session.change(
            change, new=cluster, fingerprint=fingerprint, cluster=former, former_fingerprint=former_fingerprint, **times
        ):
            return self._bind(cluster)
        if former != cluster and has_moved:
            session.change(f"DELETE FROM shadowq_outbox_streams WHERE destination NOT IN ('', '{BINDING}')")
            log.warning("%s is a copy of a database that feeds another cluster", session.database.name)
        return bound

    def _give_way(self, heartbeat_s: float, now_s: float) -> None:
        """A relay that has seen the other cluster's relays at work does not take over while they are restarted."""
        is_alive = abs(now_s - heartbeat_s) < ABANDONED_S
        self._is_second |= is_alive and self._others_heartbeat not in (0, heartbeat_s)
        if is_alive or self._is_second:
            self.is_refused, self._others_heartbeat = True, heartbeat_s
            remedy = "Give this worker no outbox. To change the cluster, stop the other's workers, and restart this one"
            raise OutboxError(f"outbox {self._session.database.name}: {ONE_CLUSTER}. {remedy}")
