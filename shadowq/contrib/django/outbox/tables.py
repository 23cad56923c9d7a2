"""Creates, empties and drops the outbox's tables.

Invariants: the tables exist before any migration runs, since that may enqueue a task. A ``migrate`` with nothing to do
writes nothing, and one that finds the tables does not lock them.
"""

from typing import Any

from django.db import connections

from shadowq.contrib.django.outbox.connections import allows_tables, migrating, runs_tests
from shadowq.outbox import schema


def creation(connection: Any) -> list[str]:
    return schema.statements(sqlite=connection.vendor == "sqlite") if allows_tables(connection) else []


def removal(connection: Any, *, only_if_empty: bool) -> list[str]:
    if not allows_tables(connection):
        return []
    if only_if_empty:
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1 FROM shadowq_outbox LIMIT 1")
            if cursor.fetchone():
                raise RuntimeError("shadowq_outbox has rows that are not sent yet: run a worker, or delete them")
    return [f"DROP TABLE {table}" for table in schema.TABLES]


def before_migrations(using: str, plan: object = None, **_: object) -> None:
    """A test database may be made without migrations."""
    migrating.add(using)
    if (plan or runs_tests()) and schema.TABLES[0] not in connections[using].introspection.table_names():
        _run(using, creation(connections[using]))


def after_migrations(using: str, **_: object) -> None:
    """Django also calls this after a flush, which empties only the tables of models."""
    migrating.discard(using)
    if runs_tests() and (statements := creation(connections[using])):
        _run(using, [*statements, *(f"DELETE FROM {table}" for table in schema.TABLES)])


def _run(alias: str, statements: list[str]) -> None:
    with connections[alias].cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)
