"""Tasks on their way through a database's outbox (shadowq/outbox/): their status, and waiting for them."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from shadowq.outbox import OutboxError, UncommittedError, rows
from shadowq.outbox.binding import Sender
from shadowq.outbox.call_targets import CallTarget
from shadowq.worker.background_loop import call_and_block
from shadowq.worker.channels import ClientError
from shadowq.worker.client import ATTEMPT_S, Client, NewTask, Status, Target

LOOK_S_MIN, LOOK_S_MAX, LOOK_SHARE = 0.02, 1.0, 0.25
"""Between looks for a row, a caller pauses for this share of the time that it has waited, within these bounds."""
IN_OUTBOX: Final = "it is in the outbox"


def sender(target: Target) -> Sender:
    """The relay repeats a batch by itself, so the client gives up after one attempt's time."""
    return lambda data: call_and_block(replace(target, patience_s=ATTEMPT_S), partial(Client._relay, data=data))


def call_target(target: Target) -> CallTarget:
    return CallTarget("grpc", frozenset(target.managers), sender(target))


def parents_of(tasks: list[NewTask]) -> set[tuple[str, str]]:
    """(id or name, group) of those that they wait for."""
    return {(parent, task.message.group) for task in tasks for parent in task.message.after}


def status_of_row(target: Target, queue: str, task: str, group: str) -> Status | None:
    """Return the task's status, or None if the caller has to ask the queue for it. Raises OutboxError.

    A look at the database takes a new connection, so the queue is asked first about the tasks of other processes.
    If the database cannot be asked, only a task that has not reached its queue makes this fail.
    """
    if not rows.may_wait(task):
        return None
    if task not in rows.recent and (status := _known_status(target, queue, task, group)):
        return status
    is_lent = task in rows.recent and rows.recent[task][0].is_busy  # No worker's relay can see this row.
    try:
        with rows.testing(sender(target)) if is_lent and not rows.test_senders else contextlib.nullcontext():
            waiting = rows.find(task)
    except OutboxError as error:
        if isinstance(error, UncommittedError) or not (status := _known_status(target, queue, task, group)):
            raise
        rows.recent.pop(task, None)
        return status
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
    """Raises TimeoutError and OutboxError."""
    began_s = time.monotonic()
    for pause_s in _pauses(task, timeout_s):
        if not _still_waits(target, queue, task, group, began_s):
            return
        time.sleep(pause_s)


async def await_until_sent(target: Target, queue: str, task: str, group: str, timeout_s: float | None) -> None:
    look = partial(_still_waits, target, queue, task, group, time.monotonic())
    for pause_s in _pauses(task, timeout_s):
        if not (rows.may_wait(task) and await rows.in_thread(look)):
            return
        await asyncio.sleep(pause_s)


async def astatus_of_row(target: Target, queue: str, task: str, group: str) -> Status | None:
    return await rows.in_thread(partial(status_of_row, target, queue, task, group)) if rows.may_wait(task) else None


def _still_waits(target: Target, queue: str, task: str, group: str, began_s: float) -> bool:
    """If the database cannot be asked, the task has the client's patience to show up in its queue."""
    try:
        status = status_of_row(target, queue, task, group)
    except OutboxError as error:
        if isinstance(error, UncommittedError) or time.monotonic() - began_s >= target.patience_s:
            raise
        return True
    return status is not None and status.reason.startswith(IN_OUTBOX)


def _pauses(task: str, timeout_s: float | None) -> Iterator[float]:
    began_s, waited_s = time.monotonic(), 0.0
    while timeout_s is None or waited_s <= timeout_s:
        pause_s = min(max(LOOK_SHARE * waited_s, LOOK_S_MIN), LOOK_S_MAX)
        yield pause_s if timeout_s is None else min(pause_s, timeout_s - waited_s)
        waited_s = time.monotonic() - began_s
    raise TimeoutError(f"task {task} is still in the outbox: see shadowq outbox status")


async def relay_for_drain() -> bool:
    return bool(rows.used) and await rows.in_thread(rows.relay_for_test)
