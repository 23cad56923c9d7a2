"""Tasks on their way through a database's outbox (shadowq/outbox/): their rows, their status, and waiting for them."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from shadowq.outbox import rows, transactions
from shadowq.outbox.binding import Sender
from shadowq.outbox.messages import new_row
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.relaying import Row
from shadowq.v1.attributes import attributes_of
from shadowq.v1.order import order_problem
from shadowq.worker.background_loop import call_and_block
from shadowq.worker.channels import ClientError
from shadowq.worker.client import ATTEMPT_S, Client, NewTask, Status, Target

LOOK_S_MIN, LOOK_S_MAX, LOOK_SHARE = 0.02, 1.0, 0.25
"""Between looks for a row, a caller pauses for this share of the time that it has waited, within these bounds."""
IN_OUTBOX: Final = "it is in the outbox"


def sender(target: Target) -> Sender:
    """The relay repeats a batch by itself, so the client gives up after one attempt's time."""
    return lambda data: call_and_block(replace(target, patience_s=ATTEMPT_S), partial(Client._relay, data=data))


def parents_of(tasks: list[NewTask]) -> set[tuple[str, str]]:
    """(id or name, group) of those that they wait for."""
    return {(parent, task.message.group) for task in tasks for parent in task.message.after}


def rows_of(queue: str, tasks: list[NewTask], create_with: str = "") -> list[Row]:
    """Raises the ClientError that the cluster would answer with."""
    if problem := order_problem([task.message for task in tasks]):
        raise ClientError("INVALID_ARGUMENT", ": ".join(problem))
    return [_row_of(queue, task, create_with) for task in tasks]


def _row_of(queue: str, task: NewTask, create_with: str) -> Row:
    message, fifo = task.message, queue.endswith(".fifo")
    try:
        attributes = {name: value for name, _, value in attributes_of(message, fifo=fifo)}
        key = message.unique_key if fifo else ""
        return new_row(
            queue, message.body, attributes, group_id=message.group, deduplication_id=key, create_with=create_with
        )
    except (InvalidMessageError, ValueError) as error:
        raise ClientError("INVALID_ARGUMENT", str(error)) from None


def status_of_row(target: Target, queue: str, task: str, group: str) -> Status | None:
    """Return the task's status, or None if the caller has to ask the queue for it. Raises UncommittedError.

    A look at the database takes a new connection, so the queue is asked first about the tasks of other processes.
    """
    if not rows.may_wait(task):
        return None
    if task not in rows.recent and (status := _known_status(target, queue, task, group)):
        return status
    is_lent = task in rows.recent and rows.recent[task][0].is_busy  # No worker's relay can see this row.
    with rows.testing(sender(target)) if is_lent and not rows.test_senders else contextlib.nullcontext():
        waiting = rows.find(task)
    if waiting is not None:
        return Status(task, task, "waiting", ": ".join(filter(None, [IN_OUTBOX, waiting.error])), 0, "", "")
    if task in rows.recent and rows.recent[task][0].sqlite and not _known_status(target, queue, task, group):
        raise rows.uncommitted(task)  # SQLite cannot tell what has become of a transaction.
    rows.recent.pop(task, None)
    return None


def _known_status(target: Target, queue: str, task: str, group: str) -> Status | None:
    try:
        status = call_and_block(target, partial(Client.status, queue=queue, task=task, group=group))
    except ClientError as error:
        if error.code != "NOT_FOUND":
            raise
        return None
    return None if status.state == "unknown" else status


def wait_until_sent(target: Target, queue: str, task: str, group: str, timeout_s: float | None) -> None:
    """Raises TimeoutError and UncommittedError."""
    for pause_s in _pauses(task, timeout_s):
        if not _is_row(status_of_row(target, queue, task, group)):
            return
        time.sleep(pause_s)


async def await_until_sent(target: Target, queue: str, task: str, group: str, timeout_s: float | None) -> None:
    for pause_s in _pauses(task, timeout_s):
        if not _is_row(await astatus_of_row(target, queue, task, group)):
            return
        await asyncio.sleep(pause_s)


async def astatus_of_row(target: Target, queue: str, task: str, group: str) -> Status | None:
    return await _in_thread(partial(status_of_row, target, queue, task, group)) if rows.may_wait(task) else None


def _is_row(status: Status | None) -> bool:
    return status is not None and status.reason.startswith(IN_OUTBOX)


def _pauses(task: str, timeout_s: float | None) -> Iterator[float]:
    began_s, waited_s = time.monotonic(), 0.0
    while timeout_s is None or waited_s <= timeout_s:
        pause_s = min(max(LOOK_SHARE * waited_s, LOOK_S_MIN), LOOK_S_MAX)
        yield pause_s if timeout_s is None else min(pause_s, timeout_s - waited_s)
        waited_s = time.monotonic() - began_s
    raise TimeoutError(f"task {task} is still in the outbox: see shadowq outbox status")


async def relay_for_drain() -> bool:
    return bool(rows.used) and await _in_thread(rows.relay_for_test)


async def _in_thread[T](call: Callable[[], T]) -> T:
    """A connection of sqlite3 that a test lends is bound to this thread. Those of Django are not."""
    is_bound = any(one.is_busy for one in rows.used.copy().values()) and not transactions.django_app()
    return call() if is_bound else await asyncio.to_thread(call)
