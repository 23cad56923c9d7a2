"""Tasks that wait for other tasks of their group.

Model: names and ids are looked up once, when the whole batch has arrived. A task that ends is listed in ``releases``,
and its dependents learn of that one at a time: there may be millions.
A redriven task brings its unmet dependencies along (resuming.py). They may come after it, so it waits for those that
are still dead letters, or unknown. It fails if one has failed again since the redrive began.
Invariant: a task is BLOCKED exactly while it ``waits_for`` others. Only names within one batch can point to a later
task, and managers refuse a batch with a cycle. Placeholders may form one, which the retention period ends.
"""

from collections.abc import Container

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import bridge_loans, completion, key_waits, priority_order, retention, status
from shadow_nodes.core.machine.tasks.task_index import MAY_RETURN, Parents, Task, is_placeholder, placeholder
from shadowq.protocol import versions
from shadowq.protocol.history import BY_OPERATOR
from shadowq.protocol.ids import message_id as id_text
from shadowq.protocol.tasks import (
    EXCLUSIVE_KEY_PREFIX,
    MOVED_AHEAD,
    Action,
    Phase,
    Status,
    TaskOptions,
    releases_dependents,
)

Batch = list[tuple[Task, TaskOptions]]
"""Tasks that have just arrived, and have dependencies or lack their keys."""
ROOM_KEYS = -(1 << 63)
"""Plus a task's key: the placeholder under which it waits for room in the outbox. All others are greater."""


def link(state: State, batch: Batch, returning: Container[str] = ()) -> None:
    """``returning`` has the ids of dependencies that an undo will bring back, so their failures do not count."""
    for task, options in batch:
        failure = _wait_for_all(state, task, options, returning)
        if lacks_its_key(state, task, options):
            completion.fail(state, task, Action.DEAD_LETTER, Phase.DROPPED, "another task has its exclusive key")
        else:
            _go_on(state, task, failure)
            _break_cycle(state, task)


def _break_cycle(state: State, task: Task) -> None:
    """Call it when a task has begun to wait for another."""
    if state.version >= versions.WHOLE_MOVES and task.waits_for and state.index.tasks.get(task.key) is not None:
        while (waiter := key_waits.break_cycle(state.index, task)) is not None:
            _go_on(state, waiter, "")


def link_before_twin(state: State, batch: Batch, identity: tuple[int, int, int]) -> None:
    """A second copy of a task takes over its id. The FIFO tasks ahead of that copy depend on the first one."""
    if state.version >= versions.WHOLE_MOVES and state.index.keys.get(id_text(*identity)) is not None:
        link(state, batch)
        batch.clear()


def _wait_for_all(state: State, task: Task, options: TaskOptions, returning: Container[str]) -> str:
    """Returns how one of its dependencies has failed already, if any has."""
    failure, ids = "", []
    for reference in options.after:
        other = status.look_up(state, reference, task.group_id)
        if other is not None and (
            other.group_id != task.group_id or _is_guessed(state, reference, task, other, options)
        ):
            other = None
        ids.append(reference if other is None else other.id if isinstance(other, Task) else other.message_id)
        if other is not None and state.version >= log_versions.RESUMED_WORKFLOWS:
            state.index.readers.put((ids[-1], task.id), True)
        if options.unmet_unix_ms and _comes_later(other, task, options.unmet_unix_ms):
            if state.settings.fifo:  # it would hold up the task that it waits for
                failure = f"dependency {reference}: not redriven first"
            else:
                _wait_for(state, task, placeholder(task.group_id, ids[-1]))
        elif other is None:
            failure = f"dependency {reference}: missing"
        elif isinstance(other, Task):
            _wait_for(state, task, other.key)
        elif _may_be_moved_back(state, other, options):
            _wait_for(state, task, placeholder(task.group_id, ids[-1]))
        elif bridge_loans.has_left(other):
            task.waits_for += (bridge_loans.KEY_OF_LEFT_TASK,)
        elif not releases_dependents(other) and ids[-1] not in returning:
            failure = f"dependency {reference}: {other.phase.text}"
    if state.version >= log_versions.RESUMED_WORKFLOWS:
        state.index.parents.put(task.key, Parents(tuple(ids)))
    return failure


def lacks_its_key(state: State, task: Task, options: TaskOptions) -> bool:
    """Return whether it was redriven or adopted while its exclusive key is taken, and can be dead-lettered instead."""
    is_exclusive = options.unique_key.startswith(EXCLUSIVE_KEY_PREFIX) and state.version >= log_versions.EXCLUSIVE_KEYS
    return is_exclusive and not task.unique_key and bool(state.settings.dead_letter_queue)


def _comes_later(other: Task | Status | None, task: Task, unmet_unix_ms: int) -> bool:
    """Whether a dependency of a redriven task was redriven after it, or may still be."""
    if isinstance(other, Task):
        return other.key > task.key
    return other is None or (other.phase is Phase.DEAD_LETTERED and other.unix_ms <= unmet_unix_ms)


def _may_be_moved_back(state: State, other: Status, options: TaskOptions) -> bool:
    """A move goes by key, so it brings a dependency that was undone or redriven after its dependents."""
    if other.phase is not Phase.MOVED or state.version < versions.WHOLE_MOVES:
        return False
    is_moved_too = options.unmet_unix_ms > 0 and not state.settings.fifo and other.reason in {"", BY_OPERATOR}
    return is_moved_too or other.reason == MOVED_AHEAD


def _wait_for(state: State, task: Task, key: int) -> None:
    task.waits_for += (key,)
    state.index.dependents.put((key, task.key), True)


def wait_again(state: State, task_id: str, parent_id: str) -> None:
    """An undo will bring a dependency back, so the task waits for that one's next end. A consumer keeps what it has."""
    index = state.index
    task = index.tasks.get(int(task_id) if task_id.isdecimal() else index.keys.get(task_id) or 0)
    if task is None:
        _note_for_return(state, task_id, parent_id)
    if task is None or task.phase is Phase.IN_FLIGHT:
        return
    if (key := placeholder(task.group_id, parent_id)) not in task.waits_for:
        _wait_for(state, task, key)
    parents = index.parents.get(task.key) or Parents(())
    index.parents.put(task.key, Parents(tuple(dict.fromkeys((*parents.ids, parent_id))), parents.failure))
    priority_order.move(state, task, Phase.BLOCKED)
    _break_cycle(state, task)


def _note_for_return(state: State, task_id: str, parent_id: str) -> None:
    """The task has left with this dependency met, so its options lack it. Its status keeps it for ``with_undone``."""
    since_ms, left = state.index.ended.get(task_id) or (0, None)
    if left is not None and left.phase in {Phase.DEAD_LETTERED, Phase.MOVED} and parent_id not in left.waits_for:
        state.index.ended.put(task_id, (since_ms, replace(left, waits_for=(*left.waits_for, parent_id))))


def with_undone(state: State, task: Task, options: TaskOptions) -> TaskOptions:
    """Add the dependencies that an undo has brought back while the task was in another queue."""
    _, left = state.index.ended.get(task.id) or (0, None)
    if left is None or not left.waits_for:
        return options
    undone = (one for one in left.waits_for if status.look_up(state, one, task.group_id) is not None)
    return replace(options, after=tuple(dict.fromkeys((*options.after, *undone))))


def _is_guessed(state: State, reference: str, task: Task, other: Task | Status, options: TaskOptions) -> bool:
    """No client was told the ids of a batch before sending it. With these, it could make a cycle unnoticed.

    A redriven task has these ids in place of names, and waits for later tasks only under placeholders.
    Managers do not know of aliases. So an alias counts only if its task has no dependencies.
    """
    if not isinstance(other, Task) or (other.session, other.counter) != (task.session, task.counter):
        return False
    if state.index.aliases.get((other.id, reference)):
        its_options = state.table.content(other).task
        return its_options is not None and bool(its_options.after)
    return other is task or (reference != other.name and not options.unmet_unix_ms)


def release_one(state: State, *, has_room: bool) -> None:
    """Tells one dependent that a task in ``releases`` has ended. ``has_room``: the outbox may take a dead letter.

    A success can end a FIFO task that has an earlier failure. Without room, that task waits for a failed release of its
    own, so that the successes behind it need not wait.
    """
    index = state.index
    (failed, key), failure = next(index.releases.items())
    edge = index.dependents.after((key, 0))
    if edge is None or edge[0] != key:
        index.releases.pop((failed, key))
        return
    index.dependents.pop(edge)
    task = index.tasks[edge[1]]
    task.waits_for = tuple(other for other in task.waits_for if other != key)
    if failure.startswith(MAY_RETURN):
        _wait_for(state, task, placeholder(task.group_id, failure.removeprefix(MAY_RETURN)))
        failure = ""
    elif is_placeholder(key):  # only now is it known which task the placeholder stood for
        message_id, _, failure = failure.partition(" ")
        if index.ended.get(message_id) is not None:
            index.readers.put((message_id, task.id), True)
        if not failed and (parents := index.parents.get(task.key)) is not None:  # no status tells that a name was met
            unmet = tuple(one for one in parents.ids if placeholder(task.group_id, one) != key)
            index.parents.put(task.key, Parents(unmet, parents.failure))
    if not (has_room or task.waits_for) and _has_failed_before(state, task):
        _wait_for(state, task, ROOM_KEYS + task.key)
        index.releases.put((True, ROOM_KEYS + task.key), "")
    _go_on(state, task, failure)


def _has_failed_before(state: State, task: Task) -> bool:
    parents = state.index.parents.get(task.key)
    return parents is not None and bool(parents.failure) and state.settings.rules.on_failed_dependency is not Action.RUN


def _go_on(state: State, task: Task, failure: str) -> None:
    action = state.settings.rules.on_failed_dependency
    if state.settings.fifo and (parents := state.index.parents.get(task.key)) is not None:
        failure = parents.failure or failure
        if failure and task.waits_for:  # its dead letter has to follow theirs, since a redrive keeps the order
            state.index.parents.put(task.key, Parents(parents.ids, failure))
            failure = ""
    if failure and action is not Action.RUN:
        completion.fail(state, task, action, Phase.DROPPED, failure)
    elif task.waits_for:
        priority_order.move(state, task, Phase.BLOCKED)
    else:
        retention.outlast(state, task, state.now_ms)
        priority_order.move(state, task, priority_order.phase_when_free(state, task))
