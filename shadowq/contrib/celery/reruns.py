"""A task that an operator runs again gets its new outcome. shadowq/protocol/reruns.py says how its message is marked.

Model: a task's first *run* is 0, and later ones have higher numbers. Before a later run begins, its worker forgets the
results of earlier runs, so that any backend takes the new one. A redelivery is the same run, and forgets nothing.
Invariant: the result of a revoked task is never forgotten.
"""

import time
from collections.abc import Iterator
from typing import Any, Final

from celery import states
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend

RUN: Final = "shadowq_run"
"""This is a property of a message, an option of a signature, and a key in the results of ShadowQ's backend."""
FOLLOWS: Final = "shadowq_follows"
"""This property or option has the id of the task, or of the chord's group, that sends the message whenever it runs."""


def run_of(request: Any) -> int:
    return int((getattr(request, "properties", None) or {}).get(RUN, 0))


def stored(backend: Any, task_id: str) -> dict[str, Any]:
    """Return the task's entry in the backend. Workers cannot read the replies of ``rpc://``."""
    if isinstance(backend, DisabledBackend | RPCBackend):
        return {"status": states.PENDING}
    return dict(backend.get_task_meta(task_id, cache=False))


def is_revoked(entry: dict[str, Any]) -> bool:
    """Celery also calls a task revoked that has only expired."""
    return bool(entry["status"] == states.REVOKED and str(entry["result"]) != "expired")


def forget_earlier(backend: Any, task_id: str, entry: dict[str, Any], run: int) -> None:
    if entry["status"] in states.READY_STATES and entry.get(RUN, 0) < run and not is_revoked(entry):
        backend.forget(task_id)


def ids_in(signatures: Any) -> Iterator[str]:
    """Yield the ids of the tasks in a signature, or in a list of them, with those of nested groups and chords."""
    for one in [signatures] if isinstance(signatures, dict) else signatures or ():
        if one.get("subtask_type"):
            for part in ("tasks", "header", "body"):
                yield from ids_in(one["kwargs"].get(part))
        elif task_id := one["options"].get("task_id"):
            yield task_id


def inherited(request: Any) -> dict[str, int]:
    """Return the options for what this task sends, which are empty in its first run."""
    return next_run(request) if run_of(request) else {}


def next_run(request: Any) -> dict[str, int]:
    """Return the option of a run that supersedes all that the same undo has brought back."""
    return {RUN: max(run_of(request) + 1, time.time_ns() // 1_000_000)}


def mark_followers(request: Any) -> None:
    """Only ShadowQ's backend is certain to send a chord's body again, so only that sets the body's FOLLOWS."""
    for signature in [*(request.chain or ())[-1:], *(request.callbacks or ())]:
        signature["options"].update({FOLLOWS: request.id} | inherited(request))
    if request.chord:
        request.chord["options"].update(inherited(request))
