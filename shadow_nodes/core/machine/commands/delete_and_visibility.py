"""Commands that use receipt handles: deletes and changes of visibility.

A handle is a message key and a delivery number. Clients may send any two integers, so both are checked against the
message.
"""

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.message import Delivery
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import completion, dequeue, enqueue
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol.commands import ChangeVisibility, Delete, Items, Refusal
from shadowq.protocol.history import Fate
from shadowq.protocol.limits import VISIBILITY_TIMEOUT_MAX_MS
from shadowq.protocol.tasks import TAKEN_ELSEWHERE, Phase


def delete(state: State, command: Delete) -> Items | None:
    """A standard queue accepts the handle of any receive of the message. A FIFO queue accepts only the latest one,
    while the message is in flight.

    Deleting a message that is gone succeeds. A handle that no receive has returned gives HANDLE_EXPIRED.
    """
    table, order, now_ms, fifo = state.table, state.order, state.now_ms, state.settings.fifo
    state.late_deletes.deletes += len(command.handles)
    refused = False
    outcomes: list[Refusal | None] = []
    for key, number in command.handles:
        message = table.messages.get(key) or state.find(key)
        outcome: Refusal | None = None
        if message is not None:
            delivery = message.delivery
            current = number == delivery.number and delivery.until_ms > now_ms
            if not current and 1 <= number < delivery.number:
                state.late_deletes.add(now_ms)
            if not (1 <= number <= delivery.number and (current or not fifo)):
                outcome = Refusal.HANDLE_EXPIRED
                refused = True
            elif type(message) is Task and (key, number) in command.loans:
                completion.end(state, message, Phase.MOVED, TAKEN_ELSEWHERE)
            elif type(message) is Task:
                completion.end(
                    state, message, Phase.DONE, result=command.results[len(outcomes)] if command.results else ""
                )
            else:
                table.drop(message, Fate.DELETED)
                order.remove(message, now_ms)
        else:
            completion.keep_cancelled(state, key, number, 0)
        outcomes.append(outcome)
    return Items(outcomes) if refused else None


def change_visibility(state: State, command: ChangeVisibility) -> Items | None:
    """A timeout of 0 makes a message visible at once. A message can stay invisible for 12 hours after its receive.

    Only the latest receive's handle can do that, while the message is in flight. Since version 2, a standard queue also
    accepts a handle whose timeout has ended, and handles of earlier receives. These can make the message invisible for
    longer, but never for a shorter time: another consumer may have it now. Since version 6, the 12 hours of a task
    with a status count from each change, since Celery and Django cannot stop a task whose lease ends.
    """
    outcomes = [change_one(state, *change) for change in command.changes]
    for (key, number, _), progress, refusal in zip(command.changes, command.progress, outcomes, strict=False):
        if progress and refusal is None and state.version >= log_versions.TASKS:
            save_progress(state, key, number, progress)
    return Items(outcomes) if any(outcome is not None for outcome in outcomes) else None


def save_progress(state: State, key: int, number: int, progress: str) -> None:
    """Only the latest consumer may. A message that has progress is a task."""
    message = state.find(key)
    if message is not None and message.delivery.number == number:
        enqueue.as_task(state, message)
        state.index.progress.put(key, progress)


def change_one(  # noqa: PLR0911
    state: State, key: int, number: int, timeout_ms: int, *, is_heartbeat: bool = False
) -> Refusal | None:
    now_ms = state.now_ms
    message = state.find(key)
    if message is None or not 1 <= number <= message.delivery.number:
        completion.keep_cancelled(state, key, number, timeout_ms)
        return Refusal.HANDLE_EXPIRED
    delivery = message.delivery
    latest = number == delivery.number
    until_ms = now_ms + max(timeout_ms, 0)
    if not latest or delivery.until_ms <= now_ms:
        if state.version < log_versions.LATE_VISIBILITY_CHANGES:
            return Refusal.NOT_IN_FLIGHT if latest else Refusal.HANDLE_EXPIRED
        if state.settings.fifo:
            return Refusal.HANDLE_EXPIRED
        if until_ms <= max(delivery.until_ms, now_ms):
            return None
        if delivery.until_ms <= now_ms and not dequeue.may_fly_again(state, message):
            return Refusal.NOT_IN_FLIGHT
    is_endless = is_heartbeat or (type(message) is Task and message.id)
    since_ms = now_ms if is_endless and state.version >= log_versions.LONG_LEASES else delivery.last_ms
    if until_ms - since_ms > VISIBILITY_TIMEOUT_MAX_MS:
        return Refusal.VISIBILITY_TOO_LONG
    changed = Delivery(delivery.number, delivery.first_ms, delivery.last_ms, until_ms)
    dequeue.replace_delivery(state, message, changed)
    return None
