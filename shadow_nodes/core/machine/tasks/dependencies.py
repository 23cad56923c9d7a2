"""Tasks that wait for other tasks of their group.

Model: names and ids are looked up once, when the whole batch has arrived. A task that ends is listed in ``releases``,
and its dependents learn of that one at a time: there may be millions.
Invariant: a task is BLOCKED exactly while it ``waits_for`` others. Only names within one batch can point to a later
task, and managers refuse a batch with a cycle.
"""

from __future__ import annotations

from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import bridge_loans, completion, priority_lanes, status
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol.tasks import Action, Phase, Status, releases_dependents

Batch = list[tuple[Task, tuple[str, ...]]]
"""Tasks that have just arrived, each with the ids and names of its dependencies."""


def link(state: State, batch: Batch) -> None:
    for task, references in batch:
        failure = ""
        for reference in references:
            other = status.look_up(state, reference, task.group_id)
            if other is None or other.group_id != task.group_id or _is_guessed(reference, task, other):
                failure = f"dependency {reference}: missing"
            elif isinstance(other, Task):
                task.waits_for += (other.key,)
                state.index.dependents.put((other.key, task.key), True)
            elif bridge_loans.has_left(other):
                task.waits_for += (bridge_loans.KEY_OF_LEFT_TASK,)
            elif not releases_dependents(other):
                failure = f"dependency {reference}: {other.phase.text}"
        _go_on(state, task, failure)


def _is_guessed(reference: str, task: Task, other: Task | Status) -> bool:
    """No client was told the ids of a batch before sending it. With these, it could make a cycle unnoticed."""
    if not isinstance(other, Task) or (other.session, other.counter) != (task.session, task.counter):
        return False
    return other is task or reference != other.name


def release_one(state: State) -> None:
    """Tells one dependent that a task in ``releases`` has ended."""
    index = state.index
    (failed, key), failure = next(index.releases.items())
    edge = index.dependents.after((key, 0))
    if edge is None or edge[0] != key:
        index.releases.pop((failed, key))
        return
    index.dependents.pop(edge)
    task = index.tasks[edge[1]]
    task.waits_for = tuple(other for other in task.waits_for if other != key)
    _go_on(state, task, failure)


def _go_on(state: State, task: Task, failure: str) -> None:
    action = state.settings.rules.on_failed_dependency
    if failure and action is not Action.RUN:
        completion.fail(state, task, action, Phase.DROPPED, failure)
    else:
        priority_lanes.move(
            state, task, Phase.BLOCKED if task.waits_for else priority_lanes.phase_when_free(state, task)
        )
