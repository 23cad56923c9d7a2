"""How a queue enters task mode, and how messages become tasks.

Model: a queue is in task mode from the first message or rule that needs it, until its index is empty again. Messages
from before stay in window and tail until they are *adopted*. A standard queue adopts them as receives need them. A
queue whose groups can be closed adopts all of them, some in each entry. A FIFO queue's new messages wait behind them.
Invariant: in a FIFO queue, each group's tasks are older than its other messages.
"""

import sys

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog import memory_window
from shadow_nodes.core.machine.backlog.message import FRESH, Message
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import dependencies, key_waits, names, priority_order, resuming, retention
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol import versions
from shadowq.protocol.commands import Content
from shadowq.protocol.ids import message_id
from shadowq.protocol.tasks import EXCLUSIVE_KEY_PREFIX, NO_LIMITS, NO_OPTIONS, Phase, TaskOptions


def need_task_mode(state: State, content: Content) -> None:
    """Call it before a message is made of the content."""
    if content.task is not None or (content.group_id and state.settings.rules.fair and not state.settings.fifo):
        state.enter_task_mode()


def holder_of_unique_key(state: State, content: Content) -> tuple[int, tuple[int, int, int]] | None:
    """(key, id) of the message of which this one would be a duplicate."""
    if content.task is None or not content.task.unique_key:
        return None
    return _holder_of(state, content.group_id, content.task.unique_key)


def _holder_of(state: State, group_id: str, unique_key: str) -> tuple[int, tuple[int, int, int]] | None:
    found = state.index.unique.get((group_id, unique_key))
    if found is None:
        return None
    key, holder_id, until_ms = found
    if not until_ms and is_exclusive(state, unique_key):
        return key, holder_id
    if not until_ms:  # timers.py may be late to end a task that can no longer run
        holder = state.index.tasks[key]
        since_ms = state.now_ms if retention.is_spared(state, holder) else holder.since_ms
        until_ms = state.expiry_ms(since_ms)
        if holder.expires_ms:
            until_ms = min(until_ms, max(holder.expires_ms, holder.delivery.until_ms))
    return (key, holder_id) if until_ms > state.now_ms else None


def is_exclusive(state: State, unique_key: str) -> bool:
    return unique_key.startswith(EXCLUSIVE_KEY_PREFIX) and state.version >= log_versions.EXCLUSIVE_KEYS


def add(state: State, message: Message, batch: dependencies.Batch) -> None:
    """Adds a new message to the queue, in either mode. The caller ends with ``dependencies.link(state, batch)``."""
    if not state.task_mode or (state.settings.fifo and state.plain_count):
        memory_window.add(state, message)
    else:
        _make_task(state, message, batch)


def adopt(state: State, message: Message) -> None:
    """Makes a task of a message of the window. In a FIFO queue, also of those before it in its group."""
    for one in state.order.up_to(message):
        batch: dependencies.Batch = []
        _make_task(state, one, batch)
        state.table.leave(one)
        state.order.remove(one, state.now_ms)
        dependencies.link(state, batch)


def as_task(state: State, message: Message) -> Task:
    """Adopts the message if it is no task yet."""
    if not isinstance(message, Task):
        state.enter_task_mode()
        adopt(state, message)
    return state.index.tasks[message.key]


def adopt_oldest(state: State, count: int) -> None:
    for _ in range(min(count, state.plain_count)):
        memory_window.refill(state)
        oldest = state.table.first()
        assert oldest is not None, "a queue with a tail has a window"
        adopt(state, oldest)


def adopt_within_budget(state: State, *, all_of_it: bool = False, most: int = sys.maxsize) -> None:
    """By default, it leaves half of the entry's budget to the command that needs the tasks."""
    count = min(state.budget if all_of_it else state.budget // 2, state.plain_count, most)
    state.budget -= count
    adopt_oldest(state, count)


def index_all_names(state: State) -> bool:
    """False: a FIFO queue has new messages that still wait to be adopted, so it does not know their ids and names."""
    if not (state.task_mode and state.settings.fifo):
        return True
    adopt_within_budget(state)
    return not state.plain_count


def adopts_all(state: State) -> bool:
    """Whether the older messages of a closed group could hide those of an open one."""
    return state.plain_count > 0 and (state.settings.fifo or state.settings.rules.group_limits != NO_LIMITS)


def hides_flights(state: State) -> bool:
    """Whether groups have a limit, and do not know all their messages in flight yet. Then nothing may be received."""
    return state.order.in_flight > 0 and state.settings.rules.group_limits.in_flight > 0


def adopt_visible(state: State) -> None:
    """A standard queue adopts the message that a receive would get if there were no tasks."""
    if message := state.order.pop(state.now_ms) or memory_window.pop_from_tail(state):
        _make_task(state, message, [])
        state.table.leave(message)


def _options_of(state: State, message: Message) -> TaskOptions:
    """A dead letter asks nothing of its dead-letter queue. Nor does a message from before task mode.

    Before version 7, a queue without statuses ignores the options of a task that has unmet dependencies.
    """
    if message.source or message.key < state.index.first_key:
        return NO_OPTIONS
    options = state.table.content(message).task or NO_OPTIONS
    is_ignored = options.unmet_unix_ms and not state.settings.rules.status_ms and state.version < versions.WHOLE_MOVES
    return resuming.lasting(options) if is_ignored else options


def _make_task(state: State, message: Message, batch: dependencies.Batch) -> None:
    index, rules, delivery = state.index, state.settings.rules, message.delivery
    options = _options_of(state, message)
    identity = (message.session, message.counter, message.index)
    task = Task(message.key, None, *identity, message.sent_ms, message.group_id, message.source, delivery, message.past)
    task.size_bytes = message.size_bytes
    task.since_ms = message.sent_ms
    task.tracked = int(state.version >= log_versions.TASK_FAILURES)
    if options is not NO_OPTIONS or rules.status_ms:
        task.id = message_id(*identity)
        index.keys.put(task.id, task.key)
        _apply_options(state, task, options)
        if options is not NO_OPTIONS:
            options = dependencies.with_undone(state, task, options)
    if not delivery.number:
        task.due_ms, task.delivery = max(task.due_ms, delivery.until_ms), FRESH
    if not state.settings.fifo:
        task.rank = priority_order.rank_of(task.since_ms, options.priority, rules.advantage_ms)
    if options.after or task.waits_for or (options.unique_key and dependencies.lacks_its_key(state, task, options)):
        batch.append((task, options))
    elif task.delivery.until_ms > state.now_ms:
        task.phase = Phase.IN_FLIGHT
    else:
        task.phase = priority_order.phase_when_free(state, task)
    index.ages.put((task.since_ms, task.key), True)
    if task.source:
        index.dead_letters.put((task.group_id, task.key), True)
    priority_order.add(state, task)


def _apply_options(state: State, task: Task, options: TaskOptions) -> None:
    index = state.index
    task.name, task.reply_to = options.name, options.reply_to
    if options.delay_ms or options.delay_until_unix_ms:
        due_ms = max(task.sent_ms + options.delay_ms, options.delay_until_unix_ms - state.unix_offset_ms)
        task.due_ms = task.since_ms = due_ms  # or a long delay would leave no time to receive it
    if options.expires_unix_ms:
        task.expires_ms = max(options.expires_unix_ms - state.unix_offset_ms, 1)
    if options.name:
        names.take(state, task)
    if options.first_progress:
        index.progress.put(task.key, options.first_progress)
    if options.unique_key:
        _take_unique_key(state, task, options.unique_key)


def _take_unique_key(state: State, task: Task, unique_key: str) -> None:
    index, unique_ms, scoped = state.index, state.settings.rules.unique_ms, (task.group_id, unique_key)
    if state.version >= versions.WHOLE_MOVES and _holder_of(state, *scoped) is not None:
        if not index.unique[scoped][2]:  # A key that is held for a time only keeps sends out.
            key_waits.wait(index, task, unique_key, is_fifo=state.settings.fifo)
        return
    if is_exclusive(state, unique_key):
        unique_ms = 0
        if _holder_of(state, *scoped) is not None:  # it was redriven or adopted: a send is deduplicated before
            return
    if (former := index.unique.get(scoped)) is not None:
        index.unique_timers.pop((former[2], former[0]))
    until_ms = state.now_ms + unique_ms if unique_ms else 0
    index.unique.put(scoped, (task.key, (task.session, task.counter, task.index), until_ms))
    if until_ms:
        index.unique_timers.put((until_ms, task.key), scoped)
    else:
        task.unique_key = unique_key
