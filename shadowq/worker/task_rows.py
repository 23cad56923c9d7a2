"""Turns tasks into rows of an outbox (shadowq/outbox/). Each function raises the ClientError that the cluster would."""

from functools import partial

from shadowq.outbox import group_order, rows
from shadowq.outbox.adapters import Transaction
from shadowq.outbox.call_targets import CallTarget
from shadowq.outbox.messages import new_row
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.relaying import Row
from shadowq.v1 import tasks_pb2 as pb
from shadowq.v1.attributes import attributes_of
from shadowq.v1.order import order_problem
from shadowq.worker.channels import ClientError


def insert(
    transaction: Transaction | None, target: CallTarget, queue: str, tasks: list[pb.NewTask], create_with: str = ""
) -> list[str]:
    """Return the rows' ids, or none if the caller has to send the tasks at once.

    Without a transaction, they become rows only if they would overtake committed rows of their FIFO groups.
    """
    if transaction is None and group_order.may_overtake(queue):
        transaction = group_order.behind(queue, (task.group for task in tasks))
    if transaction is None:
        return []
    rows.insert(transaction, made := _rows_of(queue, tasks, create_with), target)
    return [row.id for row in made]


async def ainsert(
    transaction: Transaction | None, target: CallTarget, queue: str, tasks: list[pb.NewTask], create_with: str = ""
) -> list[str]:
    if transaction is None:
        keep_order = partial(insert, None, target, queue, tasks, create_with)
        return await rows.in_thread(keep_order) if group_order.may_overtake(queue) else []
    await rows.ainsert(transaction, made := _rows_of(queue, tasks, create_with), target)
    return [row.id for row in made]


def _rows_of(queue: str, tasks: list[pb.NewTask], create_with: str) -> list[Row]:
    if problem := order_problem(tasks):
        raise ClientError("INVALID_ARGUMENT", ": ".join(problem))
    return [_row_of(queue, task, create_with) for task in tasks]


def _row_of(queue: str, task: pb.NewTask, create_with: str) -> Row:
    fifo = queue.endswith(".fifo")
    try:
        attributes = {name: value for name, _, value in attributes_of(task, fifo=fifo)}
        key = task.unique_key if fifo else ""
        return new_row(queue, task.body, attributes, group_id=task.group, deduplication_id=key, create_with=create_with)
    except (InvalidMessageError, ValueError) as error:
        raise ClientError("INVALID_ARGUMENT", str(error)) from None
