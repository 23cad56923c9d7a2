"""The statuses of tasks that have ended, and for how long they are kept.

Model: a status is kept for the queue's status retention. Since version 5, that of a dead letter is kept for as long as
it can be redriven, and any status for as long as a task that depends on it may still run. A large result has a page of
its own, which is read only when an answer leaves the node.
Since version 7, an erasure of the history hides the statuses at once, and removes them in steps. One that a task may
still need keeps only its phase and result, which are that task's input, and goes soon after that task has ended.
A dead letter may still run, so its own status stays too, without its texts.
Invariant: each status has one timer. The ``readers`` of a task go before its status does.
"""

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import names
from shadow_nodes.core.machine.tasks.status import awaits_erasure, first_reader, without_texts
from shadowq.protocol import versions
from shadowq.protocol.commands import Result, Statuses
from shadowq.protocol.limits import KIB, RETENTION_SECONDS_MAX
from shadowq.protocol.tasks import Phase, Status

DEAD_LETTER_MS_MAX = 1000 * RETENTION_SECONDS_MAX
"""No dead-letter queue keeps a message for longer."""
RECHECK_MS = 3_600_000
"""A status that is still needed is kept for this long, and then for the status retention once more."""
ERASED_RECHECK_MS = 60_000
INLINE_RESULT_CHARACTERS_MAX = 8 * KIB


def keep(state: State, status: Status) -> None:
    """The task has just ended."""
    index = state.index
    if not state.settings.rules.status_ms and first_reader(state, status.message_id) is None:
        names.forget(state, status.message_id, status.group_id, status.name)
        return
    if (former := index.ended.get(status.message_id)) is not None:
        keeps_name = state.version >= log_versions.RESUMED_WORKFLOWS and former[1].name == status.name
        _forget(state, *former, with_name=not keeps_name)
    if len(status.result) > INLINE_RESULT_CHARACTERS_MAX and state.version >= log_versions.LARGE_RESULTS:
        index.results.put(status.message_id, index.pages.add_text(status.result))
        status = replace(status, result="", result_apart=len(status.result))
    _put(state, state.now_ms, status)


def forget_outcome(state: State, message_id: str) -> None:
    """The task is back, and keeps its names. Nothing may take it for done any more."""
    if (former := state.index.ended.get(message_id)) is not None:
        _forget(state, *former, with_name=False)


def review(state: State, timer: tuple[int, str]) -> None:
    """The timer is due. In one step, it forgets one reader or the status, or it postpones the timer."""
    index, message_id, status_ms = state.index, timer[1], state.settings.rules.status_ms
    since_ms, status = index.ended[message_id]
    if index.erased.get(message_id):
        _erase_one(state, since_ms, status)
    elif status_ms and (left_ms := _redrivable_ms(state, status)) > 0:
        index.ended_timers.pop(timer)
        _put(state, state.now_ms + left_ms - status_ms, status)
    elif state.version >= log_versions.RESUMED_WORKFLOWS and (key := index.keys.get(message_id)) is not None:
        # It has come back. A redriven task has its name again, but a dead letter has none.
        _forget(state, since_ms, status, with_name=index.tasks[key].name != status.name)
    elif (reader := first_reader(state, message_id)) is None:
        _forget(state, since_ms, status, with_name=True)
    elif status_ms and _may_run(state, reader):
        index.ended_timers.pop(timer)
        _put(state, state.now_ms + RECHECK_MS, status)
    else:
        index.readers.pop((message_id, reader))


def begin_erasure(state: State) -> None:
    if state.task_mode and state.version >= versions.ERASED_STATUSES:
        index = state.index
        if (former_ms := index.erasure.first()) is not None:
            index.erasure.pop(former_ms)
        index.erasure.put(state.now_ms, "")


def erase_some(state: State, budget: int) -> None:
    index = state.index
    if (erased_ms := index.erasure.first()) is None:
        return
    for _ in range(budget):
        if (message_id := index.ended.after(index.erasure[erased_ms])) is None:
            index.erasure.pop(erased_ms)
            return
        ended = index.ended[message_id]
        if not awaits_erasure(state, *ended) or _erase_one(state, *ended):
            index.erasure.put(erased_ms, message_id)


def _erase_one(state: State, since_ms: int, status: Status) -> bool:
    """Take one step, and return whether it was the last for now."""
    index, message_id = state.index, status.message_id
    awaits_undone = any(_may_run(state, one) for one in status.waits_for)  # Its return will have to know that.
    if state.settings.rules.status_ms and _redrivable_ms(state, status) > 0:
        index.ended_timers.pop((since_ms, message_id))
        _put(state, state.now_ms, without_texts(status))
    elif (reader := first_reader(state, message_id)) is None and not awaits_undone:
        key = index.keys.get(message_id)  # It may have come back, with its name.
        _forget(state, since_ms, status, with_name=key is None or index.tasks[key].name != status.name)
    elif reader is None or _may_run(state, reader):
        index.ended_timers.pop((since_ms, message_id))
        index.erased.put(message_id, True)
        _put(state, state.now_ms + ERASED_RECHECK_MS - state.settings.rules.status_ms, without_texts(status))
    else:
        index.readers.pop((message_id, reader))
        return False
    return True


def with_results(state: State, result: Result | None) -> Result | None:
    """Reads the large results of statuses. A task that was forgotten meanwhile is unknown. Raises DamagedError."""
    if type(result) is not Statuses:
        return result
    return Statuses([_with_result(state, one) if one and one.result_apart else one for one in result.found])


def _with_result(state: State, status: Status) -> Status | None:
    page = state.index.results.get(status.message_id)
    return None if page is None else replace(status, result=state.index.pages.text(page), result_apart=0)


def _may_run(state: State, message_id: str) -> bool:
    if state.index.keys.get(message_id) is not None:
        return True
    ended = state.index.ended.get(message_id)
    return ended is not None and _redrivable_ms(state, ended[1]) > 0


def _redrivable_ms(state: State, status: Status) -> int:
    """Return for how much longer the task's dead letter may exist."""
    if status.phase is not Phase.DEAD_LETTERED or state.version < log_versions.RESUMED_WORKFLOWS:
        return 0
    return status.unix_ms + DEAD_LETTER_MS_MAX - state.now_ms - state.unix_offset_ms


def _put(state: State, since_ms: int, status: Status) -> None:
    state.index.ended.put(status.message_id, (since_ms, status))
    state.index.ended_timers.put((since_ms, status.message_id), True)


def _forget(state: State, since_ms: int, status: Status, *, with_name: bool) -> None:
    index = state.index
    index.ended_timers.pop((since_ms, status.message_id))
    index.ended.pop(status.message_id)
    index.erased.pop(status.message_id)
    if status.result_apart:
        index.pages.delete(int(Kind.INDEX_PAGE), index.results[status.message_id])
        index.results.pop(status.message_id)
    if with_name:
        names.forget(state, status.message_id, status.group_id, status.name)
