"""Message move tasks, which redrive a dead-letter queue. The manager that owns the queue moves its messages.

Where the documentation of SQS is silent or wrong, answers follow recordings of SQS: LocalStack's (January and March
2024, tests/aws/services/sqs/test_sqs_move_task.snapshot.json), and those of
https://github.com/sustinbebustin/understudy/tree/main/testdata/parity/sqs/R02 (October 2026).
https://docs.aws.amazon.com/AWSSimpleQueueService/latest/APIReference/API_StartMessageMoveTask.html
"""

import base64
from contextlib import suppress

import msgspec

from distribution_manager.access.access_control import AccessDeniedError
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.metadata.redrive_tasks import RedriveTask
from distribution_manager.core.queue_config import queue_attributes as meaning
from distribution_manager.core.queue_config.regions import why_leaves_regions
from distribution_manager.frontends.sqs import errors
from distribution_manager.frontends.sqs.call import Call
from distribution_manager.frontends.sqs.errors import SqsError, invalid_parameter, missing_parameter
from distribution_manager.frontends.sqs.models import (
    CancelMessageMoveTaskRequest,
    CancelMessageMoveTaskResult,
    ListMessageMoveTasksRequest,
    ListMessageMoveTasksResult,
    ListMessageMoveTasksResultEntry,
    StartMessageMoveTaskRequest,
    StartMessageMoveTaskResult,
)
from distribution_manager.frontends.sqs.request_parameters import check_range
from distribution_manager.service.attribute_validation import is_queue_arn
from distribution_manager.service.errors import NoSuchRedriveError, RedriveRunningError
from distribution_manager.service.task_checks import why_stranded
from shadowq.protocol.answers import decode_json
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.task_options import STATUS_RETENTION

RATE_MAX = 500
LISTED_MAX = 10
FORMER_SOURCES_MAX = 200
"""Besides the present sources, a task remembers so many of the queues to which its caller may send."""
HANDLE_CHARACTERS_MAX = 2_048


class _TaskHandle(msgspec.Struct, rename="camel"):
    """The contents of a TaskHandle. It is base64 of JSON, like those of SQS."""

    task_id: str
    source_arn: str


# --- operations ----------------------------------------------------------------------------------------------------


async def start_message_move_task(call: Call, request: StartMessageMoveTaskRequest) -> StartMessageMoveTaskResult:
    rate = request.max_number_of_messages_per_second
    if rate is not None and not 1 <= rate <= RATE_MAX:
        raise invalid_parameter(
            "Value for parameter MaxNumberOfMessagesPerSecond is invalid. "
            f"Reason: You must enter a number that's between 1 and {RATE_MAX}."
        )
    source = await _queue(call, request.source_arn, "SourceArn")
    for operation in ("ReceiveMessage", "DeleteMessage", "GetQueueAttributes"):
        call.check_permission(source.name, source, operation)
    origins = [*call.queues.dead_letter_sources(source.name), *call.queues.dead_letter_subscribers(source.name)]
    destinations = origins
    if not destinations:
        raise invalid_parameter("Source queue must be configured as a Dead Letter Queue.")
    if request.destination_arn:
        destinations = [await _queue(call, request.destination_arn, "DestinationArn", "SendMessage")]
        _check_destination(source, destinations[0], origins)
    confined = [one for one in source.sources if meaning.ALLOWED_REGIONS in one.attributes]
    senders = {one.queue_id for one in (*origins, *confined)}
    is_return = not request.destination_arn or senders == {destinations[0].queue_id}
    for stranger in await call.queues.recreated_sources(source) if is_return else destinations:
        if why := why_leaves_regions(source, stranger):
            raise invalid_parameter(why)
    for destination in destinations:
        call.check_permission(destination.name, destination, "SendMessage")
    try:
        destination_name = destinations[0].name if request.destination_arn else ""
        permitted = None if destination_name else _permitted(call, destinations)
        task = await call.queues.start_redrive(source, destination_name, rate or 0, call.begin_change(), permitted)
    except RedriveRunningError as error:
        raise invalid_parameter(
            "There is already a task running. Only one active task is allowed for a source queue arn at a given time."
        ) from error
    return StartMessageMoveTaskResult(_encode_handle(task.task, call.queues.access.queue_arn(source.name)))


async def cancel_message_move_task(call: Call, request: CancelMessageMoveTaskRequest) -> CancelMessageMoveTaskResult:
    if not request.task_handle:
        raise missing_parameter("TaskHandle")
    handle = _decode_handle(request.task_handle)
    source = await _queue(call, handle.source_arn, "SourceArn")
    try:
        before = await call.queues.cancel_redrive(source, handle.task_id)
    except NoSuchRedriveError as error:
        raise SqsError(errors.RESOURCE_NOT_FOUND, "Task does not exist.") from error
    if not before.active:
        raise invalid_parameter("Only active tasks can be cancelled.")
    return CancelMessageMoveTaskResult(before.moved)


async def list_message_move_tasks(call: Call, request: ListMessageMoveTasksRequest) -> ListMessageMoveTasksResult:
    limit = 1 if request.max_results is None else request.max_results
    check_range(limit, 1, LISTED_MAX, "MaxResults", f"You must enter a number between 1 and {LISTED_MAX}.")
    source = await _queue(call, request.source_arn, "SourceArn")
    tasks = await call.queues.list_redrives(source)
    return ListMessageMoveTasksResult([_entry(call, source, task) for task in tasks[:limit]] or None)


def _entry(call: Call, source: QueueMetadata, task: RedriveTask) -> ListMessageMoveTasksResultEntry:
    arn = call.queues.access.queue_arn
    return ListMessageMoveTasksResultEntry(
        status=task.status,
        source_arn=arn(source.name),
        moved=task.moved,
        to_move=task.to_move,
        started_timestamp=task.started_ms,
        task_handle=_encode_handle(task.task, arn(source.name)) if task.active else None,
        destination_arn=arn(task.destination) if task.destination else None,
        max_number_of_messages_per_second=task.rate or None,
        failure_reason=task.failure or None,
    )


# --- queues --------------------------------------------------------------------------------------------------------


async def _queue(call: Call, arn: str | None, parameter: str, action: str = "") -> QueueMetadata:
    """The queue that an ARN names, if the principal may do the action on it. ``action``: "" for the call's own."""
    if not arn:
        raise missing_parameter(parameter)
    if not is_queue_arn(arn):
        raise invalid_parameter(
            f"You must use this format to specify the {parameter}: arn:<partition>:<service>:<region>:<account-id>:"
            "<resource-id>"
        )
    name = meaning.name_in_arn(arn)
    queue = await call.queues.find_queue(name)
    call.check_permission(name, queue, action)
    if queue is None or call.queues.is_foreign(arn.split(":")[4]):
        raise SqsError(
            errors.RESOURCE_NOT_FOUND, f"The resource that you specified for the {parameter} parameter doesn't exist."
        )
    return queue


def _permitted(call: Call, sources: list[QueueMetadata]) -> tuple[str, ...] | None:
    """The queues to which the caller may return dead letters; None for all. These may come from former sources, too."""
    if not call.queues.access.enforced:
        return None
    queues, others = call.queues.list_queues(), list[str]()
    for queue in queues:
        with suppress(AccessDeniedError):
            call.check_permission(queue.name, queue, "SendMessage")
            others.append(queue.name)
    if len(others) == len(queues):
        return None
    return tuple(sorted({*(queue.name for queue in sources), *others[:FORMER_SOURCES_MAX]}))


def _check_destination(source: QueueMetadata, destination: QueueMetadata, origins: list[QueueMetadata]) -> None:
    if destination.queue_id == source.queue_id:
        raise invalid_parameter("Source queue arn and destination queue arn cannot be the same.")
    if destination.fifo != source.fifo:
        raise invalid_parameter("Source and destination queues must be of the same type.")
    if reason := why_stranded(destination):
        raise invalid_parameter(reason)
    has_workflows = any(STATUS_RETENTION in one.attributes for one in origins)
    if source.fifo and has_workflows and not meaning.dead_letter_queue(destination):
        raise invalid_parameter(
            f"Queue {destination.name} would drop a task that arrives without its dependency. Give it a RedrivePolicy, "
            "or use shadowq messages move, which checks the dependencies."
        )


# --- handles -------------------------------------------------------------------------------------------------------


def _encode_handle(task: str, arn: str) -> str:
    return base64.b64encode(msgspec.json.encode(_TaskHandle(task, arn))).decode()


def _decode_handle(text: str) -> _TaskHandle:
    try:
        if len(text) > HANDLE_CHARACTERS_MAX:
            raise ValueError("too long")
        return decode_json(base64.b64decode(text, validate=True), _TaskHandle)
    except ValueError, ProtocolError:
        raise invalid_parameter("Value for parameter TaskHandle is invalid.") from None
