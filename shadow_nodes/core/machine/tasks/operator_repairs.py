"""An operator deletes, releases or moves chosen messages.

Model: only a task can be taken out of the middle of a queue. So all messages are adopted first, in steps. Since
version 6, a standard queue's window may stay: its pages are exact, and each of its messages can be adopted alone.
Invariant: an act names one delivery of a message. So it never takes a message from a consumer that got it later, and
repeating it does nothing more. A manager that repeats a release has looked again, and names the next delivery. The job
tells that from a new release. Once a job has passed over a FIFO message in flight, it takes no more of that group.
"""

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.stored_content import LARGE_BYTES
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import completion, enqueue, lost_messages, priority_order
from shadow_nodes.core.machine.tasks.task_index import Task
from shadow_nodes.core.machine.tasks.timers import OUTBOX_FULL_MESSAGES, WORK_PER_ENTRY
from shadowq.protocol import versions
from shadowq.protocol.commands import Act, Content, Items, Refusal, Refused, Repair
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.history import BY_OPERATOR
from shadowq.protocol.moves import Property
from shadowq.protocol.tasks import Phase


def repair(state: State, command: Repair) -> Items | Refused:
    if state.version < log_versions.TASKS:
        return Refused(Refusal.NOT_UPGRADED)
    if command.act in {Act.SKIP, Act.WITHHOLD}:
        lost_messages.take_back(state, command)
        return Items([None] * len(command.handles))
    state.enter_task_mode()
    is_short = state.version >= log_versions.SHORT_REPAIRS
    if not is_short or state.settings.fifo or state.tail.count or state.order.delayed:  # a delay may end in the tail
        enqueue.adopt_within_budget(state, all_of_it=True, most=WORK_PER_ENTRY if is_short else state.budget)
        if state.plain_count:
            return Refused(Refusal.ADOPTING)
    if command.act is Act.MOVE and state.outbox.moving >= OUTBOX_FULL_MESSAGES:
        return Refused(Refusal.OUTBOX_FULL)
    if command.act is not Act.RELEASE and state.version >= log_versions.ORDERED_REPAIRS:
        contents = _small_contents(state, command) if command.act is Act.MOVE else {}
        return Items([_repair_one(state, command, key, number, contents.get(key)) for key, number in command.handles])
    source = f"repair/{command.job}"
    done = state.accepted.last.get(source, -1)
    tasks = [(state.index.tasks.get(key), key) for key, _ in command.handles]
    places = [key if task is None else priority_order.place_of(state, task) for task, key in tasks]
    if command.job and places:
        state.accepted.take(source, max(done, *places), state.now_ms)
    placed = zip(places, command.handles, strict=True)
    return Items([None if place <= done else _repair_one(state, command, *handle) for place, handle in placed])


def _small_contents(state: State, command: Repair) -> dict[int, Content]:
    """Reads them with a few queries, by key. After damage, each is read alone."""
    small = {key: one for key, _ in command.handles if (one := state.find(key)) and 0 < one.size_bytes < LARGE_BYTES}
    try:
        return dict(zip(small, state.table.contents(list(small.values())), strict=True))
    except DamagedError:
        return {}


def _repair_one(state: State, command: Repair, key: int, number: int, content: Content | None = None) -> Refusal | None:
    if (message := state.table.messages.get(key) or state.index.tasks.get(key)) is None:
        return Refusal.UNKNOWN_MESSAGE
    task = enqueue.as_task(state, message)
    if command.act is Act.RELEASE:
        if task.delivery.number != number:
            return Refusal.HANDLE_EXPIRED
        _release(state, task)
    elif _passes_over(state, task, command.job):
        return Refusal.NOT_WAITING
    elif command.act is Act.DELETE:
        completion.end(state, task, Phase.CANCELLED, BY_OPERATOR)
    else:
        without = frozenset(map(Property, command.without))
        if Property.DEPENDENCIES not in without and has_earlier_dependency(state, task):
            return Refusal.NOT_WAITING
        outgoing = state.outbox_message(replace(task, content=content), command.target, redriven=True, without=without)
        state.outbox.put(outgoing, state.settings.fifo)
        completion.end_as_moved(state, task, BY_OPERATOR)
    return None


def has_earlier_dependency(state: State, task: Task) -> bool:
    """A move goes by key, so an earlier dependency that is still here stays. The task would wait for it in vain."""
    awaited = (key for key in task.waits_for if 0 < key < task.key)
    return state.version >= versions.WHOLE_MOVES and any(state.index.tasks.get(key) is not None for key in awaited)


def _passes_over(state: State, task: Task, job: str) -> bool:
    """The group remembers it, since the flight may have ended when the job's next step comes."""
    has_consumer = task.phase is Phase.IN_FLIGHT and not task.is_withheld(state.now_ms)
    if not (job and state.settings.fifo and state.version >= log_versions.ORDERED_REPAIRS) or task.cancelled:
        return has_consumer
    group = state.index.groups[task.group_id]
    if has_consumer:
        group.passed_by = job
        priority_order.arrange(state, group)
    return group.passed_by == job


def _release(state: State, task: Task) -> None:
    """Ends its flight, delay or backoff, or its wait for others."""
    if task.cancelled:
        completion.end(state, task, Phase.CANCELLED)
        return
    if task.phase is Phase.READY:
        return
    for other in task.waits_for:
        state.index.dependents.pop((other, task.key))
    if not (state.settings.fifo or task.delivery.number):
        task.rank -= max(0, task.since_ms - state.now_ms)  # it was ranked by the end of its delay
    task.waits_for = ()
    priority_order.move(
        state, task, Phase.READY, replace(task.delivery, until_ms=min(task.delivery.until_ms, state.now_ms))
    )
