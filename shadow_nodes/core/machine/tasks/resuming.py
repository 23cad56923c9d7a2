"""What a task takes along when it leaves its queue, so that it can go on where it was.

Model: a task that leaves while it waits for others is *marked* (``TaskOptions.unmet_unix_ms``). Its options then have
the ids of the dependencies that it has not met, and the queue that gets it waits for those (dependencies.py). A
dead-letter queue only holds the options. Since version 7, shadowq/protocol/moves.py says which of them go along.
Invariant: only a queue that has obeyed a mark removes it.
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from shadow_nodes.core.machine.backlog.message import Message
from shadow_nodes.core.machine.tasks.task_index import Task, TaskIndex
from shadowq.protocol import moves
from shadowq.protocol.moves import Consent, Move, Property
from shadowq.protocol.tasks import (
    ANY_SHARD_KEY_PREFIX,
    EXCLUSIVE_KEY_PREFIX,
    LIFTED_UNIX_MS,
    NO_OPTIONS,
    Phase,
    TaskOptions,
    releases_dependents,
)

Change = Callable[[TaskOptions], TaskOptions]
"""It reads no state, because options that are on disk are changed only when they are read."""
Leaving = Callable[[TaskOptions | None], TaskOptions | None]
"""This is a Change for a message that may have no options."""


def by_table(move: Move, without: Consent, resume: Change, due_unix_ms: int | None, now_unix_ms: int) -> Leaving:
    """``resume`` works out the dependencies. ``due_unix_ms`` is None for a dead letter, whose options have it."""

    def change(options: TaskOptions | None) -> TaskOptions | None:
        if options is None and not due_unix_ms:
            return None
        options = options or NO_OPTIONS
        due_ms, resumed = options.delay_until_unix_ms if due_unix_ms is None else due_unix_ms, resume(options)
        after = resumed.after if resumed.unmet_unix_ms else ()
        options = moves.carry(move, moves.as_of(options, due_ms, after, resumed.unmet_unix_ms), without)
        if Property.DEADLINE in without and options.unique_key.startswith(ANY_SHARD_KEY_PREFIX):
            options = replace(options, expires_unix_ms=LIFTED_UNIX_MS)
        elif move is not Move.REDRIVE:
            return options
        return replace(options, unmet_unix_ms=options.unmet_unix_ms or now_unix_ms)

    return change


def due_ms(message: Message, now_ms: int, *, with_retries: bool) -> int:
    """Return when the message's delay ends, or 0 if it has."""
    if message.delivery.number and not with_retries:
        return 0
    if isinstance(message, Task):
        until_ms = message.due_ms if message.phase in {Phase.DELAYED, Phase.BLOCKED} else 0
    else:
        until_ms = 0 if message.delivery.number else message.delivery.until_ms
    return until_ms if until_ms > now_ms else 0


def unmet(index: TaskIndex, task: Task, *, is_whole: bool = True) -> tuple[str, ...] | None:
    """Return the ids of the dependencies that a blocked task has not met. Before version 5 they were not noted.

    Since version 7 (``is_whole``), the success of an earlier copy does not count while the task waits for a later one.
    """
    if (parents := index.parents.get(task.key)) is None:
        return None
    awaited = {one.id for one in map(index.tasks.get, task.waits_for) if one is not None and is_whole}
    return tuple(one for one in parents.ids if one in awaited or not _has_succeeded(index, one))


def from_own_queue(index: TaskIndex, task: Task, now_ms: int, unix_offset_ms: int, *, is_whole: bool) -> Change:
    """The task leaves a queue that has obeyed its options. Since version 7, only the mark and ``after`` count."""
    if task.phase is not Phase.BLOCKED:
        return partial(replace, after=(), unmet_unix_ms=0)
    changes: dict[str, object] = {
        "unmet_unix_ms": now_ms + unix_offset_ms,
        "delay_ms": 0,
        "delay_until_unix_ms": task.due_ms + unix_offset_ms if task.due_ms > now_ms else 0,
    }
    if task.expires_ms <= now_ms:  # a redrive could not help it otherwise
        changes["expires_unix_ms"] = 0
    if (after := unmet(index, task, is_whole=is_whole)) is not None:  # by now, their names may stand for other tasks
        changes["after"] = after
    return partial(replace, **changes)


def from_other_queue(message: Message, began_unix_ms: int) -> Change:
    """The message leaves a queue that has only held it. ``began_unix_ms``: when its redrive began."""
    was_never_received = bool(message.source) and message.past is None

    def change(options: TaskOptions) -> TaskOptions:
        if options.unmet_unix_ms:
            return replace(options, unmet_unix_ms=max(options.unmet_unix_ms, began_unix_ms))
        if options.after and was_never_received:  # version 4 has not marked its dead letters
            return replace(options, unmet_unix_ms=began_unix_ms, expires_unix_ms=0)
        return options

    return change


def _has_succeeded(index: TaskIndex, message_id: str) -> bool:
    ended = index.ended.get(message_id)
    return ended is not None and releases_dependents(ended[1])


# --- the rules before version 7, by which old logs are replayed


def lasting(options: TaskOptions) -> TaskOptions:
    """Return what a redrive has kept of every task."""
    return replace(moves.as_of(options, 0, ()), expires_unix_ms=0, unique_key="")


def redriven(options: TaskOptions) -> TaskOptions:
    """Return what a redrive has kept since version 5."""
    kept = lasting(options)
    if options.unique_key.startswith(EXCLUSIVE_KEY_PREFIX):
        kept = replace(kept, unique_key=options.unique_key)
    if not options.unmet_unix_ms:
        return kept
    times = {"delay_until_unix_ms": options.delay_until_unix_ms, "expires_unix_ms": options.expires_unix_ms}
    return replace(kept, after=options.after, unmet_unix_ms=options.unmet_unix_ms, **times)
