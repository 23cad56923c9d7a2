"""The client for code without an event loop. It holds no connection: background_loop.py does, for the whole process."""

import time
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Unpack

from shadowq.outbox import transactions
from shadowq.worker import in_outbox, task_rows
from shadowq.worker.background_loop import call_and_block
from shadowq.worker.client import PATIENCE_S, Client, Counts, NewTask, Options, Status, Target, Wait
from shadowq.worker.current import TARGET
from shadowq.worker.task import text_of
from shadowq.worker.tokens import Key


class BlockingClient:
    """A synchronous ``Client``. It is thread-safe and fork-safe, works under gevent, and need not be closed.

    Without ``managers`` and ``key``, within a task, it calls the cluster of that task's worker.
    """

    def __init__(
        self,
        managers: str | Sequence[str] | None = None,
        *,
        key: Key | None = None,
        ca_file: str | Path | None = None,
        patience_s: float = PATIENCE_S,
    ) -> None:
        self._arguments = managers, key, ca_file, patience_s

    def create_queue(self, queue: str, **attributes: object) -> None:
        texts: dict[str, Any] = {name: text_of(one) for name, one in attributes.items()}
        call_and_block(self.target, partial(Client.create_queue, queue=queue, **texts))

    def attributes(self, queue: str) -> dict[str, str]:
        return call_and_block(self.target, partial(Client.attributes, queue=queue))

    def set_attributes(self, queue: str, **attributes: object) -> None:
        texts: dict[str, Any] = {name: "" if one is None else text_of(one) for name, one in attributes.items()}
        call_and_block(self.target, partial(Client.set_attributes, queue=queue, **texts))

    def counts(self, queue: str) -> Counts:
        return call_and_block(self.target, partial(Client.counts, queue=queue))

    def submit(self, queue: str, body: object, **options: Unpack[Options]) -> str:
        return self.submit_many(queue, [NewTask(body, **options)])[0]

    def submit_many(self, queue: str, tasks: Iterable[NewTask]) -> list[str]:
        """In a transaction, the tasks become rows of its outbox (docs/outbox.md)."""
        listed = list(tasks)
        messages = [task.message for task in listed]
        if ids := task_rows.insert(transactions.current(), in_outbox.call_target(self.target), queue, messages):
            return ids
        for parent, group in in_outbox.parents_of(listed):
            in_outbox.wait_until_sent(self.target, queue, parent, group, self.target.patience_s)
        return call_and_block(self.target, partial(Client._submit, queue=queue, tasks=messages, ids={}))

    def cancel(self, queue: str, task: str, *, group: str = "", running: bool = False) -> None:
        transactions.refuse_cancel(transactions.current())
        in_outbox.wait_until_sent(self.target, queue, task, group, self.target.patience_s)
        call_and_block(self.target, partial(Client._cancel, queue=queue, task=task, group=group, running=running))

    def status(self, queue: str, task: str, *, group: str = "") -> Status:
        call = partial(Client.status, queue=queue, task=task, group=group)
        return in_outbox.status_of_row(self.target, queue, task, group) or call_and_block(self.target, call)

    def wait(self, queue: str, task: str, *, group: str = "", timeout_s: float | None = None) -> Status:
        """Raises TimeoutError."""
        until_s = None if timeout_s is None else time.monotonic() + timeout_s
        return self._wait_all([Wait(queue, task, group)], until_s)[0]

    def _wait_all(self, waits: list[Wait], until_s: float | None) -> list[Status]:
        def left_s() -> float | None:
            return None if until_s is None else max(until_s - time.monotonic(), 0)

        target = self.target
        for queue, task, group, _ in waits:
            in_outbox.wait_until_sent(target, queue, task, group, left_s())
        return call_and_block(target, partial(Client._wait_all, waits=waits), left_s())

    @property
    def target(self) -> Target:
        managers, key, ca_file, patience_s = self._arguments
        if managers is None and key is None and (worker := TARGET.get()):
            managers, key, ca_file = worker.managers, worker.key, worker.ca_file
        return Target.of(managers, key, ca_file, patience_s)
