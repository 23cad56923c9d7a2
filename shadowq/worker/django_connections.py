"""Closes Django's broken and obsolete database connections around tasks, as Django does around requests.

Model: each thread has its own connections. Those of the async ORM are in one thread of asgiref, which all tasks on the
event loop share.
Invariant: only the application imports Django. Nothing here fails a task, or ends a transaction.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any

log = logging.getLogger("shadowq.worker")


def django_connections() -> Any:
    """``django.db.connections``, or None unless the application has imported and configured Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and sys.modules["django.conf"].settings.configured else None


@contextlib.contextmanager
def closing_old_connections() -> Iterator[None]:
    """Those of this thread."""
    _close_old()
    try:
        yield
    finally:
        _close_old()


def _close_old() -> None:
    """Unlike Django's ``close_old_connections``, this spares the transaction in which a ``TestCase`` runs."""
    if (connections := django_connections()) is not None:
        with _logging_errors():
            for connection in connections.all(initialized_only=True):
                if not connection.in_atomic_block:
                    connection.close_if_unusable_or_obsolete()


class AsyncConnections:
    """The connections of the async ORM."""

    def __init__(self) -> None:
        self._running = 0
        self._connections: list[Any] | None = None

    @contextlib.asynccontextmanager
    async def closing_old(self) -> AsyncIterator[None]:
        """A cancelled task does not wait for asgiref's thread, where its query may hang."""
        self._running += 1
        try:
            await self._close_old()
            try:
                yield
            except Exception:
                await self._close_old()
                raise
            await self._close_old()
        finally:
            self._running -= 1

    async def _close_old(self) -> None:
        """Another task may be reading from a cursor, so while one runs, only an error is a reason to look."""
        if (connections := django_connections()) is not None:
            with _logging_errors():
                in_their_thread = sys.modules["asgiref.sync"].sync_to_async
                if self._connections is None:
                    self._connections = await in_their_thread(connections.all)()
                opened = [one for one in self._connections if one.connection is not None]
                if any(self._running == 1 or one.errors_occurred for one in opened):
                    await in_their_thread(_close_old)()


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        log.warning("cannot close Django's old database connections: %r", error)
