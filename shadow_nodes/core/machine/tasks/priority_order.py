"""Where each task waits, and which one is received next.

Model: each group has a *ranking*, sorted by rank. In a standard queue it has the group's READY tasks. In a FIFO queue
it has all of them, so that a task which is not ready holds up those behind it. A group is *open* if the first task of
its ranking is ready and the group's limits have room. A task is also in ``flights`` or ``delays`` while its phase says
so. A task's *place* is its key, except that an undo gives a FIFO task the place that it had at first.
Invariant: only this file changes a task's phase or a group. Each change ends with ``arrange``.
"""

from itertools import islice

from shadow_nodes.core.machine.backlog.message import Delivery
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks.fairness_and_rate_limits import NOISY_PARTS, ConsumerLoad
from shadow_nodes.core.machine.tasks.task_index import Group, Task
from shadowq.protocol.history import UNDO_HOLD_MS, UNDONE
from shadowq.protocol.tasks import PRIORITY_NORMAL, Phase

BEFORE_ALL_RANKS = -(1 << 62)
NOISY_GROUPS_MAX = 2 * (NOISY_PARTS - 1)
"""No more groups can have over a tenth of one of the two measures."""


def rank_of(since_ms: int, priority: int, advantage_ms: int) -> int:
    """Return a task's rank: each level of priority above normal counts as having waited ``advantage_ms`` longer."""
    return since_ms - (priority - PRIORITY_NORMAL) * advantage_ms


def add(state: State, task: Task) -> None:
    index = state.index
    group = group_of(state, task.group_id)
    if state.settings.fifo:
        index.rankings.put((group.id, 0, task.key), True)
    _enter(state, task, group)
    arrange(state, group)


def place_of(state: State, task: Task) -> int:
    return task.rank if task.rank and state.settings.fifo else task.key


def put_back(state: State, task: Task, place: int) -> None:
    """Give a FIFO task that has just arrived an earlier place, if that is free."""
    index = state.index
    if not 0 < place < task.key or index.returned.get(place) or index.tasks.get(place):
        return
    index.rankings.pop((task.group_id, 0, task.key))
    index.rankings.put((task.group_id, 0, place), True)
    if index.dead_letters.pop((task.group_id, task.key)):
        index.dead_letters.put((task.group_id, place), True)
    task.rank = place
    index.tasks.put(task.key, task)
    index.returned.put(place, task.key)
    arrange(state, index.groups[task.group_id])


def move(state: State, task: Task, phase: Phase, delivery: Delivery | None = None) -> None:
    """Gives the task another phase, and perhaps another delivery."""
    group = group_of(state, task.group_id)
    _leave(state, task, group)
    if task.phase is Phase.BLOCKED and phase is not Phase.BLOCKED:
        state.index.parents.pop(task.key)
    task.phase, task.delivery = phase, delivery or task.delivery
    _enter(state, task, group)
    arrange(state, group)


def set_times(state: State, task: Task, due_ms: int, expires_ms: int) -> None:
    group = group_of(state, task.group_id)
    _leave(state, task, group)
    task.due_ms, task.expires_ms = due_ms, expires_ms
    _enter(state, task, group)
    arrange(state, group)


def remove(state: State, task: Task) -> None:
    group = group_of(state, task.group_id)
    _leave(state, task, group)
    state.index.tasks.pop(task.key)
    if task.phase is Phase.BLOCKED:
        state.index.parents.pop(task.key)
    if state.settings.fifo:
        state.index.rankings.pop((group.id, 0, place_of(state, task)))
        state.index.returned.pop(task.rank)
    arrange(state, group)


def deliver(state: State, task: Task, group: Group, delivery: Delivery) -> None:
    """A receive takes the task, which counts against the rates."""
    rules = state.settings.rules
    state.index.load.count_receive(rules.queue_limits, state.now_ms)
    if group.id:
        group.load.count_receive(rules.group_limits, state.now_ms)
    move(state, task, Phase.IN_FLIGHT, delivery)


def phase_when_free(state: State, task: Task) -> Phase:
    """The phase of a task that is not in flight, and waits for no other."""
    return Phase.DELAYED if task.due_ms > state.now_ms else Phase.READY


def _enter(state: State, task: Task, group: Group) -> None:
    index, phase = state.index, task.phase
    index.tasks.put(task.key, task)
    if phase is Phase.READY:
        group.ready += 1
        if not state.settings.fifo:
            index.rankings.put((group.id, task.rank, task.key), True)
    elif phase is Phase.IN_FLIGHT:
        index.flights.put((task.delivery.until_ms, task.key), True)
        index.load.add_in_flight(1, state.now_ms)
        group.load.add_in_flight(1, state.now_ms)
    elif phase is Phase.DELAYED:
        index.delays.put((task.due_ms, task.key), True)
    else:
        index.blocked += 1
    if task.expires_ms and phase is not Phase.IN_FLIGHT:  # a consumer may finish what it has begun
        index.deadlines.put((task.expires_ms, task.key), True)


def _leave(state: State, task: Task, group: Group) -> None:
    index, phase = state.index, task.phase
    if phase is Phase.READY:
        group.ready -= 1
        if not state.settings.fifo:
            index.rankings.pop((group.id, task.rank, task.key))
    elif phase is Phase.IN_FLIGHT:
        index.flights.pop((task.delivery.until_ms, task.key))
        index.load.add_in_flight(-1, state.now_ms)
        group.load.add_in_flight(-1, state.now_ms)
    elif phase is Phase.DELAYED:
        index.delays.pop((task.due_ms, task.key))
    else:
        index.blocked -= 1
    if task.expires_ms:
        index.deadlines.pop((task.expires_ms, task.key))


# --- groups --------------------------------------------------------------------------------------------------------


def group_of(state: State, group_id: str) -> Group:
    return state.index.groups.get(group_id) or Group(group_id, ConsumerLoad())


def room_of(state: State, group: Group) -> int:
    """How many of its ready tasks its limits allow now."""
    if not group.id:
        return group.ready
    return min(group.ready, group.load.room(state.settings.rules.group_limits, state.now_ms))


def arrange(state: State, group: Group) -> None:
    """Opens or closes the group, sets its timer, and saves it. A group that has nothing left is forgotten."""
    index = state.index
    first = index.rankings.after((group.id, BEFORE_ALL_RANKS, 0))
    _, rank, head = first if first is not None and first[0] == group.id else ("", 0, 0)
    group.head, offer = index.returned.get(head) or head, room_of(state, group)
    if offer and (_is_closed(state, group.id, head) or (state.settings.fifo and _is_held_up(state, group))):
        offer = 0
    index.offer += offer - group.offer
    group.offer = offer
    place = (rank, group.turn or group.head) if offer else None
    if place != group.place:
        if place is not None:
            index.open_groups.put(place, group.id)
        if group.place is not None:
            index.open_groups.pop(group.place)
        group.place = place
    timer_ms = group.load.more_room_ms(state.settings.rules.group_limits, state.now_ms)
    if timer_ms != group.timer_ms:
        index.group_timers.pop((group.timer_ms, group.id))
        if timer_ms:
            index.group_timers.put((timer_ms, group.id), True)
        group.timer_ms = timer_ms
    if group.head or group.load.in_flight or timer_ms:
        index.groups.put(group.id, group)
    else:
        index.groups.pop(group.id)


def _is_held_up(state: State, group: Group) -> bool:
    """A task that was put back does not run beside a later one, which a consumer had by then."""
    head = state.index.tasks[group.head]
    is_overtaken = bool(head.rank and not head.delivery.number and group.load.in_flight)
    return group.id in state.outbox.blocked or head.phase is not Phase.READY or is_overtaken


def _is_closed(state: State, group_id: str, place: int) -> bool:
    return place > (state.index.awaited.get(group_id) or place)


def close_behind(state: State, group_id: str, place: int) -> None:
    """The group delivers nothing behind this place, to which an undo will add. 0 opens it."""
    if place:
        state.index.awaited.put(group_id, place)
    else:
        state.index.awaited.pop(group_id)
    arrange(state, group_of(state, group_id))


def reopening_ms(state: State) -> int:
    """Return when the closed groups open unless their undo goes on, or 0 if there are none."""
    return state.accepted.used_ms.get(UNDONE, 0) + UNDO_HOLD_MS if state.index.awaited.count else 0


def reopen_if_due(state: State, budget: int) -> None:
    if 0 < reopening_ms(state) <= state.now_ms:
        for group_id, _ in list(islice(state.index.awaited.items(), budget)):
            close_behind(state, group_id, 0)


def end_turn(state: State, group_id: str) -> None:
    """FIFO: a receive has got messages of the group. It comes after all that wait now."""
    group = group_of(state, group_id)
    group.turn = state.table.take_key()
    arrange(state, group)


def next_group(state: State) -> Group | None:
    """The open group whose first task has the smallest rank. In a fair queue, noisy groups come after all others.

    Of those, the one with the fewest messages in flight comes first; then the one with the least processing time.
    """
    index, now_ms = state.index, state.now_ms
    fair = state.settings.rules.fair and not state.settings.fifo and index.open_groups.count > 1
    noisy = []
    for _, group_id in islice(index.open_groups.items(), NOISY_GROUPS_MAX + 1):
        group = index.groups[group_id]
        if not (fair and group_id and group.load.is_noisy(index.load, now_ms)):
            return group
        noisy.append(group)
    return min(noisy, key=lambda one: (one.load.in_flight, one.load.processing_ms(now_ms)), default=None)


def behind(state: State, task: Task) -> Task | None:
    """The next task of its FIFO group, unless the group is closed there."""
    index = state.index
    group_id, _, place = index.rankings.after((task.group_id, 0, place_of(state, task))) or (None, 0, 0)
    if group_id != task.group_id or _is_closed(state, task.group_id, place):
        return None
    return index.tasks[index.returned.get(place) or place]
