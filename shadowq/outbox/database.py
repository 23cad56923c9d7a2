"""A database with an outbox, and how to make a connection to it that is not the application's."""

import contextlib
import functools
import re
import sqlite3
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, unquote

from shadowq.protocol.errors import ConfigError, ShadowQError

VARIABLE: Final = "SHADOWQ_OUTBOX"
SILENCE_S: Final = 10
"""A connection to PostgreSQL is given up when its server has not answered for about this long."""
LIBPQ_TIMEOUTS: Final = {
    "connect_timeout": SILENCE_S,
    "keepalives_idle": SILENCE_S,
    "tcp_user_timeout": 1000 * SILENCE_S,
}

_host_and_port = re.compile(r"\[?([^:/]+|[0-9A-Fa-f:]+(?=\]))\]?:(\d+)").fullmatch


class OutboxError(ShadowQError):
    """The outbox cannot do what a call asks, for example because its database cannot be used."""


@dataclass(frozen=True)
class Database:
    """``name`` has no secret. ``connect`` gives a DB-API connection, which for PostgreSQL is in autocommit mode.

    Only tests have ``is_busy``. Their rows are visible to one connection alone, which ``connect`` then borrows, and
    this tells whether the application has a transaction on it.
    """

    name: str
    sqlite: bool
    connect: Callable[[], contextlib.AbstractContextManager[Any]]
    is_busy: Callable[[], bool] | None = None


def database_at(url: str) -> Database:
    """Take a URL as libpq or SQLAlchemy writes it. Raises ConfigError."""
    scheme, _, rest = url.partition("://")
    if (kind := scheme.partition("+")[0]) == "sqlite" and rest.startswith("/"):
        return sqlite_file(rest[1:].partition("?")[0])
    if kind not in ("postgresql", "postgres"):
        raise ConfigError("outbox: write postgresql://USER:PASSWORD@HOST/DATABASE, or sqlite:///FILE")
    rest = re.sub(r"(?<=[?&])ssl=", "sslmode=", rest)  # That is asyncpg's name.
    try:
        database = postgresql(**_psycopg().conninfo.conninfo_to_dict(f"postgresql://{_with_host_lists(rest)}"))
    except _psycopg().Error, UnicodeError:  # The error may quote the password.
        raise ConfigError("outbox: the URL has a part or parameter that PostgreSQL's client does not know") from None
    if "@" in database.name:  # A part of the password was taken for the host or the database.
        raise ConfigError("outbox: in the URL's user and password, write %40 for @, and %2F for /")
    return database


def _with_host_lists(url: str) -> str:
    """SQLAlchemy writes ``?host=a:5432&host=b:5433``, where libpq wants ``?host=a,b&port=5432,5433``."""
    start, _, query = url.partition("?")
    hosts = [unquote(one.removeprefix("host=")) for one in query.split("&") if one.startswith("host=")]
    pairs = [found.groups() if (found := _host_and_port(one)) else (one, "") for one in hosts]
    if len(pairs) < 2 and not any(port for _, port in pairs):
        return url
    names, ports = (quote(",".join(one), safe=",") for one in zip(*pairs, strict=True))
    others = [one for one in query.split("&") if not one.startswith("host=")]
    return f"{start}?" + "&".join([f"host={names}", *[f"port={ports}"] * bool(ports.strip(",")), *others])


def postgresql(**parameters: Any) -> Database:
    def connect() -> contextlib.closing[Any]:
        return contextlib.closing(_psycopg().connect(autocommit=True, prepare_threshold=None, **settings))

    primary = {"target_session_attrs": "read-write"} if "," in parameters.get("host", "") else {}
    settings = LIBPQ_TIMEOUTS | primary | parameters | {"client_encoding": "utf8"}
    return Database(
        "postgresql://{}:{}/{}".format(*(settings.get(key, "") for key in ("host", "port", "dbname"))), False, connect
    )


def sqlite_file(path: str) -> Database:
    if path in ("", ":memory:"):
        raise ConfigError("outbox: no relay could reach this SQLite database in memory: use a file")
    uri = Path(path).absolute().as_uri()

    def connect() -> contextlib.closing[Any]:
        return contextlib.closing(sqlite3.connect(f"{uri}?mode=rw", uri=True, check_same_thread=False))

    return Database(uri, True, connect)


def _psycopg() -> Any:
    try:
        return import_module("psycopg")
    except ImportError:
        raise ConfigError('outbox: PostgreSQL needs psycopg 3: pip install "psycopg[binary]"') from None


@functools.cache
def in_percent_style(statement: str) -> str:
    """Turn ``:name`` into ``%(name)s``, as psycopg and Django want it."""
    return re.sub(r":(\w+)", r"%(\1)s", statement)
