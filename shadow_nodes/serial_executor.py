"""The thread in which a node writes to its store, one write at a time.

It does what an executor does, for a third of the processor time: with a slow disk, every log entry goes through it.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Generic, TypeVar

T = TypeVar("T")


class WriterThread(Generic[T]):
    """Create and use it in the event loop's thread."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._writes: SimpleQueue[tuple[asyncio.Future[T], Callable[[], T]] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)
        self._thread.start()

    def begin(self, write: Callable[..., T], *arguments: object) -> asyncio.Future[T]:
        """Calls ``write`` in the thread, after all earlier ones."""
        done: asyncio.Future[T] = self._loop.create_future()
        self._writes.put((done, partial(write, *arguments)))
        return done

    def end(self) -> None:
        """The thread ends after the last write. Those who wait for a write may still do so."""
        self._writes.put(None)

    def _run(self) -> None:
        while (item := self._writes.get()) is not None:
            done, write = item
            try:
                result = write()
            except BaseException as error:
                self._report(done, done.set_exception, error)
            else:
                self._report(done, done.set_result, result)
            del item, done, write  # or the thread would keep the last batch in memory

    def _report(self, done: asyncio.Future[T], settle: Callable[..., None], outcome: object) -> None:
        with suppress(RuntimeError):  # the loop is closed: nobody waits any more
            self._loop.call_soon_threadsafe(lambda: None if done.done() else settle(outcome))
