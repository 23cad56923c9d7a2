"""A transaction of SQLAlchemy, psycopg, sqlite3 or Django, in the one form that the outbox uses.

Invariant: a call raises rather than insert into a transaction that nobody will commit. That is one on a closed session,
on a connection that is back in its pool, or on a connection of the parent process.
"""

import contextlib
import functools
import os
import sqlite3
import sys
import weakref
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from shadowq.outbox.database import Database, OutboxError, database_at, in_percent_style, postgresql, sqlite_file
from shadowq.protocol.errors import ConfigError

_REMEDY: Final = "Give this call a transaction of its own, or send it at once with outbox.bypass()"
ENDED: Final = f"this call has outlived the block or session of its transaction. {_REMEDY}"
FORKED: Final = f"this process was forked within a transaction, which belongs to its parent. {_REMEDY}"

_databases: weakref.WeakKeyDictionary[Any, Database] = weakref.WeakKeyDictionary()
"""This has the database of each engine of SQLAlchemy, and of each connection of psycopg."""
_logins: weakref.WeakKeyDictionary[object, Database] = weakref.WeakKeyDictionary()
"""This has the login of each asynchronous engine's newest connection, by the ``connect`` of the engine's database."""
_seen: weakref.WeakKeyDictionary[Any, object] = weakref.WeakKeyDictionary()
"""This has the ``_life`` in which each session or connection was last seen, or FORKED if it is the parent's."""


class Transaction(NamedTuple):
    """``execute`` runs a statement with parameters such as ``:name``, and returns what it has selected first, if any.

    With an asynchronous connection, only ``aexecute`` works. ``has_ended`` tells whether its owner has left it since.
    If it ``is_over``, the caller is a callback of its commit, and each statement commits by itself.
    """

    database: Database
    execute: Callable[[str, Mapping[str, object]], Any] | None
    aexecute: Callable[[str, Mapping[str, object]], Awaitable[Any]] | None = None
    has_ended: Callable[[], bool] = bool
    is_over: bool = False
    connects_like_relays: bool = False


def note(given: object) -> None:
    """Remember a session or connection that later calls will be given, to tell then whether it was closed or forked."""
    watch_sessions()
    if not is_scoped(given) and {"sqlalchemy", "psycopg"} & libraries_of(given):
        _seen.setdefault(getattr(given, "sync_session", given), _life(given))


def watch_sessions() -> None:
    """Remember each session of SQLAlchemy that begins a transaction, since a call may be given it only once closed."""
    if session := getattr(sys.modules.get("sqlalchemy.orm"), "Session", None):
        _listen_to(session)


@functools.cache
def _listen_to(kind: type) -> None:
    def begun(session: Any, transaction: Any) -> None:
        if transaction.parent is None:
            _seen[session] = _life(session)

    sys.modules["sqlalchemy.event"].listen(kind, "after_transaction_create", begun)


def django_app() -> Any:
    """Return the module that knows Django's transactions, if the application has installed it, or else None."""
    return sys.modules.get("shadowq.contrib.django.outbox.connections")


def is_scoped(given: object) -> bool:
    return "sqlalchemy" in libraries_of(given) and hasattr(given, "session_factory")


def _life(given: Any) -> object:
    """A closed session of SQLAlchemy would silently begin anew. Only its new identity map tells that it was closed."""
    return getattr(given, "identity_map", None)


def is_in_progress(given: Any) -> bool:
    with contextlib.suppress(AttributeError, sqlite3.ProgrammingError):
        if "psycopg" in libraries_of(given):
            return getattr(given, "connection", given).info.transaction_status.name not in ("IDLE", "UNKNOWN")
        return bool(state() if callable(state := given.in_transaction) else state)
    return False


def _require_owner(given: Any) -> None:
    watch_sessions()
    given = getattr(given, "sync_session", given)
    if (seen := _seen.get(given, life := _life(given))) is FORKED:
        raise OutboxError(FORKED)
    if getattr(given, "_pool", True) is None or (seen is not life and not is_in_progress(given)):
        raise OutboxError(f"{ENDED}. After close() or expunge_all(), call the session's begin() first")
    _seen[given] = life


def _after_fork() -> None:
    """A session without a transaction has no connection."""
    _seen.update({one: FORKED for one in list(_seen) if _life(one) is None or is_in_progress(one)})


def libraries_of(given: Any) -> set[str]:
    return _libraries_of_class(given.__class__)


@functools.cache
def _libraries_of_class(kind: type) -> set[str]:
    return {base.__module__.partition(".")[0] for base in kind.__mro__}


def transaction_of(given: Any) -> Transaction:
    libraries = libraries_of(given)
    if "sqlalchemy" in libraries:
        return _of_sqlalchemy(given() if is_scoped(given) else given)
    if "django" in libraries and django_app():
        return django_app().transaction_of(given)  # type: ignore[no-any-return]
    if isinstance(given, sqlite3.Connection):
        return Transaction(_database_of_sqlite(given), partial(_execute, given))
    if "psycopg" in libraries and hasattr(connection := getattr(given, "connection", given), "pgconn"):
        for one in {given, connection}:
            _require_owner(one)
        if connection not in _databases:
            _databases[connection] = _database_of_driver(connection)
        if isinstance(connection, sys.modules["psycopg"].AsyncConnection):
            return Transaction(_databases[connection], None, partial(_aexecute, connection))
        return Transaction(_databases[connection], partial(_execute, connection))
    raise TypeError(
        "a transaction is False, or a session or connection of SQLAlchemy, psycopg 3 or sqlite3, not "
        f"{type(given)}. Django's connections need the app shadowq.contrib.django.outbox"
    )


def _execute(connection: Any, statement: str, parameters: Mapping[str, object]) -> Any:
    if isinstance(connection, sqlite3.Connection):
        return connection.execute(statement, parameters).close()
    with _cursor(connection, "Cursor") as cursor:
        return cursor.execute(in_percent_style(statement), parameters).fetchone()


async def _aexecute(connection: Any, statement: str, parameters: Mapping[str, object]) -> Any:
    async with _cursor(connection, "AsyncCursor") as cursor:
        return await (await cursor.execute(in_percent_style(statement), parameters)).fetchone()


def _cursor(connection: Any, kind: str) -> Any:
    """The application's own factory may make cursors that take no named parameters."""
    psycopg = sys.modules["psycopg"]
    factory = getattr(psycopg, kind) if "Raw" in connection.cursor_factory.__name__ else connection.cursor_factory
    return factory(connection, row_factory=psycopg.rows.scalar_row)


def _database_of_sqlite(connection: Any) -> Database:
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.row_factory = None
        path = cursor.execute("PRAGMA database_list").fetchone()[2]
    borrow = partial(contextlib.nullcontext, connection)
    return (
        sqlite_file(path)
        if path
        else Database(f"memory-{id(connection):x}", True, borrow, lambda: connection.in_transaction)
    )


def _database_of_driver(connection: Any) -> Database:
    """The result logs in like this connection of psycopg or asyncpg, and checks the server as strictly."""
    if hasattr(connection, "pgconn"):
        return postgresql(**connection.info.get_parameters(), password=connection.info.password)
    login, address = connection._params, connection._addr
    host, port = address.split("/.s.PGSQL.") if isinstance(address, str) else address
    mode = "prefer"
    if login.ssl and login.sslmode.name not in ("allow", "prefer"):
        mode = "verify-full" if login.ssl.check_hostname else "verify-ca" if login.ssl.verify_mode else "require"
    password = login.password if isinstance(login.password, str) else None
    return postgresql(host=host, port=port, dbname=login.database, user=login.user, password=password, sslmode=mode)


def _of_sqlalchemy(given: Any) -> Transaction:
    def execute(statement: str, parameters: Mapping[str, object]) -> Any:
        result = given.execute(text(statement), parameters)
        return result.scalar() if result.returns_rows else None

    async def aexecute(statement: str, parameters: Mapping[str, object]) -> Any:
        connection = await given.connection() if is_session else given
        result = await connection.execute(text(statement), parameters)
        if engine.dialect.name == "postgresql" and __name__ not in connection.info:
            with contextlib.suppress(AttributeError, ConfigError):  # The driver is unknown, or psycopg is missing.
                driver = connection.sync_connection.connection.driver_connection
                connection.info[__name__] = _logins[database.connect] = _database_of_driver(driver)
        return result.scalar() if result.returns_rows else None

    if not hasattr(given, "execute"):
        raise TypeError(f"a transaction of SQLAlchemy is a session or connection, not {type(given).__name__}")
    _require_owner(given)
    text, is_async = sys.modules["sqlalchemy"].text, ".asyncio." in type(given).execute.__module__
    life, is_session = _life(given), hasattr(given, "get_bind")
    bound = given.get_bind() if is_session else given
    engine = getattr(bound.engine, "sync_engine", bound.engine)
    if engine.dialect.name not in ("postgresql", "sqlite"):
        raise ConfigError(f"outbox: it needs PostgreSQL or SQLite, not {engine.dialect.name}")
    if engine.dialect.name == "sqlite" and not is_async:
        connection = given.connection() if is_session else given
        return Transaction(_database_of_sqlite(connection.connection.driver_connection), execute)
    if engine not in _databases:
        _databases[engine] = _database_of_engine(engine, is_async=is_async)
    database = _databases[engine]
    found = Transaction(database, None, aexecute) if is_async else Transaction(database, execute)
    return found._replace(has_ended=lambda: _life(given) is not life)


def _database_of_engine(engine: Any, *, is_async: bool) -> Database:
    """An engine's URL may not be all that it takes to connect.

    A synchronous engine makes the connection itself, outside its pool. An asynchronous one needs its event loop for
    that, so the login of its newest connection is repeated.
    """
    url, reference = engine.url, weakref.ref(engine)

    @contextlib.contextmanager
    def connect() -> Iterator[Any]:
        if is_async or (alive := reference()) is None:
            plain = url.difference_update_query(["prepared_statement_cache_size"]).render_as_string(hide_password=False)
            with (_logins.get(connect) or database_at(plain)).connect() as connection:
                yield connection
        else:
            (pooled := alive.pool.recreate().connect()).commit()  # An event's handler may have begun a transaction.
            pooled.driver_connection.autocommit, connection = True, pooled.driver_connection
            try:
                yield connection
            finally:
                pooled.invalidate()

    name = f"postgresql://{url.host or ''}:{url.port or ''}/{url.database}"
    return sqlite_file(url.database or "") if engine.dialect.name == "sqlite" else Database(name, False, connect)


watch_sessions()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
