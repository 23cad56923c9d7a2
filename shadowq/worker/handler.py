"""What a worker knows about the code that runs a task."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from shadowq.client.backoff import Backoff
from shadowq.worker.client import Client
from shadowq.worker.task import Task

DEFAULT_BACKOFF = Backoff()


class NotHere(Exception):
    """From ``Handler.prepare``: the task is for another worker, and loses no attempt."""


@dataclass(frozen=True)
class Handler:
    """``attempts`` 0: as many as its queue allows. ``prepare``: before each attempt; retried in an outage."""

    function: Callable[[Task], Any]
    weight: int
    timeout_s: float | None
    backoff: Backoff
    process: bool
    attempts: int = 0
    prepare: Callable[[Task, Client], Awaitable[None]] | None = None

    @cached_property
    def is_async(self) -> bool:
        return inspect.iscoroutinefunction(self.function)

    def is_exhausted(self, attempt: int, lost_attempts: int) -> bool:
        """A task that failed in its last attempt was given up then. So this one has lost an attempt to its workers.

        It gets one more, unless it has crashed them twice in a row, the second time while it ran alone.
        """
        return 0 < self.attempts < attempt - (lost_attempts <= 1)


def check_function(function: Callable[..., object], *, process: bool) -> None:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ValueError("a handler must not be a generator: nothing would run it")
    if process and (inspect.iscoroutinefunction(function) or "<" in getattr(function, "__qualname__", "")):
        raise ValueError("process=True needs a plain def at the top level of a module")


def check_range(name: str, value: float, least: float, most: float) -> None:
    if not least <= value <= most:
        raise ValueError(f"{name} must be {least:.10g} to {most:.10g}, not {value}")
