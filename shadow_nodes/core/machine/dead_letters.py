"""When a message goes to the dead-letter queue, and how it enters the outbox for that.

Model: a message is *exhausted* after ``maxReceiveCount`` receives. The next receive that meets it dead-letters it. A
full queue may also evict messages (size_limits.py), and a task may fail for other reasons (tasks/completion.py).
A plain message's retention period goes on in a standard dead-letter queue, as in SQS. A task's begins again.
"""

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.backlog.message import Message
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import failures
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol.commands import OutboxMessage, Receive
from shadowq.protocol.tasks import Phase

NEVER_RELEASED = "its retention period ended while it waited for dependencies"
EXPIRED = "retention period"


def is_exhausted(state: State, receives: int) -> bool:
    return bool(state.settings.dead_letter_queue) and 0 < state.settings.max_receive_count <= receives


def move_popped(state: State, command: Receive, message: Message) -> None:
    state.dead_lettered[id(command)] = state.outbox.next
    dead_letter = state.outbox_message(message, state.settings.dead_letter_queue, redriven=False)
    state.drop_popped(message)
    _put(state, dead_letter)
    if state.version < log_versions.NONBLOCKING_DEAD_LETTERS:  # the outbox blocks its group
        state.order.skip_group()


def evict(state: State, victim: Message) -> None:
    dead_letter = state.outbox_message(victim, state.settings.dead_letter_queue, redriven=False)
    state.drop(victim)
    _put(state, dead_letter)


def put_task(state: State, task: Task, reason: str) -> None:
    """The caller ends the task."""
    failure = failures.for_dead_letter(state, task, reason)
    dead_letter = state.outbox_message(task, state.settings.dead_letter_queue, redriven=False, failure=failure)
    has_expired = reason == EXPIRED and state.version >= log_versions.TASK_RETENTION
    if has_expired or (task.phase is Phase.BLOCKED and reason == NEVER_RELEASED):  # or it could expire as it arrives
        dead_letter = replace(dead_letter, sent_ms=state.now_ms, paused_ms=0)
    elif task.since_ms != task.sent_ms:  # its delay does not count against the dead-letter queue's retention period
        since_ms = min(task.since_ms, state.now_ms)
        dead_letter = replace(dead_letter, sent_ms=since_ms, paused_ms=state.paused_ms(since_ms, since_ms))
    _put(state, dead_letter, is_task=bool(failure))


def _put(state: State, dead_letter: OutboxMessage, *, is_task: bool = False) -> None:
    """In a queue that ``keeps_expired``, as those of workers do, every message counts as a task."""
    if (is_task or state.keeps_expired) and state.version >= log_versions.RESTARTED_RETENTION:
        dead_letter = replace(dead_letter, paused_ms=state.now_ms - dead_letter.sent_ms)
    state.outbox.put(dead_letter, state.settings.fifo)
