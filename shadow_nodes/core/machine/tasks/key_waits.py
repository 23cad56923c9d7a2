"""Tasks that come back while another task holds their unique key. Since version 7.

Model: both were accepted as tasks of their own, so both run. The newcomer joins a line, which is a placeholder.
Whenever the holder ends, in whatever way, the first of the line gets the key in the same step. A standard queue blocks
those that wait, except one that the holder depends on, also through other tasks. A FIFO queue blocks none: its order
keeps them apart, and an undo may put one before the holder.
Invariant: the key is taken for as long as any of them is in the queue.
"""

from shadow_nodes.core.machine.tasks.task_index import Task, TaskIndex, placeholder

CYCLE_TASKS_MAX = 200
"""The search for a cycle visits so many tasks. A longer cycle lasts until an operator releases one of its tasks."""


def wait(index: TaskIndex, task: Task, unique_key: str, *, is_fifo: bool) -> None:
    """The caller saves the task, and links it if it is blocked (dependencies.py)."""
    line, holder = _line(task.group_id, unique_key), index.tasks[index.unique[task.group_id, unique_key][0]]
    blocks = not is_fifo and set(holder.waits_for).isdisjoint(index.keys_awaiting(task))
    task.unique_key, task.waits_for = unique_key, (line,) * blocks
    index.dependents.put((line, task.key), True)


def awaited_holder(index: TaskIndex, task: Task) -> Task | None:
    """Return the holder of the task's key, if that blocks the task."""
    scoped = task.group_id, task.unique_key
    holder = index.unique.get(scoped) if task.waits_for and _line(*scoped) in task.waits_for else None
    return None if holder is None else index.tasks.get(holder[0])


def break_cycle(index: TaskIndex, start: Task) -> Task | None:
    """Return a task that no longer waits for its key, since the holder waits for it by way of ``start``.

    The caller saves that task. It stays in the line.
    """
    is_awaited = any(map(index.has_dependents, index.keys_awaiting(start)))
    has_line = start.unique_key and index.has_dependents(_line(start.group_id, start.unique_key))
    paths: list[tuple[Task, Task | None]] = [(start, None)] if is_awaited or has_line else []
    seen: set[tuple[int, bool]] = set()
    while paths and len(seen) < CYCLE_TASKS_MAX:
        task, waiter = paths.pop()
        if waiter is not None and task.key == start.key:
            line = _line(waiter.group_id, waiter.unique_key)
            waiter.waits_for = tuple(one for one in waiter.waits_for if one != line)
            return waiter
        if (visit := (task.key, waiter is None)) not in seen:
            seen.add(visit)
            paths += [(one, waiter) for one in map(index.tasks.get, index.awaited_keys(task)) if one is not None]
            if (holder := awaited_holder(index, task)) is not None:
                paths.append((holder, task))
    return None


def release(index: TaskIndex, task: Task) -> None:
    """The task ends. It leaves the line, or hands its key to the first one there, which a later step unblocks."""
    scoped = task.group_id, task.unique_key
    if is_holder := (holder := index.unique.get(scoped)) is not None and holder[0] == task.key:
        index.unique.pop(scoped)
    if not (index.dependents.count and index.has_dependents(line := _line(*scoped))):
        return
    index.dependents.pop((line, task.key))
    if not is_holder or (edge := index.dependents.after((line, 0))) is None or edge[0] != line:
        return
    heir = index.tasks[edge[1]]
    index.dependents.pop(edge)
    index.unique.put(scoped, (heir.key, (heir.session, heir.counter, heir.index), 0))
    if line in heir.waits_for:
        turn = placeholder(heir.group_id, f"turn {heir.key}")
        heir.waits_for = tuple(turn if one == line else one for one in heir.waits_for)
        index.tasks.put(heir.key, heir)
        index.dependents.put((turn, heir.key), True)
        index.releases.put((False, turn), "")


def _line(group_id: str, unique_key: str) -> int:
    """No id or name has a space."""
    return placeholder(group_id, f"key {unique_key}")
