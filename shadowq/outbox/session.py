"""A connection to an outbox's database that the application does not notice.

Invariants: each statement is a transaction by itself, and takes one round trip. So a frozen process locks no row or
table, and PgBouncer's transaction mode works. A statement runs as READ COMMITTED, gives way to the locks of others,
and has a deadline on both sides of the connection.

A healthy outbox is empty whenever PostgreSQL analyzes it, so its statistics mislead. Therefore scans of whole tables
and sorts are turned off, and each statement is written so that only one index fits it.
"""

import contextlib
import math
import os
import re
import selectors
import socket
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Any, Final, Self

from shadowq.outbox import schema
from shadowq.outbox.database import SILENCE_S, Database, OutboxError, in_percent_style

LOCK_WAIT_MS: Final = 100
"""This is well below PostgreSQL's ``deadlock_timeout``, so the relay loses any deadlock."""
WATCH_S: Final = 1.0
CREATE_TABLES: Final = "Check the role's search_path, or create the tables with shadowq outbox sql"

_SETTINGS: Final = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;" + "".join(
    f"SET LOCAL {name} = off;"
    for name in ("enable_seqscan", "enable_bitmapscan", "enable_sort", "enable_incremental_sort", "jit")
)
_is_missing = re.compile(r"no such table|relation .* does not exist").match


class LockedError(OutboxError):
    """Somebody else holds a lock that the statement needs."""


class MissingTableError(OutboxError):
    """The outbox's tables were not created, or are not on the search path."""


class EncodingError(OutboxError):
    """A text in the database has bytes that its encoding cannot turn into Unicode."""


def words(*, sqlite: bool) -> dict[str, str]:
    """Return the parts of statements that differ between the databases. ``:ids`` is a JSON array."""
    common = {"now": schema.now(sqlite=sqlite), "size": schema.size(sqlite=sqlite)}
    if sqlite:
        return common | {
            "has_id": "id IN (SELECT value FROM json_each(:ids))",
            "skip_locked": "",
            "address": "rowid",
            "group_bytes": "CAST(group_id AS blob)",
            "given_group": "CAST(:group AS text)",
        }
    return common | {
        "has_id": "id = ANY(ARRAY(SELECT CAST(value AS uuid) FROM json_array_elements_text(CAST(:ids AS json))))",
        "skip_locked": "FOR UPDATE SKIP LOCKED",
        "address": "ctid",
        "group_bytes": "convert_to(group_id, getdatabaseencoding())",
        "given_group": "convert_from(:group, getdatabaseencoding())",
    }


class _Deadline:
    """Cuts a connection at the time ``at_s``. TCP's timeouts do not help if a proxy acknowledges."""

    at_s = math.inf

    @contextlib.contextmanager
    def watching(self, descriptor: int) -> Iterator[None]:
        def watch() -> None:
            with own, contextlib.suppress(OSError):
                while not ended.wait(WATCH_S):
                    if time.monotonic() > self.at_s:
                        own.shutdown(socket.SHUT_RDWR)

        ended, own = threading.Event(), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM)
        threading.Thread(target=watch, name="shadowq-deadline", daemon=True).start()
        try:
            yield
        finally:
            ended.set()


class Session:
    """One connection, which is opened when needed and again after an error. Threads may share it.

    A statement has parameters such as ``:name``, and ``words`` such as ``{now}``. Its methods raise OutboxError.
    ``generation`` rises when the connection is lost or given up, since the next may lead to another database.
    """

    def __init__(self, database: Database, patience_s: float = SILENCE_S, lock_wait_ms: int = LOCK_WAIT_MS) -> None:
        self._lock_wait_ms = lock_wait_ms
        self.database, self.patience_s, self.generation = database, patience_s, 0
        self._lock = threading.RLock()
        self._opened = contextlib.ExitStack()
        self._connection: Any = None
        self._is_closed = False
        self._deadline = _Deadline()
        self._words = words(sqlite=database.sqlite)
        self._is_own_postgresql = not (database.sqlite or database.is_busy)
        if database.sqlite and not database.is_busy:
            with _forking:
                _of_sqlite.add(self)

    def rows(self, statement: str, **parameters: object) -> list[Any]:
        with self._executed(statement, parameters) as cursor:
            return list(cursor.fetchall())

    def now_ms(self) -> int:
        """Return the database's time."""
        return round(1000 * float(self.rows("SELECT {now}")[0][0]))

    @contextlib.contextmanager
    def patient(self, patience_s: float) -> Iterator[None]:
        """Give this thread's statements another deadline. Those of other threads wait meanwhile."""
        with self._lock:
            usual_s, self.patience_s = self.patience_s, patience_s
            try:
                yield
            finally:
                self.patience_s = usual_s

    def change(self, statement: str, **parameters: object) -> int:
        """Return how many rows it has changed."""
        with self._executed(statement, parameters) as cursor:
            return int(cursor.rowcount)

    @contextlib.contextmanager
    def _executed(self, statement: str, parameters: dict[str, object]) -> Iterator[Any]:
        statement, sqlite = statement.format_map(self._words), self.database.sqlite
        if self._is_own_postgresql:
            timeout = f"SET LOCAL statement_timeout = {round(1000 * self.patience_s)};"
            statement = f"{_SETTINGS}{timeout}SET LOCAL lock_timeout = {self._lock_wait_ms};{statement}"
        with self._connected() as connection:
            commits, is_psycopg_3 = sqlite and not connection.in_transaction, hasattr(connection, "pgconn")
            psycopg: Any = sys.modules.get("psycopg")
            # Only a cursor that binds on the client can send several statements at once.
            made = psycopg.ClientCursor(connection, row_factory=psycopg.rows.tuple_row) if is_psycopg_3 else None
            with contextlib.closing(made or connection.cursor()) as cursor:
                cursor.execute(statement if sqlite else in_percent_style(statement), parameters)
                while is_psycopg_3 and cursor.nextset():
                    pass
                yield cursor
            if commits:
                connection.commit()

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Any]:
        with self._lock:
            try:
                if self._is_closed:
                    raise ConnectionError("the connection was closed")
                if self._connection is None:
                    self._connect()
                self._deadline.at_s = time.monotonic() + self.patience_s + WATCH_S
                yield self._connection
            except Exception as error:  # Each driver has errors of its own.
                raise self._failure(error) from error
            finally:
                self._deadline.at_s = math.inf

    def _failure(self, error: Exception) -> OutboxError:
        """psycopg 2 calls PostgreSQL's code ``pgcode``."""
        cause, kind = str(error).strip().partition("\n")[0], OutboxError
        code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
        if code == "55P03":
            kind = LockedError
        elif cause == "database is locked":
            kind = LockedError
            self._close()  # That ends the transaction which sqlite3 has begun.
        elif code in ("22021", "22P05") or cause.startswith("Could not decode"):
            kind = EncodingError
        else:
            self.disconnect()
        if _is_missing(cause):
            cause, kind = f"{cause}. {CREATE_TABLES}", MissingTableError
        if time.monotonic() > self._deadline.at_s:
            cause = f"it has not answered for {self.patience_s:.0f} s"
        return kind(f"outbox {self.database.name}: {cause}")

    def _connect(self) -> None:
        self._connection = self._opened.enter_context(self.database.connect())
        if self._is_own_postgresql:
            self._opened.enter_context(self._deadline.watching(self._connection.fileno()))

    def server_pid(self) -> int:
        """Return the process id that the server has named when it was connected. A pooler makes one up."""
        with self._connected() as connection:
            return int(connection.info.backend_pid)

    def is_notified(self, timeout_s: float) -> bool:
        """Wait for a notification, and consume all that have come. Meanwhile no statement can run."""
        with self._connected() as connection:
            if hasattr(connection, "pgconn"):
                return bool(list(connection.notifies(timeout=timeout_s, stop_after=1)))
            with selectors.DefaultSelector() as selector:
                selector.register(connection, selectors.EVENT_READ)
                if not connection.notifies and selector.select(timeout_s):
                    connection.poll()
            notified, connection.notifies = connection.notifies, []
            return bool(notified)

    def disconnect(self) -> None:
        with self._lock:
            self.generation += 1
            self._close()

    def _close(self) -> None:
        self._connection = None
        with contextlib.suppress(Exception):
            self._opened.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed = True
        if self._lock.acquire(timeout=WATCH_S):  # A statement may hang.
            self.disconnect()
            self._lock.release()


_of_sqlite: weakref.WeakSet[Session] = weakref.WeakSet()
_forking = threading.RLock()
_paused = contextlib.ExitStack()


def _close_for_fork() -> None:
    """A child that inherits an open connection of SQLite may find the database locked for ever."""
    _forking.acquire()
    for session in list(_of_sqlite):
        _paused.enter_context(session._lock)
        session._close()


def _resume_after_fork() -> None:
    _paused.close()
    _forking.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_close_for_fork, after_in_parent=_resume_after_fork, after_in_child=_resume_after_fork)
