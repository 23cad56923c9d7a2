"""A result that comes later, without an asyncio task. The operations on messages are plain functions that return one.

Model: each layer checks its part of a request, calls the next layer, and adds a *step*. The step turns the next
layer's result into its own. When the core has answered, the steps run at once, from the inside out. A step that has to
wait returns a coroutine, and only that costs a task. Coroutines can await a Later. It is Twisted's Deferred, cut down.
Invariants: a Later has one consumer. Each step runs at most once. Every ``always`` step runs, also after ``cancel``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context, copy_context
from types import CoroutineType
from typing import Any, Generic, TypeAlias, TypeVar

import msgspec

T = TypeVar("T")
U = TypeVar("U")

OrCoroutine: TypeAlias = T | Coroutine[Any, Any, T]
_WAITS: Any = object()


class Later(msgspec.Struct, Generic[T], eq=False):
    """An *outcome* is a value or an exception. ``on_cancel`` ends the work that would bring it."""

    on_cancel: Callable[[], object] | None = None
    _outcome: Any = _WAITS
    _steps: list[tuple[Callable[[Any], Any], bool]] = []
    """(step, whether it takes exceptions, too)"""
    _context: Context = msgspec.field(default_factory=copy_context)

    @staticmethod
    def of(work: Awaitable[U]) -> Later[U]:
        if isinstance(work, Later):
            return work
        later: Later[U] = Later()
        later._wait_for(work)
        return later

    @staticmethod
    def done(outcome: U) -> Later[U]:
        return Later(None, outcome)

    @property
    def waits(self) -> bool:
        return self._outcome is _WAITS

    def then(self: Later[Any], step: Callable[[T], OrCoroutine[U]]) -> Later[U]:
        """The step gets the value. An exception skips it. Returns this same Later, not a new one."""
        self._steps.append((step, False))
        if self._outcome is not _WAITS:
            self._run(self._outcome)
        return self

    def always(self: Later[Any], step: Callable[[T | BaseException], OrCoroutine[U]]) -> Later[U]:
        """The step gets the value or the exception."""
        self._steps.append((step, True))
        if self._outcome is not _WAITS:
            self._run(self._outcome)
        return self

    def settle(self, outcome: T | BaseException) -> None:
        """Has no effect after ``cancel``."""
        if self._outcome is _WAITS:
            self._run(outcome)

    def cancel(self) -> None:
        end_work = self.on_cancel
        self.settle(asyncio.CancelledError())
        if end_work is not None:
            end_work()

    def _run(self, outcome: Any) -> None:
        steps = self._steps
        self.on_cancel = None
        failed = isinstance(outcome, BaseException)
        while steps:
            step, takes_exceptions = steps.pop(0)
            if failed and not takes_exceptions:
                continue
            try:
                outcome, failed = step(outcome), False
            except (Exception, asyncio.CancelledError) as error:
                outcome, failed = error, True
            if type(outcome) is CoroutineType:
                self._wait_for(outcome)
                return
        self._outcome = outcome

    def _wait_for(self, work: Awaitable[Any]) -> None:
        task = self._context.run(asyncio.ensure_future, work)
        task.add_done_callback(self._task_ended)
        self._outcome, self.on_cancel = _WAITS, task.cancel

    def _task_ended(self, task: asyncio.Future[T]) -> None:
        self.settle(asyncio.CancelledError() if task.cancelled() else task.exception() or task.result())

    def __await__(self) -> Generator[Any, None, T]:
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def wake(outcome: T | BaseException) -> None:
            if future.done():
                return
            if isinstance(outcome, BaseException):
                future.set_exception(outcome)
            else:
                future.set_result(outcome)

        self.always(wake)
        try:
            return (yield from future)
        except asyncio.CancelledError:
            self.cancel()
            raise
        finally:
            future = None  # type: ignore[assignment]  # its exception refers to this frame
