"""Redrives (SQS: message move tasks): messages leave a dead-letter queue, for their sources or another queue.

A redrive deletes the expired messages that it meets. Both count against the entry's budget.
"""

from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.machine.backlog.message import Message
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import completion, enqueue, operator_repairs, priority_order, retention
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol import versions
from shadowq.protocol.commands import DENIED, Redrive, Redriven
from shadowq.protocol.tasks import Phase

EXAMINED_PER_REDRIVE_MAX = 10_000
"""Dead letters that one Redrive without a target examines. Some cannot move: they are in flight, or blocked by their
group."""


def redrive(state: State, command: Redrive) -> Redriven:
    """Moves visible messages into the outbox, as many as the command and the entry's budget allow.

    ``Redriven.remaining`` is 0 once a later Redrive of the task could move nothing more. If it is not 0 although
    nothing was moved, the task has to wait for outbox messages to be settled, or for messages in flight.
    """
    if state.version < versions.COUNTED_REDRIVES:
        return _step(state, command)
    total = state.accepted.last.get(job := f"redrive/{command.task}", 0)
    if not command.max_messages:
        return Redriven(total, 0)
    if (moved := _step(state, command)).count:
        state.accepted.take(job, total + moved.count, state.now_ms)
    return moved


def _step(state: State, command: Redrive) -> Redriven:
    if command.permitted is not None:
        state.enter_task_mode()  # a tail does not show a dead letter without giving it up
    if state.task_mode:
        return _redrive_tasks(state, command)
    if command.target:
        through = 0
        count, exhausted = _redrive_all(state, command)
    else:
        count, exhausted, through = _redrive_to_sources(state, command)
    order = state.order
    visible = state.message_count - order.in_flight - order.delayed
    if exhausted:
        return Redriven(count, visible if state.settings.fifo and _has_blocked(state, command) else 0)
    return Redriven(count, visible, through)


def _has_blocked(state: State, command: Redrive) -> bool:
    """Whether a FIFO queue has messages that only a later Redrive can move.

    They are in flight, or blocked by others of their group.
    """
    if command.target:
        return bool(state.outbox.blocked or state.order.in_flight or state.tail.count)
    return any(True for _ in state.table.dead_letters_after(0))


def _redrive_all(state: State, command: Redrive) -> tuple[int, bool]:
    """Returns (how many were moved, whether no visible message is left)."""
    order, now_ms = state.order, state.now_ms
    horizon_ms = state.horizon_ms
    count = 0
    exhausted = False
    while count < command.max_messages and state.budget:
        message = order.pop(now_ms) or memory_window.pop_from_tail(state)
        if message is None:
            exhausted = True
            break
        state.budget -= 1
        if message.sent_ms <= horizon_ms:
            state.drop_popped(message)
        else:
            state.move_popped_to_outbox(message, command.target, redriven=True, began_unix_ms=command.began_unix_ms)
            count += 1
    order.finish(now_ms)
    return count, exhausted


def _redrive_to_sources(state: State, command: Redrive) -> tuple[int, bool, int]:
    """Returns (how many were moved, whether the end was reached, the key of the last message examined).

    It examines dead letters only, since any number of other messages may lie between them.
    """
    order, now_ms = state.order, state.now_ms
    count, through = 0, command.after
    for examined, message in enumerate(state.table.dead_letters_after(command.after)):
        if count >= command.max_messages or not state.budget or examined >= EXAMINED_PER_REDRIVE_MAX:
            return count, False, through
        through = message.key
        if order.may_return_to_source(message, now_ms):
            count += _return_to_source(state, message, command)
    if state.settings.fifo and state.table.dead_letters_count:
        return count, True, through  # those of the tail may not overtake them
    while state.tail.dead_letters and count < command.max_messages and state.budget:
        dead_letter = state.tail.pop_dead_letter()
        if dead_letter is None:
            state.budget -= 1
        else:
            count += _return_to_source(state, dead_letter, command)
    return count, not state.tail.dead_letters, through or 1  # 0 would tell the task that it has to wait


def _return_to_source(state: State, message: Message, command: Redrive) -> bool:
    """Moves a dead letter into the outbox. Returns False if it has expired, and is deleted instead."""
    assert message.source, "only dead letters have a source"
    state.budget -= 1
    if message.sent_ms <= state.horizon_ms:
        state.drop(message)
        return False
    outgoing = state.outbox_message(message, message.source, redriven=True, began_unix_ms=command.began_unix_ms)
    state.drop(message)
    state.outbox.put(outgoing, state.settings.fifo)
    state.order.outbox_changed(outgoing.content.group_id, state.now_ms)
    return True


def _redrive_tasks(state: State, command: Redrive) -> Redriven:
    """Goes through the tasks by key, once all messages are tasks. Limits and priorities do not matter here."""
    index = state.index
    enqueue.adopt_within_budget(state, all_of_it=True)
    count, through = 0, command.after
    while count < command.max_messages and state.budget:
        key = index.tasks.after(through)
        if key is None:
            held_up = index.tasks.count if command.target else index.dead_letters.count
            return Redriven(count, min(held_up, _visible(state)) if state.settings.fifo else 0)
        task, through = index.tasks[key], key
        state.budget -= 1
        target = command.target or task.source
        if retention.is_over(state, task):
            retention.review(state, task)
        elif target and _may_leave(state, task) and not _would_overtake(state, task, command):
            if command.permitted is not None and target not in command.permitted:
                return Redriven(count, DENIED)
            outgoing = state.outbox_message(task, target, redriven=True, began_unix_ms=command.began_unix_ms)
            state.outbox.put(outgoing, state.settings.fifo)
            completion.end_as_moved(state, task)
            count += 1
    return Redriven(count, _visible(state), through or 1)  # 0 would say that the end was reached


def _may_leave(state: State, task: Task) -> bool:
    """Since version 7 a workflow that was parked here leaves whole, with the steps that wait."""
    if task.phase is Phase.BLOCKED and state.version >= versions.WHOLE_MOVES:
        return not operator_repairs.has_earlier_dependency(state, task)
    return task.phase is Phase.READY


def _visible(state: State) -> int:
    return state.message_count - state.in_flight - state.order.delayed - state.index.delays.count - state.index.blocked


def _would_overtake(state: State, task: Task, command: Redrive) -> bool:
    if not state.settings.fifo:
        return False
    if command.target:
        return state.index.groups[task.group_id].head != task.key
    return state.index.dead_letters.after((task.group_id, 0)) != (task.group_id, priority_order.place_of(state, task))
