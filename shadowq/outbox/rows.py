"""Inserts rows, and finds those that still wait.

Invariants: every insert goes through ``_statements``, into the table that relays read. A row leaves that table only
after its queue has stored it. So a task that is looked for in the table first, and then in the queue, cannot be missed.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import sqlite3
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import partial
from itertools import filterfalse
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from shadowq.outbox import schema, search_path
from shadowq.outbox.adapters import ENDED, Transaction, django_app
from shadowq.outbox.binding import Sender, log
from shadowq.outbox.call_targets import CallTarget, check_of
from shadowq.outbox.database import VARIABLE, Database, OutboxError, database_at
from shadowq.outbox.relay import relay_now
from shadowq.outbox.session import Session
from shadowq.protocol.batches import in_batches
from shadowq.protocol.limits import MIB
from shadowq.protocol.option_validation import may_ask, with_options
from shadowq.protocol.relaying import CLUSTER, Row, content_of, is_row_id
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.settings import variable

RECENT_MAX: Final = 1_000
"""The process remembers the transactions of so many of its rows."""
INSERT_ROWS_MAX, INSERT_BYTES_MAX = 1_000, 4 * MIB
"""These bound the rows of one statement. They are its only parameter, in JSON."""
LINGER_S: Final = 1.0
"""Looks at a table share a connection for this long."""
_FILLED: Final = ("id", "destination", "body", "attributes", *schema.TEXTS)
_CASTS: Final = {"id": "uuid", "attributes": "jsonb"}
_FROM_JSON: Final = {
    True: f"""{", ".join(f"json_extract(value, '$[{place}]')" for place in range(len(_FILLED)))}
        FROM json_each(:rows) ORDER BY key""",
    False: f"""{", ".join(f"CAST(value ->> {at} AS {_CASTS.get(name, 'text')})" for at, name in enumerate(_FILLED))}
        FROM jsonb_array_elements(CAST(CAST(:rows AS text) AS jsonb)) WITH ORDINALITY ORDER BY ordinality
        RETURNING CAST(pg_current_xact_id() AS text), {schema.WAKE}""",
}
"""These clauses unpack ``:rows``, for SQLite (True) and for PostgreSQL (False)."""

used: dict[str, Database] = {}
"""These are the databases in which this process has inserted or relayed, by name."""
recent: dict[str, tuple[Database, str | None]] = {}
"""This has the database of each of the latest rows, and the id of its transaction in PostgreSQL."""
test_senders: list[Sender] = []
"""While a test's server or a drain runs, the last of these reaches it."""
_tables: weakref.WeakKeyDictionary[Database, str] = weakref.WeakKeyDictionary()
"""This has the qualified name of the table, for each database of PostgreSQL in which this process has inserted."""
ordered: set[tuple[str, str]] = set()
"""These are the names of each database and FIFO destination for which this process has inserted."""
_sessions: dict[tuple[int, str, str], _SharedSession] = {}


class UncommittedError(OutboxError):
    """The task's transaction is still open or was rolled back, so to wait for the task would be in vain."""


class _SharedSession(Session):
    """It waits for locks as the application would. Its last user closes it, unless that is a forked process."""

    def __init__(self, database: Database) -> None:
        super().__init__(database, lock_wait_ms=0)
        self._opener_pid = os.getpid()

    def __del__(self, getpid: Callable[[], int] = os.getpid) -> None:
        if self._opener_pid == getpid():
            self.__exit__()


class Waiting(NamedTuple):
    """``error``: why the row's last attempt has failed, if it has."""

    body: str
    error: str


def new_id(bits: bytes = b"") -> str:
    """Return an id of the form ``relaying.ID_PATTERN``, made of 14 bytes, or else of the time and 64 random bits.

    Shards keep statuses sorted by id. Random ids touch a page for each task, which about triples the nodes' work.
    """
    digits = (bits or (time.time_ns() // 1_000_000).to_bytes(6) + os.urandom(8)).hex()
    return f"{digits[:8]}-{digits[8:12]}-8{digits[12:15]}-8{digits[15:18]}-{digits[18:28]}ff"


def id_for(name: str) -> str:
    """Return the id of the row for a task that has a framework's id."""
    return new_id(hashlib.sha256(name.encode()).digest())


def check(row: Row) -> None:
    """Raise InvalidMessageError if any queue would refuse the row."""
    if may_ask([content := content_of(row)]):
        with_options(
            content, {STATUS_RETENTION: "1"}, round(1000 * time.time()), fifo=row.destination.endswith(".fifo")
        )


def insert(transaction: Transaction, rows: Sequence[Row], target: CallTarget | None = None, alias: str = "") -> None:
    """The rows have passed ``check``. Raises OutboxError, and the errors of the application's database library.

    An ``alias`` is an id that no row has, for which ``find`` raises UncommittedError as it does for these rows.
    """
    if transaction.execute is None:
        raise TypeError("this transaction is asynchronous: use asubmit, asend or apublish")
    statements, answer = _statements(transaction, _addressed(transaction.database, rows, target), alias), None
    while step := statements.send(answer):
        answer = transaction.execute(*step)


async def ainsert(transaction: Transaction, rows: Sequence[Row], target: CallTarget | None = None) -> None:
    address = partial(_addressed, transaction.database, rows, target)
    rows = (
        await asyncio.to_thread(address) if target and check_of(transaction.database, target).may_block else address()
    )
    if transaction.aexecute is None:
        return insert(transaction, rows)
    statements, answer = _statements(transaction, rows), None
    while step := statements.send(answer):
        answer = await transaction.aexecute(*step)


def _addressed(database: Database, rows: Sequence[Row], target: CallTarget | None) -> Sequence[Row]:
    """Return the rows with their cluster's id. A test's server takes all rows."""
    if target is None or test_senders or database.is_busy:
        return rows
    (known := check_of(database, target)).require(database, target)
    tag = {CLUSTER: str(known.cluster)}
    return (
        [replace(row, attributes=json.dumps(json.loads(row.attributes) | tag, ensure_ascii=False)) for row in rows]
        if known.cluster
        else rows
    )


def _statements(
    transaction: Transaction, rows: Sequence[Row], alias: str = ""
) -> Generator[tuple[str, Mapping[str, object]] | None, Any]:
    """Yield each statement with its parameters, and take its answer. None follows the last."""

    def run(statement: str, **parameters: object) -> Generator[tuple[str, Mapping[str, object]], Any, Any]:
        answer = yield statement, parameters
        if transaction.has_ended():  # Another task or thread has ended it meanwhile.
            raise OutboxError(ENDED)
        return answer

    database = transaction.database
    if not database.sqlite and database not in _tables:
        _tables[database] = search_path.resolve_table(transaction, (yield from run(search_path.QUERY)))
    statement = f"INSERT INTO {table_of(database)} ({', '.join(_FILLED)}) SELECT {_FROM_JSON[database.sqlite]}"
    encoded = ((row, json.dumps([getattr(row, name) for name in _FILLED], ensure_ascii=False)) for row in rows)
    for batch in in_batches(encoded, lambda one: len(one[1].encode()), INSERT_ROWS_MAX, INSERT_BYTES_MAX):
        transaction_id = yield from run(statement, rows=f"[{','.join(text for _, text in batch)}]")
        used[database.name] = database
        for row, _ in batch:
            recent[alias or row.id] = database, transaction_id and str(int(transaction_id))  # SQL_ASCII gives bytes.
            if row.destination.endswith(".fifo"):
                ordered.add((database.name, row.destination))
    if len(recent) > 2 * RECENT_MAX:
        for old in list(recent)[:-RECENT_MAX]:
            recent.pop(old, None)
    yield None


def table_of(database: Database) -> str:
    return _tables.get(database, "shadowq_outbox")


def session_of(database: Database) -> Session:
    """To connect to PostgreSQL takes many times as long as a look. The session closes when nobody refers to it."""
    if database.sqlite or database.is_busy:
        return _SharedSession(database)
    if (session := _sessions.get(key := (os.getpid(), database.name, table_of(database)))) is None:
        session = _sessions[key] = _SharedSession(database)
        (timer := threading.Timer(LINGER_S, _sessions.pop, (key, None))).daemon = True
        timer.start()
    return session


def is_busy(database: Database) -> bool:
    """A test may have closed the connection that it has lent."""
    with contextlib.suppress(sqlite3.ProgrammingError):
        return bool(database.is_busy and database.is_busy())
    return False


async def in_thread[T](call: Callable[[], T]) -> T:
    """A connection of sqlite3 that a test lends is bound to this thread. Those of Django are not."""
    is_bound = any(one.is_busy for one in used.copy().values()) and not django_app()
    return call() if is_bound else await asyncio.to_thread(call)


def configured(url: str = "") -> list[Database]:
    """Return the databases that a worker relays: that of the URL or else of VARIABLE, and Django's."""
    named = [database_at(url)] if (url := url or variable(VARIABLE)) else []
    return named + (django_app().databases() if django_app() else [])


def may_wait(task: str) -> bool:
    """Return whether a task with this id or name may be in an outbox that this process knows."""
    return knows_outbox() and bool(is_row_id(task))


def knows_outbox() -> bool:
    return bool(used or django_app() or variable(VARIABLE))


def find(row_id: str) -> Waiting | None:
    """Return the row if it still waits. Raises UncommittedError, and OutboxError."""
    database, transaction_id = recent.get(row_id, (None, None))
    if database is not None and is_busy(database):
        raise uncommitted(row_id)
    relay_for_test()
    for one in [database] if database else ({one.name: one for one in configured()} | used).values():
        try:
            session, status = session_of(one), "SELECT pg_xact_status(CAST(:id AS xid8)) <> 'committed'"
            if transaction_id and not one.is_busy and session.rows(status, id=transaction_id)[0][0]:
                raise uncommitted(row_id)
            for found in session.rows(
                f"SELECT body, coalesce(error, '') FROM {table_of(one)} WHERE id = :id", id=row_id
            ):
                return Waiting(*found)
        except OutboxError as error:
            if database is not None:
                raise
            log.warning("cannot look for task %s: %s", row_id, error)
    return None


def body_in(transaction: Transaction, row_id: str) -> str | None:
    """Return the body of a row as this transaction sees it."""
    query = f"SELECT max(body) FROM {table_of(transaction.database)} WHERE id = :id"
    return transaction.execute(query, {"id": row_id}) if transaction.execute else None


def uncommitted(row_id: str) -> UncommittedError:
    return UncommittedError(f"task {row_id} is not committed: wait for it after its transaction, or bypass the outbox")


@contextlib.contextmanager
def testing(send: Sender) -> Iterator[None]:
    test_senders.append(send)
    try:
        yield
    finally:
        test_senders.remove(send)


def relay_for_test() -> bool:
    """Send what this process has inserted, if a test's server or a drain runs. Return whether any rows were sent."""
    has_sent = False
    for database in list(used.values()) if test_senders else ():
        try:
            if not is_busy(database):
                has_sent |= relay_now(database, test_senders[-1], for_test=True)
        except OutboxError as error:  # It may be the database of an earlier test.
            log.warning("%s", error)
            used.pop(database.name, None)
    return has_sent


def unsent_in_test() -> dict[str, str]:
    """Relay, and describe each row that stays behind in the databases that the test has used, by its id."""
    relay_for_test()
    unsent: dict[str, str] = {}
    for database in filterfalse(is_busy, list(used.values())):
        query = f"SELECT CAST(id AS text), destination, error FROM {table_of(database)} ORDER BY position"
        with contextlib.suppress(OutboxError):  # The test has removed its database.
            unsent |= {one: f"{to}: {error or 'it still waits'}" for one, to, error in session_of(database).rows(query)}
    return unsent
