"""After a restore, tasks get back their deadlines and due times. Before version 7, a delay in seconds only ran on.

Model: the index has the shard's time, which has stood still since the backup. So these times are too late by the
backup's age. Each entry computes those of some tasks again, in the order of their keys.
Invariant: no receive gets a task after its deadline, since it retimes each task first while this work lasts.
"""

from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import priority_order
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol.tasks import NO_OPTIONS, Phase

AGE = "restore/age"
"""Among the sources of its Accepts, a shard keeps its backup's age under this name, stamped with the first new key."""


def begin(state: State, age_ms: int) -> None:
    state.index.retimed = 0
    if age_ms or AGE in state.accepted.last:
        state.accepted.take(AGE, age_ms, state.now_ms, state.table.next_key)


def retime_some(state: State, budget: int) -> None:
    index, accepted = state.index, state.accepted
    while budget and index.retimed is not None:
        budget -= 1
        index.retimed = index.tasks.after(index.retimed)
        if index.retimed is not None:
            task = index.tasks[index.retimed]
            retime(state, task, accepted.last[AGE] if task.key < accepted.stamps.get(AGE, 0) else 0)


def retime(state: State, task: Task, age_ms: int = 0) -> None:
    """Without ``age_ms`` it may be repeated. An overdue task is due now, so it has its whole retention period."""
    is_delayed = task.since_ms > state.now_ms and task.phase in {Phase.DELAYED, Phase.BLOCKED}
    if not (is_delayed or task.expires_ms):
        return
    options = state.table.content(task).task or NO_OPTIONS
    due_ms = task.due_ms
    if is_delayed and (options.delay_until_unix_ms or age_ms) and not task.delivery.number:
        until_ms = options.delay_until_unix_ms
        wanted_ms = until_ms - state.unix_offset_ms if until_ms else task.since_ms - age_ms
        due_ms = max(wanted_ms, state.now_ms)
        state.index.ages.pop((task.since_ms, task.key))
        state.index.ages.put((due_ms, task.key), True)
        if not state.settings.fifo:
            task.rank += wanted_ms - task.since_ms
        task.since_ms = due_ms
    priority_order.set_times(
        state, task, due_ms, task.expires_ms and max(options.expires_unix_ms - state.unix_offset_ms, 1)
    )
