"""The command that brings deleted messages back.

Model: a message returns under a new key, since receipt handles name the old one. Since version 7 it also takes its old
place in a FIFO group, and the tasks that depend on it wait for it again. An undo takes many commands, so its first ones
close the groups that it will add to, and name those tasks.
Invariant: a group stays closed only while Undos keep coming, so an interrupted undo stalls nothing for long.
"""

from itertools import accumulate

from shadow_nodes.core.machine.commands.sending import accept
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import dependencies, ended_tasks, enqueue, priority_order
from shadow_nodes.core.machine.tasks.task_index import Task
from shadow_nodes.core.machine.tasks.timers import WORK_PER_ENTRY
from shadowq.protocol import versions
from shadowq.protocol.commands import Reached, Refusal, Refused, Undo
from shadowq.protocol.history import UNDONE


def undo(state: State, command: Undo, session: int, counter: int, seq: int) -> Refused | Reached:
    """The caller has checked that the queue has room. ``seq`` is that of the present entry."""
    if state.accepted.last_of(UNDONE) > command.seen_seq:
        return Refused(Refusal.OUTDATED)
    is_whole = state.version >= versions.WHOLE_MOVES
    if is_whole and (state.settings.fifo or command.awaited):
        state.enter_task_mode()
    if is_whole and state.settings.fifo:  # Only tasks can have another one put between them.
        enqueue.adopt_within_budget(state, all_of_it=True, most=WORK_PER_ENTRY)
        if state.plain_count:
            return Refused(Refusal.ADOPTING)
    state.accepted.take(UNDONE, seq, state.now_ms)
    first_key = state.table.next_key
    accept(state, command, session, counter)
    if is_whole and state.task_mode:
        _take_old_places(state, command, first_key)
        for task_id, parent_id in command.waits:
            dependencies.wait_again(state, task_id, parent_id)
        for group_id, place in command.awaited.items():
            priority_order.close_behind(state, group_id, place)
    return Reached(seq, len(command.messages))


def _take_old_places(state: State, command: Undo, first_key: int) -> None:
    """The queue has skipped each message whose number did not rise. A task may have failed on arrival."""
    highest = accumulate((one.number for one in command.messages if one.number > 0), max)
    for key, number in enumerate(dict.fromkeys(highest), first_key):
        if (task := state.index.tasks.get(key)) is not None:
            ended_tasks.forget_outcome(state, task.id)
            if state.settings.fifo and not _waits_for_later(state, task, command.place_of(number)):
                priority_order.put_back(state, task, command.place_of(number))


def _waits_for_later(state: State, task: Task, place: int) -> bool:
    """At that place it would hold up its own dependency for ever. Managers leave such a task out."""
    awaited = filter(None, map(state.index.tasks.get, task.waits_for))
    return any(priority_order.place_of(state, one) > place for one in awaited)
