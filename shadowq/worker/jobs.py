"""A submitted call of a function: its status, and its typed result."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, groupby
from typing import Any, NoReturn, cast

from shadowq.outbox import transactions
from shadowq.protocol.errors import ShadowQError
from shadowq.worker.background_loop import call_and_await
from shadowq.worker.blocking import BlockingClient
from shadowq.worker.client import Client, Status, Wait
from shadowq.worker.in_outbox import astatus_of_row, await_until_sent

AWAITED_MAX = 2_000
"""``results`` waits for so many jobs at a time."""
MISUSE = "job.output has no value here: pass it to submit as a whole argument, or in a list of only outputs"


class TaskFailed(ShadowQError):
    """The task has ended without a result, or its queue does not know it. ``status`` says more."""

    def __init__(self, status: Status) -> None:
        super().__init__(status)
        self.status = status

    def __str__(self) -> str:
        status = self.status
        text = f"task {status.task} is {status.state}{status.reason and ': '}{status.reason}"
        return "\n".join([text, *(last.traceback.rstrip() or last.error for last in status.failures[-1:])])


@dataclass(frozen=True)
class Job[R_co]:
    """Every method raises ClientError. Those that begin with "a" are for ``async`` code."""

    queue: str
    id: str
    group: str
    _client: BlockingClient = field(repr=False, compare=False)
    _decode: Callable[[str], R_co] = field(repr=False, compare=False)
    _result_type: Callable[[], object] | None = field(default=None, repr=False, compare=False)
    _function: str = field(default="", repr=False, compare=False)
    _is_id: bool = field(default=False, repr=False, compare=False)
    """False: ``id`` may be a name."""

    @property
    def output(self) -> R_co:
        """A placeholder for the result in the arguments of another ``submit``. That task waits for this one."""
        annotation = self._result_type() if self._result_type else Any
        return cast("R_co", Output(self.queue, self.group, self.id, annotation, self._function))

    def result(self, timeout_s: float | None = None) -> R_co:
        """Waits for the result. Raises TaskFailed, ResultUnavailable, TimeoutError."""
        return self._result_in(self._client.wait(self.queue, self.id, group=self.group, timeout_s=timeout_s))

    async def aresult(self) -> R_co:
        await await_until_sent(self._client.target, self.queue, self.id, self.group, None)
        call = partial(Client._wait, wait=Wait(self.queue, self.id, self.group, self._is_id))
        return self._result_in(await call_and_await(self._client.target, call))

    def status(self) -> Status:
        return self._client.status(self.queue, self.id, group=self.group)

    async def astatus(self) -> Status:
        call = partial(Client.status, queue=self.queue, task=self.id, group=self.group)
        of_row = await astatus_of_row(self._client.target, self.queue, self.id, self.group)
        return of_row or await call_and_await(self._client.target, call)

    def cancel(self) -> None:
        """Cancels the task, even if it is running. Tasks that depend on it become dead letters.

        In a transaction of the outbox, it raises OutboxError.
        """
        self._client.cancel(self.queue, self.id, group=self.group, running=True)

    async def acancel(self) -> None:
        transactions.refuse_cancel(await transactions.acurrent())
        await await_until_sent(self._client.target, self.queue, self.id, self.group, self._client.target.patience_s)
        call = partial(Client._cancel, queue=self.queue, task=self.id, group=self.group, running=True)
        await call_and_await(self._client.target, call)

    def _result_in(self, status: Status) -> R_co:
        result = status.result  # It raises first, since such a dead letter has done its work.
        if status.state != "done":
            raise TaskFailed(status)
        return self._decode(result)


def results[R](jobs: Iterable[Job[R]], timeout_s: float | None = None) -> list[R]:
    """The result of each job, in order. Raises as ``Job.result`` does. In ``async`` code, gather ``job.aresult()``."""
    found, until_s = list[R](), None if timeout_s is None else time.monotonic() + timeout_s
    for _, of_cluster in groupby(jobs, lambda job: job._client.target):
        for some in batched(of_cluster, AWAITED_MAX, strict=False):
            statuses = some[0]._client._wait_all(
                [Wait(job.queue, job.id, job.group, job._is_id) for job in some], until_s
            )
            found += map(Job._result_in, some, statuses, strict=True)
    return found


class Output:
    """Stands for a result among the next task's arguments. Type checkers take it for that, so other uses must fail."""

    def __init__(self, queue: str, group: str, task: str, annotation: object, function: str) -> None:
        self._origin = queue, group, task
        self._annotation = annotation
        """The annotation of its function's result."""
        self._function = function

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(MISUSE)

    def _refuse(self, *_: object) -> NoReturn:
        raise TypeError(MISUSE)

    __bool__ = __str__ = __iter__ = __getitem__ = __eq__ = __hash__ = _refuse


def task_of(output: Output, queue: str, group: str) -> str:
    """Its task's id, for a task of this queue and group. Raises TypeError."""
    its_queue, its_group, task = output._origin
    if (its_queue, its_group) != (queue, group):
        where = f"queue {its_queue}" if its_queue != queue else f"group {its_group!r}"
        raise TypeError(f"it is the output of a task of {where}, but steps must share their queue and group")
    return task
