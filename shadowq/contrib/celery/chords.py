"""Finds out when all tasks of a chord's header have ended, and which of them sends the body.

Model: there is no counter, since a task may run twice. Each task stores its *part*, and then looks for the others'. The
store is linearizable, so the last one sees them all. Of those that do, one claims the body, under its task's id. If its
worker dies, the task is delivered again, and still has the claim. A chord that is applied again is a new *run*.
A failed task may be redriven, so its success replaces its part, and failing the body is a claim of its own.
An operator may run a task again (reruns.py). That removes its part and begins a new *round*, which has claims of its
own. A body of an earlier round is outdated: it stores no outcome. No worker knows whether more tasks will come back,
so a body that begins between two of them is followed by another.
Invariant: every step may be repeated.
"""

import functools
import json
import random
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from shadowq.contrib.celery.store import Store
from shadowq.contrib.threads import PARALLEL_CALLS_MAX, batches
from shadowq.protocol.limits import BATCH_MESSAGES_MAX

CACHED_HEADERS_MAX: Final = 8

type Header = str | list[Header]
"""A task's id, or a group."""


def task_ids(header: Header) -> Iterator[str]:
    if isinstance(header, str):
        yield header
    else:
        for member in header:
            yield from task_ids(member)


@dataclass(frozen=True)
class Run:
    store: Store
    id: str

    @classmethod
    def begin(cls, store: Store, key: str, header: Header) -> None:
        run_id = uuid.uuid4().hex
        store.put(f"{run_id} header", json.dumps(header).encode())
        store.put(key, run_id.encode())

    @classmethod
    def carried(cls, store: Store, run_id: str, header: Header, began_unix_s: float) -> Run | None:
        """Return a run whose tasks carry its header, since its sender could not wait for the store.

        None: it has expired, as a stored header would have, and so may its first parts.
        """
        store.put(f"{run_id} header", json.dumps(header).encode(), overwrite=False)
        return cls(store, run_id) if time.time() < began_unix_s + store.kept_s else None

    @classmethod
    def find(cls, store: Store, key: str) -> Run | None:
        """None: it has expired."""
        run = cls(store, store.get(key).decode())
        return run if run.id and _first_header(run) else None

    def add(self, member: Header) -> None:
        """Only a task that has not ended may add to its chord."""
        number = len(self._added())
        while not self.store.claim(f"{self.id} added {number}", json.dumps(member).encode()):
            number += 1

    def reopen_task(self, task_id: str) -> None:
        self.store.delete(self._part_key(task_id))
        self.store.put(f"{self.id} round", uuid.uuid4().hex.encode())

    def round(self) -> str:
        """It is empty at first. Parts that are read afterwards are no older than this round."""
        return self.store.get(f"{self.id} round").decode()

    def end_task(self, task_id: str, part: bytes, *, has_failed: bool, is_rerun: bool) -> Header | None:
        """Returns the whole header if all its tasks have ended. A task's first success counts, or else its failure."""
        if not (has_failed and self.store.has_all([self._part_key(task_id)])):
            self.store.put(self._part_key(task_id), part, overwrite=has_failed or is_rerun)
        header: list[Header] = []
        first = unchecked = _first_header(self)
        while unchecked:
            if not self._have_ended(unchecked):
                return None
            header += unchecked
            unchecked = self._added()[len(header) - len(first) :]
        return header

    def claim(self, task_id: str, *, round_id: str, fails: bool) -> bool:
        """Returns whether this task has to send the body, or to fail it, and then to call ``close``."""
        prefix = self._prefix(round_id, fails)
        return self.store.claim(f"{prefix} sender", task_id.encode()) and not self.store.get(f"{prefix} closed")

    def parts(self, header: Header) -> dict[str, bytes]:
        ids = list(task_ids(header))
        return dict(zip(ids, self.store.get_many([self._part_key(one) for one in ids]), strict=True))

    def close(self, *, round_id: str, fails: bool) -> None:
        self.store.put(f"{self._prefix(round_id, fails)} closed", b"yes")

    def _prefix(self, round_id: str, fails: bool) -> str:
        return self.id + round_id + " failure" * fails

    def _part_key(self, task_id: str) -> str:
        return f"{self.id} part {task_id}"

    def _have_ended(self, members: Header) -> bool:
        """In random order, most tasks find a missing part with one call, however the header is worked through."""
        ids = list(task_ids(members))
        random.shuffle(ids)
        slices = [ids[:BATCH_MESSAGES_MAX], *batches(ids[BATCH_MESSAGES_MAX:], BATCH_MESSAGES_MAX * PARALLEL_CALLS_MAX)]
        return all(self.store.has_all([self._part_key(one) for one in some]) for some in slices)

    def _added(self) -> list[Header]:
        added: list[Header] = []
        while True:
            for value in self.store.get_many(
                [f"{self.id} added {len(added) + step}" for step in range(BATCH_MESSAGES_MAX)]
            ):
                if not value:
                    return added
                added.append(json.loads(value))


@functools.lru_cache(CACHED_HEADERS_MAX)
def _first_header(run: Run) -> list[Header]:
    return list(json.loads(run.store.get(f"{run.id} header") or "[]"))
