"""Django's databases and transactions, as the outbox needs them. To import this module turns the outbox on.

Model: a transaction belongs to a thread. Django hides it from an event loop, and a forked process has only its copy.
Invariant: a call within such a transaction raises. It neither goes around it, nor uses the connection of another.
"""

import asyncio
import contextlib
import contextvars
import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from functools import partial
from importlib import import_module
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.backends.signals import connection_created
from django.utils.connection import ConnectionProxy

from shadowq.outbox.adapters import FORKED, Transaction
from shadowq.outbox.database import LIBPQ_TIMEOUTS, Database, OutboxError, in_percent_style

APP: Final = "shadowq_outbox"
_REMEDY: Final = "Choose a database with outbox.using(connections[ALIAS]), or send at once with outbox.bypass()"

_asgiref = import_module("asgiref.sync")  # It comes with Django.
in_its_thread = _asgiref.sync_to_async
migrating: set[str] = set()
"""These are the aliases on which ``migrate`` runs."""
calling_back: set[Any] = set()
"""These connections run the callbacks of a commit."""
_opened: weakref.WeakKeyDictionary[threading.Thread, weakref.WeakSet[Any]] = weakref.WeakKeyDictionary()
_of_parent: list[Any] = []
"""These are the drivers' connections on which this process has inherited a transaction."""


def runs_tests() -> bool:
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def is_shadowq(broker_url: Any) -> bool:
    return str(broker_url[0] if isinstance(broker_url, list | tuple) else broker_url).startswith("shadowq")


def allows_tables(connection: Any) -> bool:
    return connection.vendor in ("postgresql", "sqlite") and bool(router.allow_migrate(connection.alias, APP))


def has_outbox(connection: Any) -> bool:
    return _has_outbox(connection.alias, *router.routers)


@functools.cache
def _has_outbox(alias: str, *_routers: object) -> bool:
    """A router may answer for the request's tenant. In a new thread, it answers as it does to a relay."""
    return _in_new_thread(lambda: allows_tables(connections[alias]))


def _in_new_thread[T](call: Callable[[], T]) -> T:
    """An executor would refuse this once the main thread has ended."""

    def run() -> None:
        try:
            outcome.set_result(call())
        except BaseException as error:
            outcome.set_exception(error)

    outcome = Future[T]()
    threading.Thread(target=contextvars.Context().run, args=[run], daemon=True).start()
    return outcome.result()


def databases() -> list[Database]:
    return [_database_of(one) for one in connections.all() if has_outbox(one)]


def in_transaction() -> list[Any]:
    """A migration of a database without an outbox sends at once, as it did before the project had one."""
    opened = filter(_is_in_transaction, connections.all())
    return [one for one in opened if one.alias not in migrating or has_outbox(one)]


def is_open(*, only_blocks: bool) -> bool:
    if opened := in_transaction():
        return any(one.in_atomic_block or not only_blocks for one in opened)
    return bool(_calling_back()) or _hides_transaction(can_wait=False)


def open_transaction() -> Transaction | None:
    """Return the transaction of this thread, if it has one. Raises ImproperlyConfigured if that is not clear."""
    if not (opened := in_transaction()):
        refuse_hidden_transaction(can_wait=False)
        return next((transaction_of(one)._replace(is_over=True) for one in _calling_back()), None)
    if len(usable := [one for one in opened if has_outbox(one)]) > 1:
        raise ImproperlyConfigured(f"{' and '.join(one.alias for one in usable)} each have a transaction. {_REMEDY}")
    return transaction_of((usable or opened)[0])


def _calling_back() -> list[Any]:
    return [one for one in connections.all() if one in calling_back and has_outbox(one)] if calling_back else []


def refuse_hidden_transaction(*, can_wait: bool) -> None:
    if _hides_transaction(can_wait=can_wait):
        raise SynchronousOnlyOperation(
            "This call cannot reach the transaction around its event loop. Start the loop with async_to_sync, and use "
            "asubmit, aenqueue, asend or sync_to_async. Or send at once with outbox.bypass()"
        )


def _hides_transaction(*, can_wait: bool) -> bool:
    """A call that ``can_wait`` reaches the thread that has called ``async_to_sync``, but not the loop's own thread."""
    if asyncio._get_running_loop() is None:
        return False
    threads, caller = [threading.current_thread()], getattr(_asgiref.AsyncToSync.executors, "current", None)
    if not (can_wait or getattr(caller, "_broken", True)):
        threads.append(caller._work_thread)  # type: ignore[union-attr]
    return any(_is_in_transaction(one) for thread in threads for one in _opened.get(thread, ()) if one.connection)


def default_transaction() -> Transaction:
    if _is_in_transaction(connections[DEFAULT_DB_ALIAS]):
        raise TypeError("send and publish cannot bypass the outbox: call them outside the transaction")
    return transaction_of(connections[DEFAULT_DB_ALIAS])


def resolved(connection: Any) -> Any:
    """The proxy django.db.connection would stand for another connection in another thread."""
    return connections[connection.alias] if isinstance(connection, ConnectionProxy) else connection


def transaction_of(connection: Any) -> Transaction:
    def execute(statement: str, parameters: Mapping[str, object]) -> Any:
        if has_ended():  # The row would commit by itself. The caller learns of the end.
            return None
        with connection.cursor() as cursor:
            cursor.execute(in_percent_style(statement), parameters)
            return cursor.fetchone()[0] if cursor.description else None

    def has_ended() -> bool:
        return bool(outermost != connection.atomic_blocks[:1])

    given, connection = resolved(connection), connections[connection.alias]
    if given is not connection and given.in_atomic_block:
        raise OutboxError("this call's transaction belongs to another thread: make the call there, or in sync_to_async")
    outermost = connection.atomic_blocks[:1]
    if connection.connection in _of_parent:
        raise OutboxError(FORKED)
    if not has_outbox(connection):
        raise ImproperlyConfigured(f"The database {connection.alias} has no outbox. {_REMEDY}")
    return Transaction(_database_of(connection), execute, in_its_thread(execute), has_ended, connects_like_relays=True)


def _note_thread(connection: Any, **_: object) -> None:
    _opened.setdefault(threading.current_thread(), weakref.WeakSet()).add(connection)


def _after_fork() -> None:
    opened = _opened.get(threading.current_thread(), ())
    _of_parent.extend(one.connection for one in opened if one.connection and _is_in_transaction(one))


connection_created.connect(_note_thread)
for _early in connections.all(initialized_only=True):
    _note_thread(_early)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


def _is_in_transaction(connection: Any) -> bool:
    """The blocks in which a TestCase runs do not count, so that code behaves in a test as it does in production."""
    if connection.atomic_blocks:
        return not all(block._from_testcase for block in connection.atomic_blocks)
    return not (connection.autocommit if connection.connection else connection.settings_dict["AUTOCOMMIT"])


def _database_of(connection: Any) -> Database:
    name, sqlite = f"django/{connection.alias}", connection.vendor == "sqlite"
    in_test_case = any(block._from_testcase for block in connection.atomic_blocks)
    if in_test_case or (sqlite and connection.is_in_memory_db()):
        return Database(name, sqlite, partial(_borrow, connection), partial(_is_in_transaction, connection))
    return _database_at(connection.alias, connection.settings_dict["NAME"], sqlite=sqlite)


@functools.cache
def _database_at(alias: str, _name: object, *, sqlite: bool) -> Database:
    """All threads share it, and so what is known of its table. Tests give an alias another database."""
    return Database(f"django/{alias}", sqlite, partial(_connect, alias))


def _borrow(connection: Any) -> contextlib.nullcontext[Any]:
    if connection.connection is None:
        connection.ensure_connection()
    return contextlib.nullcontext(connection.connection)


@contextlib.contextmanager
def _connect(alias: str) -> Iterator[Any]:
    """The connection takes no place in Django's pool, and belongs to no thread."""
    own = connections.create_connection(alias)
    options = {name: value for name, value in own.settings_dict["OPTIONS"].items() if name != "pool"}
    options = options if own.vendor == "sqlite" else LIBPQ_TIMEOUTS | options
    own.settings_dict = own.settings_dict | {"AUTOCOMMIT": True, "OPTIONS": options}
    own.inc_thread_sharing()
    _in_new_thread(own.ensure_connection)  # Django refuses to connect where an event loop runs.
    try:
        yield own.connection
    finally:
        own.connection.close()
