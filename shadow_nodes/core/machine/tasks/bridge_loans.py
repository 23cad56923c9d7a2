"""Tasks that a bridge or a migration receives, to take them elsewhere. Since version 4.

Model: such a delivery is a *loan*. It is no attempt, however it ends. If it ends with a delete, the task has *left*.
The receipt handle says that it is a loan's, so this holds however late the delete arrives.
Invariant: a task that has left is neither done nor failed. So its dependents wait until an operator releases them.
"""

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol.tasks import BORROWER, MOVED_AHEAD, TAKEN_ELSEWHERE, Loan, Phase, Status

KEY_OF_LEFT_TASK = 0
"""No task has it, so nothing ends the wait for it."""


def lends_to(state: State, consumer: str) -> bool:
    return consumer == BORROWER and state.version >= log_versions.LOANS


def lend(task: Task, delivery_number: int) -> None:
    """The caller delivers the task, which saves it."""
    task.reported = delivery_number
    task.unstarted += 1
    task.accounted += 1


def loan_of(state: State, task: Task) -> Loan:
    if not lends_to(state, task.consumer):
        return Loan.NONE
    return Loan.AWAITED if state.index.has_dependents(task.key) else Loan.LENT


def has_left(status: Status) -> bool:
    return status.phase is Phase.MOVED and status.reason in {TAKEN_ELSEWHERE, MOVED_AHEAD}
