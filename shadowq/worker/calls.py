"""Calls of functions that are yet to be submitted, and their way into a queue or an outbox."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

from shadowq.client.tracing import current_trace
from shadowq.outbox import transactions
from shadowq.worker import task_rows
from shadowq.worker.background_loop import call_and_await, call_and_block
from shadowq.worker.bundles import bundled
from shadowq.worker.channels import ClientError
from shadowq.worker.client import LATER_ARE_STORED, NewTask, Target
from shadowq.worker.in_outbox import await_until_sent, call_target, parents_of, wait_until_sent
from shadowq.worker.jobs import Job
from shadowq.worker.queue_declarations import Declaration

BUNDLED_MAX = 1_000
"""So many concurrent calls of ``asubmit`` become one submission."""
REFUSALS_OF_A_TASK = ("INVALID_ARGUMENT", "PERMISSION_DENIED")
"""One task may cause these for its whole request."""


@dataclass(frozen=True, eq=False, repr=False)
class Call[R_co]:
    """A function with its arguments and options, from ``prepare``."""

    _task: NewTask
    _declared: Declaration
    _target: Target
    _transaction: object
    _job: Callable[[str], Job[R_co]]


def submit_many[R](calls: Iterable[Call[R]]) -> list[Job[R]]:
    """Submits calls of one queue's functions, as ``BlockingClient.submit_many`` does tasks. Raises ValueError, too."""
    if not (listed := list(calls)):
        return []
    tasks, declared, target, chosen = _shared(listed)
    messages = [task.message for task in tasks]
    if ids := task_rows.insert(
        transactions.current(chosen), call_target(target), declared.queue, messages, declared.create_with
    ):
        return _jobs(listed, ids)
    for parent, group in parents_of(tasks):
        wait_until_sent(target, declared.queue, parent, group, target.patience_s)
    return _jobs(listed, call_and_block(target, partial(declared.submit, tasks)))


async def asubmit_many[R](calls: Iterable[Call[R]]) -> list[Job[R]]:
    if not (listed := list(calls)):
        return []
    tasks, declared, target, chosen = _shared(listed)
    transaction, messages = await transactions.acurrent(chosen), [task.message for task in tasks]
    if ids := await task_rows.ainsert(transaction, call_target(target), declared.queue, messages, declared.create_with):
        return _jobs(listed, ids)
    for parent, group in parents_of(tasks):
        await await_until_sent(target, declared.queue, parent, group, target.patience_s)
    if len(tasks) > 1:
        return _jobs(listed, await call_and_await(target, partial(declared.submit, tasks)))
    key = target, id(declared), *current_trace().values()
    return _jobs(listed, [await bundled(key, tasks[0], partial(_submit_each, target, declared), BUNDLED_MAX)])


async def _submit_each(
    target: Target, declared: Declaration, tasks: list[NewTask]
) -> AsyncIterator[tuple[int, str | Exception]]:
    """The tasks have different callers. If one is refused, those that are certainly not stored go again, alone."""

    async def submit(some: list[NewTask]) -> list[str]:
        return await call_and_await(target, partial(declared.submit, some))

    try:
        ids, failure = dict(enumerate(await submit(tasks))), None
    except ClientError as error:
        ids, failure = error.ids, error
        error.ids, error.text = {}, error.text.removesuffix(LATER_ARE_STORED)
    for stored in ids.items():
        yield stored
    if failure and (failure.code not in REFUSALS_OF_A_TASK or len(tasks) == 1):
        raise failure
    if failure and failure._in_doubt:
        text = "The task may be stored. Its request, which other tasks shared, was refused at a retry"
        raise ClientError("UNAVAILABLE", f"{text}: {failure}")
    alone = {place: submit([task]) for place, task in enumerate(tasks) if place not in ids}
    for place, outcome in zip(alone, await asyncio.gather(*alone.values(), return_exceptions=True), strict=True):
        yield place, outcome[0] if isinstance(outcome, list) else cast("Exception", outcome)


def _shared[R](calls: list[Call[R]]) -> tuple[list[NewTask], Declaration, Target, object]:
    first = calls[0]
    for call in calls:
        if not isinstance(call, Call):
            raise TypeError(f"submit_many takes calls from a function's prepare(...), not {type(call).__name__}")
        if (call._declared, call._target, call._transaction) != (first._declared, first._target, first._transaction):
            raise ValueError("calls that are submitted together must share their queue, client and transaction")
    return [call._task for call in calls], first._declared, first._target, first._transaction


def _jobs[R](calls: list[Call[R]], ids: list[str]) -> list[Job[R]]:
    return [replace(call._job(one), _is_id=True) for call, one in zip(calls, ids, strict=True)]
