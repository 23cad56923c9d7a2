"""Finds a task by its id or name, and says how it stands."""

from msgspec.structs import replace

from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import failures, priority_order
from shadow_nodes.core.machine.tasks.task_index import Task, placeholder
from shadowq.protocol import versions
from shadowq.protocol.commands import Describe, Statuses
from shadowq.protocol.tasks import RESULT_LEFT_OUT, Phase, Status


def look_up(state: State, reference: str, group_id: str) -> Task | Status | None:
    """The task with this id, or the group's newest with this name. Its status if it has ended. None: unknown."""
    if not state.task_mode:
        return None
    index = state.index
    message_id = index.names.get((group_id, reference)) or reference
    key = index.keys.get(message_id)
    if key is not None and (task := index.tasks.get(key)) is not None:  # One that is just arriving has only its key.
        return task
    ended = index.ended.get(message_id)
    if ended is not None and awaits_erasure(state, *ended):
        return None if first_reader(state, message_id) is None else without_texts(ended[1])
    return None if ended is None else ended[1]


def awaits_erasure(state: State, since_ms: int, status: Status) -> bool:
    """A step of the clocks can move the status's time, and a review its ``since_ms``. So the earlier one counts."""
    erased_ms = state.index.erasure.first()
    return erased_ms is not None and min(since_ms, status.unix_ms - state.unix_offset_ms) <= erased_ms


def without_texts(status: Status) -> Status:
    """The reason of a task that has moved says whether its dependents may run."""
    return replace(status, reason=status.reason * (status.phase is Phase.MOVED), progress="", failures=())


def first_reader(state: State, message_id: str) -> str | None:
    edge = state.index.readers.after((message_id, ""))
    return edge[1] if edge is not None and edge[0] == message_id else None


def describe(state: State, command: Describe) -> Statuses:
    state.sessions.has_large_results = True
    found = [look_up(state, *reference) for reference in command.references]
    statuses = [_present_status(state, one) if isinstance(one, Task) else one for one in found]
    return Statuses(list(map(_brief, statuses)) if command.brief else statuses)


def _brief(status: Status | None) -> Status | None:
    return replace(status, reason=RESULT_LEFT_OUT, result_apart=0) if status and status.result_apart else status


def status_of(state: State, task: Task, phase: Phase, reason: str, time_ms: int, *, result: str = "") -> Status:
    index = state.index
    awaited = index.awaited_keys(task) if state.version >= versions.WHOLE_MOVES else task.waits_for
    others = (index.tasks.get(key) for key in awaited if phase is Phase.BLOCKED)
    return Status(
        task.id,
        phase,
        task.group_id,
        task.name,
        reason,
        time_ms and time_ms + state.unix_offset_ms,
        state.past(task).receives,
        task.consumer,
        index.progress.get(task.key) or "",
        result,
        tuple(other.id for other in others if other is not None),
        failures.of(state, task, done=phase is Phase.DONE),
    )


def _present_status(state: State, task: Task) -> Status:
    match task.phase:
        case Phase.IN_FLIGHT:
            reason, until_ms = "", task.delivery.until_ms
        case Phase.DELAYED:
            reason, until_ms = "backoff" if task.delivery.number else "", task.due_ms
        case Phase.BLOCKED if _lacks_a_parent(state, task):
            reason, until_ms = "dependencies, which must be redriven too", 0
        case Phase.BLOCKED:
            reason, until_ms = "dependencies", 0
        case _:
            reason, until_ms = _what_it_waits_for(state, task), 0
    return status_of(state, task, task.phase, reason, until_ms)


def _lacks_a_parent(state: State, task: Task) -> bool:
    parents = state.index.parents.get(task.key)
    absent = (one for one in (parents.ids if parents else ()) if state.index.keys.get(one) is None)
    return any(placeholder(task.group_id, one) in task.waits_for for one in absent)


def _what_it_waits_for(state: State, task: Task) -> str:
    group = state.index.groups[task.group_id]
    if not priority_order.room_of(state, group):
        return "group limit"
    if not group.offer:
        return "earlier messages of its group"
    return "a consumer" if state.room_for_tasks(state.now_ms) else "queue limit"
