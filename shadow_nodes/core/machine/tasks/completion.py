"""The end of a task: it is done, dead-lettered, expired, cancelled, dropped or moved.

Invariant: a task leaves the index only through ``end``, or by a purge. So its status, its notice and the release of its
dependents come about in the same entry, once.
"""

from __future__ import annotations

from shadow_nodes.core.machine import dead_letters, fan_out
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import bridge_loans, ended_tasks, priority_lanes
from shadow_nodes.core.machine.tasks.status import look_up, status_of
from shadow_nodes.core.machine.tasks.task_index import Task, is_placeholder
from shadowq.protocol import versions
from shadowq.protocol.commands import Cancel, Items, Refusal
from shadowq.protocol.tasks import Action, Phase, Status, releases_dependents


def end(state: State, task: Task, phase: Phase, reason: str = "", result: str = "") -> None:
    index, key = state.index, task.key
    if task.id:
        if state.settings.rules.status_ms or task.reply_to or task.name or index.has_dependencies:
            _tell_others(state, task, status_of(state, task, phase, reason, state.now_ms, result=result))
        if index.keys.get(task.id) == key:  # a replay can bring a second message with the same id
            index.keys.pop(task.id)
    priority_lanes.remove(state, task)
    index.ages.pop((task.since_ms, key))
    index.progress.pop(key)
    if task.accounted:
        index.failures.pop(key)
    if task.source:
        index.dead_letters.pop((task.group_id, key))
    if task.unique_key and (holder := index.unique.get((task.group_id, task.unique_key))) and holder[0] == key:
        index.unique.pop((task.group_id, task.unique_key))
    for other in task.waits_for:
        index.dependents.pop((other, key))
    state.table.drop(task)


def fail(state: State, task: Task, action: Action, phase_if_dropped: Phase, reason: str) -> None:
    if action is not Action.DEAD_LETTER or not state.settings.dead_letter_queue:
        end(state, task, phase_if_dropped, reason)
        return
    dead_letters.put_task(state, task, reason)
    end(state, task, Phase.DEAD_LETTERED, reason)


def miss_deadline(state: State, task: Task) -> None:
    fail(state, task, state.settings.rules.on_deadline, Phase.EXPIRED, "deadline")


def cancel(state: State, command: Cancel) -> Items | None:
    running = command.running and state.version >= versions.CANCEL_RUNNING
    outcomes = [_cancel_one(state, look_up(state, *reference), running) for reference in command.references]
    return Items(outcomes) if any(outcomes) else None


def _cancel_one(state: State, found: Task | Status | None, running: bool) -> Refusal | None:
    if found is None:
        return Refusal.UNKNOWN_MESSAGE
    if isinstance(found, Task) and (running or found.phase is not Phase.IN_FLIGHT):
        end(state, found, Phase.CANCELLED)
        return None
    return None if found.phase is Phase.CANCELLED else Refusal.NOT_WAITING


def _tell_others(state: State, task: Task, status: Status) -> None:
    index = state.index
    # the original of an inherited task may have succeeded
    if task.reply_to and (status.phase is Phase.DONE or task.key >= index.inherited_below):
        fan_out.notify(state, task, status, task.reply_to)
    if index.dependents.count and not bridge_loans.has_left(status):
        failure = "" if releases_dependents(status) else f"dependency {task.name or task.id}: {status.phase.text}"
        for key in filter(index.has_dependents, index.keys_awaiting(task)):
            index.releases.put((bool(failure), key), f"{task.id} {failure}" if is_placeholder(key) else failure)
    ended_tasks.keep(state, status)
