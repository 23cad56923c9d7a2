"""Tasks go to consumers and come back: receives, and changes of visibility.

Invariant: a receive checks limits, deadline and retention itself. So they hold even while timers.py is behind.
"""

from collections.abc import Iterator

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.message import Delivery, Message
from shadow_nodes.core.machine.dead_letters import is_exhausted
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import (
    backoff,
    bridge_loans,
    completion,
    enqueue,
    priority_order,
    retention,
    retiming,
)
from shadow_nodes.core.machine.tasks.task_index import Group, Task
from shadowq.protocol import versions
from shadowq.protocol.commands import Receive
from shadowq.protocol.tasks import Action, Phase


def take(state: State, command: Receive, wanted: int, until_ms: int) -> list[Task]:
    """Delivers at most so many tasks."""
    now_ms, fifo = state.now_ms, state.settings.fifo
    if enqueue.adopts_all(state):
        enqueue.adopt_within_budget(state)
    wanted = 0 if enqueue.hides_flights(state) else min(wanted, state.room_for_tasks(now_ms))
    taken: list[Task] = []
    visited: dict[str, None] = {}
    offered = _offered(state)
    while len(taken) < wanted and (found := next(offered, None)) is not None:
        task, group = found
        visited[group.id] = None
        if state.index.retimed is not None:
            retiming.retime(state, task)
        number = max(task.reported, task.delivery.number - ((task.key, task.delivery.number) in command.again))
        if _may_run(state, task, number - task.unstarted):
            task.consumer = command.consumer
            if not task.tracked and state.version >= log_versions.TASK_FAILURES:
                task.tracked, task.accounted = 1, number
            if bridge_loans.lends_to(state, command.consumer):
                bridge_loans.lend(task, number + 1)
            first_ms = task.delivery.first_ms if number else now_ms
            priority_order.deliver(state, task, group, Delivery(number + 1, first_ms, now_ms, until_ms))
            taken.append(task)
        elif state.budget:
            state.budget -= 1
            _give_up(state, task, command)
        else:
            break
    if until_ms <= now_ms:
        for task in taken:
            priority_order.move(state, task, Phase.READY)
    if fifo:
        for group_id in visited:
            priority_order.end_turn(state, group_id)
    return taken


def _offered(state: State) -> Iterator[tuple[Task, Group]]:
    """The ready tasks, in order. The caller delivers or ends each before it asks for the next."""
    fifo = state.settings.fifo
    while True:
        if state.plain_count and not fifo:
            enqueue.adopt_visible(state)
        group = priority_order.next_group(state)
        if group is None:
            return
        if not priority_order.room_of(state, group):  # the limits have just been lowered
            if not state.budget:
                return
            state.budget -= 1
            priority_order.arrange(state, group)
            continue
        task: Task | None = state.index.tasks[group.head]
        keys: set[str] = set()  # Tasks that have come back may share a unique key, and must not run together.
        while task is not None and task.phase is Phase.READY and task.unique_key not in keys:
            if task.unique_key and state.version >= versions.WHOLE_MOVES:
                keys.add(task.unique_key)
            yield task, group
            goes_on = fifo and group.id not in state.outbox.blocked and priority_order.room_of(state, group)
            task = priority_order.behind(state, task) if goes_on else None


def _may_run(state: State, task: Task, receives: int) -> bool:
    return not (retention.is_over(state, task) or 0 < task.expires_ms <= state.now_ms or is_exhausted(state, receives))


def _give_up(state: State, task: Task, command: Receive) -> None:
    if retention.is_over(state, task):
        retention.expire(state, task)
    elif 0 < task.expires_ms <= state.now_ms:
        completion.miss_deadline(state, task)
    else:
        state.dead_lettered[id(command)] = state.outbox.next
        completion.fail(state, task, Action.DEAD_LETTER, Phase.DROPPED, "received too often")


# --- coming back ---------------------------------------------------------------------------------------------------


def replace_delivery(state: State, message: Message, delivery: Delivery) -> None:
    """A message that was received, task or not, becomes visible at another time."""
    if not isinstance(message, Task):
        state.order.replace_delivery(message, delivery, state.now_ms)
        if message.key < state.table.checkpoint_key:
            state.table.changed.add(message.key)
    elif delivery.until_ms > state.now_ms:
        priority_order.move(state, message, Phase.IN_FLIGHT, delivery)
    else:
        give_back(state, message, delivery)


def may_fly_again(state: State, message: Message) -> bool:
    """Return whether the in-flight limits let a consumer keep a message whose visibility timeout has ended."""
    if not state.task_mode or (isinstance(message, Task) and message.phase is Phase.IN_FLIGHT):
        return True
    if isinstance(message, Task) and message.phase is Phase.BLOCKED:  # An undo has brought its dependency back.
        return False
    if state.settings.rules.group_limits.in_flight and (state.order.in_flight or not isinstance(message, Task)):
        return False  # its group could not count right
    rules = state.settings.rules
    of_group = priority_order.group_of(state, message.group_id).load.in_flight if message.group_id else 0
    return not (0 < rules.queue_limits.in_flight <= state.in_flight or 0 < rules.group_limits.in_flight <= of_group)


def give_back(state: State, task: Task, delivery: Delivery, delay_ms: int = 0) -> None:
    """The task's time in flight has ended, at ``delivery.until_ms``. ``delay_ms``: what its worker asks for."""
    assert task.phase is Phase.IN_FLIGHT
    if task.cancelled:
        completion.end(state, task, Phase.CANCELLED)
        return
    wait_ms = backoff.retry_wait_ms(state, task, delay_ms)
    task.due_ms = delivery.until_ms + wait_ms
    priority_order.move(state, task, priority_order.phase_when_free(state, task), delivery)
