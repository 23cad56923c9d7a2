"""A worker says how its messages stand: it keeps them, gives them back for a while, or gives them up.

Invariant: only the handle of a message's latest receive counts. So a worker that has lost a message is told so, and
cannot take it from the next one. A repeated report does nothing more.
"""

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.message import Message
from shadow_nodes.core.machine.commands import delete_and_visibility
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import completion, dequeue, enqueue, failures, priority_order, retention
from shadow_nodes.core.machine.tasks.task_index import Task
from shadow_nodes.core.machine.tasks.timers import OUTBOX_FULL_MESSAGES
from shadowq.protocol.commands import Items, Refusal, Refused, Report
from shadowq.protocol.history import Fate
from shadowq.protocol.tasks import Action, Course, Phase, WorkReport


def report(state: State, command: Report) -> Items | Refused:
    if state.version < log_versions.TASKS:
        return Refused(Refusal.NOT_UPGRADED)
    return Items([_report_one(state, *one) for one in command.reports])


def _report_one(state: State, key: int, number: int, report: WorkReport) -> Refusal | None:
    message = state.find(key)
    if message is None and completion.keep_cancelled(state, key, number, report.ms * (report.course is Course.KEEP)):
        return Refusal.CANCELLED
    if message is None or not 0 < number == message.delivery.number:
        return Refusal.HANDLE_EXPIRED
    if message.delivery.until_ms <= state.now_ms and (
        state.settings.fifo or (isinstance(message, Task) and _is_given_back(state, message, report))
    ):
        return Refusal.NOT_IN_FLIGHT  # or a heartbeat that comes late would end the wait for a retry
    if report.course is not Course.KEEP:
        state.table.note(Fate.REPORTED, message)
    if report.course is Course.FAIL:
        return _fail(state, message, number, report)
    if report.course is Course.RETRY and state.version >= log_versions.TASK_FAILURES:
        message = enqueue.as_task(state, message)
        _account_for(state, message, report)
    flying = message.delivery.until_ms > state.now_ms
    if report.course is Course.KEEP or (flying and not report.ms):
        if refusal := delete_and_visibility.change_one(state, key, number, report.ms, is_heartbeat=True):
            return refusal
    elif flying:
        delivery = replace(message.delivery, until_ms=state.now_ms)
        dequeue.give_back(state, enqueue.as_task(state, message), delivery, report.ms)
    if report.course is Course.RETRY and isinstance(message, Task):
        retention.outlast_retry(state, message, report)
    if report.text:
        delete_and_visibility.save_progress(state, key, number, report.text)
    return None


def _fail(state: State, message: Message, number: int, report: WorkReport) -> Refusal | None:
    if state.outbox.moving >= OUTBOX_FULL_MESSAGES:
        return Refusal.OUTBOX_FULL
    must_stay = report.must_stay or (not report.may_drop and state.version >= log_versions.KEPT_FAILURES)
    if must_stay and not state.settings.dead_letter_queue:
        if isinstance(message, Task):  # It waits for a dead-letter queue for as long as its workers ask for one.
            retention.outlast(state, message, state.now_ms)
        return Refusal.NO_DEAD_LETTER_QUEUE
    task = enqueue.as_task(state, message)
    if state.version >= log_versions.TASK_FAILURES and task.reported < number:
        task.reported = number
        failures.note(state, task, report)
    completion.fail(state, task, Action.DEAD_LETTER, Phase.DROPPED, report.text)
    return None


def _is_given_back(state: State, task: Task, report: WorkReport) -> bool:
    is_late_heartbeat = report.course is Course.KEEP and task.reported == task.delivery.number
    is_held = task.phase in (Phase.DELAYED, Phase.BLOCKED)
    return is_held or (is_late_heartbeat and state.version >= log_versions.CALLS_RUN_ONCE)


def _account_for(state: State, task: Task, report: WorkReport) -> None:
    """Count a report once per delivery. A task that was not begun waits only its report's delay, without a backoff."""
    delivery = task.delivery
    if task.reported == delivery.number:
        return
    task.reported = delivery.number
    if report.unstarted:
        task.unstarted += 1
        task.accounted += 1
        priority_order.move(state, task, Phase.READY, replace(delivery, until_ms=min(delivery.until_ms, state.now_ms)))
        if report.ms and delivery.until_ms > state.now_ms:
            task.due_ms = state.now_ms + report.ms
            priority_order.move(state, task, Phase.DELAYED)
    else:
        failures.note(state, task, report)
