"""The end of a task: it is done, dead-lettered, expired, cancelled, dropped or moved.

Model: a task that is cancelled in flight may still run. Where it holds others back, by FIFO order or by a limit, it
stays in the index as ``cancelled``. It has no id then, and leaves when its consumer says so, or its lease ends.
Invariants: a task leaves the index only through ``end``, or by a purge. Its status, its notice and the release of its
dependents come about in the same entry, once. A ``cancelled`` task is always in flight.
"""

from msgspec.structs import replace

from shadow_nodes.core.machine import dead_letters, fan_out, log_versions
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import bridge_loans, ended_tasks, key_waits, priority_order
from shadow_nodes.core.machine.tasks.status import look_up, status_of
from shadow_nodes.core.machine.tasks.task_index import MAY_RETURN, Task, is_placeholder
from shadowq.protocol import versions
from shadowq.protocol.commands import Cancel, Items, Refusal
from shadowq.protocol.history import BY_OPERATOR, Fate
from shadowq.protocol.limits import VISIBILITY_TIMEOUT_MAX_MS
from shadowq.protocol.tasks import MOVED_AHEAD, Action, Phase, Status, releases_dependents


def end(state: State, task: Task, phase: Phase, reason: str = "", result: str = "") -> None:
    index, key = state.index, task.key
    _conclude(state, task, phase, reason, result)
    priority_order.remove(state, task)
    index.ages.pop((task.since_ms, key))
    if task.source:
        index.dead_letters.pop((task.group_id, priority_order.place_of(state, task)))
    for other in task.waits_for:
        index.dependents.pop((other, key))
    if phase is Phase.DONE or (phase is Phase.CANCELLED and reason == BY_OPERATOR):
        state.table.drop(task, Fate.DELETED, reason or task.consumer)
    else:
        state.table.drop(task, Fate.CANCELLED if phase is Phase.CANCELLED else Fate.REMOVED, phase.text)


def _conclude(state: State, task: Task, phase: Phase, reason: str = "", result: str = "") -> None:
    index, key = state.index, task.key
    if task.id:
        if (
            state.settings.rules.status_ms
            or task.reply_to
            or task.name
            or index.has_dependencies
            or index.aliases.count
        ):
            _tell_others(state, task, status_of(state, task, phase, reason, state.now_ms, result=result))
        if index.keys.get(task.id) == key:  # a replay can bring a second message with the same id
            index.keys.pop(task.id)
    index.progress.pop(key)
    if task.accounted:
        index.failures.pop(key)
    if task.unique_key:
        key_waits.release(index, task)


def end_as_moved(state: State, task: Task, reason: str = "") -> None:
    """Since version 7 its dependents do not fail, so that the same move can take them too."""
    index = state.index
    is_awaited = state.version >= versions.WHOLE_MOVES and any(map(index.has_dependents, index.keys_awaiting(task)))
    end(state, task, Phase.MOVED, MOVED_AHEAD if is_awaited else reason)


def fail(state: State, task: Task, action: Action, phase_if_dropped: Phase, reason: str) -> None:
    if action is not Action.DEAD_LETTER or not state.settings.dead_letter_queue or task.cancelled:
        end(state, task, phase_if_dropped, reason)
        return
    dead_letters.put_task(state, task, reason)
    end(state, task, Phase.DEAD_LETTERED, reason)


def miss_deadline(state: State, task: Task) -> None:
    fail(state, task, state.settings.rules.on_deadline, Phase.EXPIRED, "deadline")


def cancel(state: State, command: Cancel) -> Items | None:
    running = command.running and state.version >= log_versions.CANCEL_RUNNING
    outcomes = [_cancel_one(state, look_up(state, *reference), running) for reference in command.references]
    return Items(outcomes) if any(outcomes) else None


def _cancel_one(state: State, found: Task | Status | None, running: bool) -> Refusal | None:
    if found is None:
        return Refusal.UNKNOWN_MESSAGE
    if isinstance(found, Task) and (running or found.phase is not Phase.IN_FLIGHT):
        if _holds_others_back(state, found):
            _conclude(state, found, Phase.CANCELLED)
            state.table.note(Fate.CANCELLED, found)
            found.id, found.unique_key, found.cancelled = "", "", 1
            state.index.tasks.put(found.key, found)
        else:
            end(state, found, Phase.CANCELLED)
        return None
    return None if found.phase is Phase.CANCELLED else Refusal.NOT_WAITING


def _holds_others_back(state: State, task: Task) -> bool:
    rules, runs = state.settings.rules, task.delivery.until_ms > state.now_ms and not task.is_withheld(state.now_ms)
    is_limited = state.settings.fifo or rules.queue_limits.in_flight > 0 or rules.group_limits.in_flight > 0
    return runs and is_limited and state.version >= log_versions.CANCELLED_FLIGHTS


def keep_cancelled(state: State, key: int, number: int, lease_ms: int) -> bool:
    """Renew a cancelled task's lease, or end it for 0, if the handle is its own. Return whether the lease goes on."""
    task = state.index.tasks.get(key) if state.task_mode else None
    if task is None or not task.cancelled or task.delivery.number != number:
        return False
    until_ms = state.now_ms + min(lease_ms, VISIBILITY_TIMEOUT_MAX_MS)
    if min(until_ms, task.delivery.until_ms) <= state.now_ms:
        end(state, task, Phase.CANCELLED)
        return False
    priority_order.move(state, task, Phase.IN_FLIGHT, replace(task.delivery, until_ms=until_ms))
    return True


def _tell_others(state: State, task: Task, status: Status) -> None:
    index = state.index
    # the original of an inherited task may have succeeded
    if task.reply_to and (status.phase is Phase.DONE or task.key >= index.inherited_below):
        fan_out.notify(state, task, status, task.reply_to)
    if index.dependents.count and not bridge_loans.has_left(status):
        failure = "" if releases_dependents(status) else f"dependency {task.name or task.id}: {status.phase.text}"
        for key in filter(index.has_dependents, index.keys_awaiting(task)):
            index.releases.put((bool(failure), key), f"{task.id} {failure}" if is_placeholder(key) else failure)
    elif status.reason == MOVED_AHEAD and status.phase is Phase.MOVED and index.has_dependents(task.key):
        index.releases.put((False, task.key), MAY_RETURN + task.id)
    ended_tasks.keep(state, status)
