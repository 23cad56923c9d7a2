"""Inserts rows, and finds those that still wait.

Invariant: a row leaves its table only after its queue has stored it. So a task that is looked for in the table first,
and then in the queue, cannot be missed.
"""

import contextlib
import hashlib
import os
import time
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from shadowq.outbox import schema
from shadowq.outbox.binding import Sender, log
from shadowq.outbox.database import VARIABLE, Database, OutboxError, database_at
from shadowq.outbox.relay import relay_now
from shadowq.outbox.session import Session
from shadowq.outbox.transactions import Transaction, django_app
from shadowq.protocol.option_validation import may_ask, with_options
from shadowq.protocol.relaying import Row, content_of, is_row_id
from shadowq.protocol.task_options import STATUS_RETENTION
from shadowq.settings import variable

RECENT_MAX: Final = 1_000
"""The process remembers the transactions of so many of its rows."""
_FILLED: Final = ("id", "destination", "body", "attributes", *schema.TEXTS)

used: dict[str, Database] = {}
"""These are the databases in which this process has inserted or relayed, by name."""
recent: dict[str, tuple[Database, str | None]] = {}
"""This has the database of each of the latest rows, and the id of its transaction in PostgreSQL."""
test_senders: list[Sender] = []
"""While a test's server or a drain runs, the last of these reaches it."""


class UncommittedError(OutboxError):
    """The task's transaction is still open or was rolled back, so to wait for the task would be in vain."""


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


def insert(transaction: Transaction, rows: Sequence[Row], alias: str = "") -> None:
    """The rows have passed ``check``. The errors of the application's database library pass through.

    An ``alias`` is an id that no row has, for which ``find`` raises UncommittedError as it does for these rows.
    """
    if transaction.execute is None:
        raise TypeError("this transaction is asynchronous: use asubmit, asend or apublish")
    for row in rows:
        transaction_id = transaction.execute(*_insertion(transaction, row))
        _remember(transaction.database, alias or row.id, transaction_id)


async def ainsert(transaction: Transaction, row: Row) -> None:
    if transaction.aexecute is None:
        insert(transaction, [row])
    else:
        _remember(transaction.database, row.id, await transaction.aexecute(*_insertion(transaction, row)))


def _insertion(transaction: Transaction, row: Row) -> tuple[str, dict[str, str]]:
    values = {name: value for name in _FILLED if (value := getattr(row, name))}
    statement = f"INSERT INTO shadowq_outbox ({', '.join(values)}) VALUES (:{', :'.join(values)})"
    return statement + (
        "" if transaction.database.sqlite else f" RETURNING CAST(pg_current_xact_id() AS text), {schema.WAKE}"
    ), values


def _remember(database: Database, row_id: str, transaction_id: str | None) -> None:
    used[database.name] = database
    recent[row_id] = database, transaction_id and str(int(transaction_id))  # SQL_ASCII makes it bytes.
    if len(recent) > 2 * RECENT_MAX:
        for old in list(recent)[:-RECENT_MAX]:
            recent.pop(old, None)


def configured(url: str = "") -> list[Database]:
    """Return the databases that a worker relays: that of the URL or else of VARIABLE, and Django's."""
    named = [database_at(url)] if (url := url or variable(VARIABLE)) else []
    return named + (django_app().databases() if django_app() else [])


def may_wait(task: str) -> bool:
    """Return whether a task with this id or name may be in an outbox that this process knows."""
    return bool((used or django_app() or variable(VARIABLE)) and is_row_id(task))


def find(row_id: str) -> Waiting | None:
    """Return the row if it still waits. Raises UncommittedError, and OutboxError."""
    database, transaction_id = recent.get(row_id, (None, None))
    if database is not None and database.is_busy is not None and database.is_busy():
        raise uncommitted(row_id)
    relay_for_test()
    for one in [database] if database else ({one.name: one for one in configured()} | used).values():
        try:
            with Session(one) as session:
                status = "SELECT pg_xact_status(CAST(:id AS xid8)) <> 'committed'"
                if transaction_id and not one.is_busy and session.rows(status, id=transaction_id)[0][0]:
                    raise uncommitted(row_id)
                query = "SELECT body, coalesce(error, '') FROM shadowq_outbox WHERE id = :id"
                for found in session.rows(query, id=row_id):
                    return Waiting(*found)
        except OutboxError as error:
            if database is not None:
                raise
            log.warning("cannot look for task %s: %s", row_id, error)
    return None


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
            if not (database.is_busy and database.is_busy()):
                has_sent |= relay_now(database, test_senders[-1], for_test=True)
        except OutboxError as error:  # It may be the database of an earlier test.
            log.warning("%s", error)
            used.pop(database.name, None)
    return has_sent
