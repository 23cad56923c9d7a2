"""Chooses the transaction that a submit joins.

Model: a call joins what it is given, or else what the innermost ``using`` has chosen, or else Django's transaction.
Invariant: tasks, threads and callbacks inherit a block's context, but its choice ends with the block.
"""

import contextlib
import os
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from shadowq.outbox.adapters import (
    ENDED,
    FORKED,
    Transaction,
    django_app,
    is_in_progress,
    is_scoped,
    libraries_of,
    note,
    transaction_of,
)
from shadowq.outbox.database import OutboxError

OTHER_CONTEXT: Final = (
    "this block has ended in another context than it began in, so its calls did not join the transaction. "
    "In FastAPI, put outbox.using into the endpoint, or into an async dependency"
)

_innermost: ContextVar[_Block | None] = ContextVar("transaction", default=None)


@dataclass
class _Block:
    chosen: object
    outer: _Block | None
    pid: int
    has_ended: bool = False
    has_failed: bool = False

    def counts(self) -> bool:
        """A call may neither join nor go around the transaction of an ended block that goes on, or has failed."""
        if self.has_ended:
            return is_in_progress(self.chosen) or (self.has_failed and self.chosen not in (None, False))
        return self.pid == os.getpid() or self.chosen not in (None, False)


@contextlib.contextmanager
def using(transaction: object) -> Iterator[None]:
    """Make the submits of this block part of the transaction of a session or connection."""
    if callable(transaction) and is_scoped(transaction):  # Another thread would get another session from it.
        transaction = transaction()
    if "django" in libraries_of(transaction) and django_app():
        transaction = django_app().resolved(transaction)
    note(transaction)
    token = _innermost.set(block := _Block(transaction, _block(), os.getpid()))
    try:
        yield
    except BaseException:
        block.has_failed = True
        raise
    finally:
        block.has_ended = True
        try:
            _innermost.reset(token)
        except ValueError:
            raise OutboxError(OTHER_CONTEXT) from None


def bypass() -> contextlib.AbstractContextManager[None]:
    """Send the submits of this block whether or not a surrounding transaction commits."""
    return using(False)


def current(given: object = None) -> Transaction | None:
    """Return the transaction that a submit joins, or None. Raises TypeError, ConfigError and OutboxError."""
    if given is not None:
        return None if given is False else transaction_of(given)
    if (block := _block()) is None or block.chosen is None:
        return django_app() and django_app().open_transaction()  # type: ignore[no-any-return]
    if block.chosen is False:
        return None
    if block.has_ended or block.pid != os.getpid():
        raise OutboxError(ENDED if block.has_ended else FORKED)
    found = transaction_of(block.chosen)
    return found._replace(has_ended=lambda: block.has_ended or found.has_ended())


async def acurrent(given: Any = None) -> Transaction | None:
    """Django's transaction is in the thread that runs its synchronous code."""
    chosen = _chosen() if given is None else given
    if django_app() and (chosen is None or "django" in libraries_of(chosen)):
        django_app().refuse_hidden_transaction(can_wait=True)
        return await django_app().in_its_thread(current)(given)  # type: ignore[no-any-return]
    return current(given)


def is_open(*, only_blocks: bool = False) -> bool:
    """Return whether a submit would take the table, or fail because it is not clear which.

    With ``only_blocks``, a transaction of Django counts only if it has an ``atomic`` block.
    """
    if (chosen := _chosen()) is not None or not django_app():
        return chosen is not None and chosen is not False
    return bool(django_app().is_open(only_blocks=only_blocks))


def refuse_cancel(transaction: Transaction | None) -> None:
    if transaction is not None and not transaction.is_over:
        raise OutboxError(
            "a rollback could not undo this cancel: make it after the commit, for example in transaction.on_commit, "
            "or at once with outbox.bypass()"
        )


def _block() -> _Block | None:
    block = _innermost.get()
    while block is not None and not block.counts():
        block = block.outer
    return block


def _chosen() -> object:
    return (block := _block()) and block.chosen
