"""The retention period of a task, which ends with a dead letter if the queue has a queue for those. Since version 5.

Model: the period bounds how long a task waits for a consumer. It does not end while the task runs, or waits for its
retry or for another task: it is moved on instead. Other messages expire as in SQS, unless the queue keeps them.
Invariant: no task is kept for ever unless its worker asks for that, since no cycle of tasks moves a period on.
"""

from collections.abc import Iterator

from shadow_nodes.core.machine import dead_letters, log_versions
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import completion, key_waits
from shadow_nodes.core.machine.tasks.priority_order import place_of
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol import versions
from shadowq.protocol.limits import VISIBILITY_TIMEOUT_MAX_MS
from shadowq.protocol.tasks import Action, Phase, WorkReport


def is_over(state: State, task: Task) -> bool:
    return task.since_ms <= state.horizon_ms


def is_spared(state: State, task: Task) -> bool:
    """Whether the end of its period would not end it now."""
    return _later_beginning_ms(state, task) is not None


def review(state: State, task: Task) -> None:
    """Its period is over. Afterwards the task has ended, or its period is not over any more."""
    if (since_ms := _later_beginning_ms(state, task)) is None:
        expire(state, task)
    else:
        _begin_at(state, task, since_ms)


def expire(state: State, task: Task) -> None:
    if task.phase is Phase.BLOCKED and state.version >= log_versions.TASK_FAILURES:
        drops = state.settings.rules.on_failed_dependency is Action.DROP
        action = Action.DROP if drops else Action.DEAD_LETTER
        completion.fail(state, task, action, Phase.EXPIRED, dead_letters.NEVER_RELEASED)
    else:
        action = Action.DEAD_LETTER if _has_new_rules(state, task) else Action.DROP
        completion.fail(state, task, action, Phase.EXPIRED, dead_letters.EXPIRED)


def outlast_retry(state: State, task: Task, report: WorkReport) -> None:
    """Where attempts are unlimited, only the retention period ends a task that always fails. So a backoff counts there.

    So does the time in which workers pass a task on because they do not understand it.
    """
    is_limited = state.settings.max_receive_count > 0 and not report.unstarted
    if is_limited or report.snoozed or report.ms > VISIBILITY_TIMEOUT_MAX_MS:
        outlast(state, task, max(task.due_ms, state.now_ms))


def outlast(state: State, task: Task, due_ms: int) -> None:
    """The task can be received from then on. If less than half of its period would be left, that begins again."""
    if due_ms > task.since_ms + state.settings.retention_ms // 2 and _has_new_rules(state, task):
        _begin_at(state, task, due_ms)


def _has_new_rules(state: State, task: Task) -> bool:
    """A dead letter asks nothing of its queue, and a lost message has nothing left to keep."""
    is_task = bool(task.id or task.reported or task.cancelled or state.keeps_expired) and not task.source
    return is_task and state.version >= log_versions.TASK_RETENTION and not task.is_withheld(state.now_ms)


def _later_beginning_ms(state: State, task: Task) -> int | None:
    """None if the task waits only for a consumer, or for what may never come."""
    if not _has_new_rules(state, task):
        return None
    if task.phase is Phase.IN_FLIGHT and task.delivery.until_ms > state.now_ms:
        return task.delivery.until_ms - state.settings.retention_ms
    if any(_may_release(state, key) for key in task.waits_for) or _has_active_parent(state, task):
        return state.now_ms
    if (holder := key_waits.awaited_holder(state.index, task)) is not None:  # Older tasks alone make no cycle.
        return state.now_ms if holder.key < task.key or holder.phase is not Phase.BLOCKED else None
    if state.settings.fifo:  # it lasts as long as the task that holds it up
        head = state.index.tasks[state.index.groups[task.group_id].head]
        if head.key != task.key:  # if the head's period is over too, its review may come next
            since_ms = _later_beginning_ms(state, head) if is_over(state, head) else head.since_ms
            return state.now_ms if since_ms is not None and head.phase is Phase.IN_FLIGHT else since_ms
    return None


def _has_active_parent(state: State, task: Task) -> bool:
    """A parent may be back behind a placeholder. If it is blocked, or held up by the task, that may be a cycle."""
    index, parents = state.index, state.index.parents.get(task.key)
    keys = filter(None, map(index.keys.get, () if parents is None else parents.ids))
    back: Iterator[Task] = filter(None, map(index.tasks.get, keys))  # One that is just arriving has only its key yet.
    if state.settings.fifo and state.version >= versions.WHOLE_MOVES:
        back = (one for one in back if place_of(state, one) < place_of(state, task))
    return any(one.phase is not Phase.BLOCKED for one in back)


def _may_release(state: State, key: int) -> bool:
    index = state.index
    if index.tasks.get(key) is not None or index.releases.get((False, key)) is not None:
        return True
    return state.settings.rules.on_failed_dependency is Action.RUN and index.releases.get((True, key)) is not None


def _begin_at(state: State, task: Task, since_ms: int) -> None:
    index = state.index
    index.ages.pop((task.since_ms, task.key))
    task.since_ms = since_ms
    index.ages.put((since_ms, task.key), True)
    index.tasks.put(task.key, task)
