"""ReceiveMessage, alone or in a bundle (request_bundling.py).

Model: equal receives of one message each become one short poll for as many messages. Its first message is for the first
call, and so on. Calls that are left without one go on alone, for the rest of their wait.
Invariant: a message goes to no other call than the one at its place, even if that client has hung up. The shard would
give it to that client's retry, too (machine/idempotency/retries.py).
"""

import re
import time
from collections.abc import Awaitable
from hashlib import sha256

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.frontends.sqs.call import NAMES_MAX, Call, check_count, share_task
from distribution_manager.frontends.sqs.md5_digests import attributes_md5, text_md5
from distribution_manager.frontends.sqs.models import (
    AttributeValue,
    ReceivedMessage,
    ReceiveMessageRequest,
    ReceiveMessageResult,
)
from distribution_manager.frontends.sqs.request_bundling import Bundling, Outcome
from distribution_manager.frontends.sqs.request_parameters import TRACE_HEADER, check_range, check_visibility
from distribution_manager.frontends.sqs.task_forms import redriven_text
from distribution_manager.service.attribute_validation import ALL, READABLE, unknown_attribute
from distribution_manager.service.message_validation import default_wait_ms
from distribution_manager.service.results import Message
from distribution_manager.service.retry_headers import Invocation, first_attempts
from shadowq.client.identity import WORKER_HEADER
from shadowq.protocol.commands import UNNUMBERED
from shadowq.protocol.limits import RECEIVE_MESSAGES_MAX, WAIT_SECONDS_MAX
from shadowq.protocol.message_rules import Attribute, check_id, content_bytes, unpack_attributes
from shadowq.protocol.task_options import PROGRESS
from shadowq.protocol.tasks import REDRIVEN
from shadowq.protocol.transfers import LOAN_ATTRIBUTE

_is_worker_name = re.compile(r"[!-~]{1,128}").fullmatch
SYSTEM_ATTRIBUTES = frozenset(
    {
        "All",
        "AWSTraceHeader",
        "ApproximateFirstReceiveTimestamp",
        "ApproximateReceiveCount",
        "DeadLetterQueueSourceArn",
        "MessageDeduplicationId",
        "MessageGroupId",
        "SenderId",
        "SentTimestamp",
        "SequenceNumber",
    }
)
_EVERY_ATTRIBUTE = ALL | {"*", ".*"}


async def receive_message(call: Call, queue: QueueMetadata, request: ReceiveMessageRequest) -> ReceiveMessageResult:
    attempt_id = request.receive_request_attempt_id or "" if queue.fifo else ""  # SQS ignores it otherwise
    names = _check(request, attempt_id)
    count, wait_ms = request.max_number_of_messages or 1, _wait_ms(queue, request)
    if call.bundle is not None:
        wait_ms = max(0, wait_ms - int(1000 * (time.perf_counter() - call.began_s)))
    invocation = call.invocation(_essence(request, attempt_id))
    return _result(call, queue, names, await _receive(call, queue, count, wait_ms, invocation, attempt_id))


async def _receive_bundle(calls: list[Call], queue: QueueMetadata) -> list[Outcome] | None:
    """A FIFO queue would give several messages of a group, and they must not go to different consumers."""
    shared, request = calls[0].shared, calls[0].asked
    if queue.fifo or shared.drained.holds(queue.queue_id, calls[0].queues.unix_ms):
        return None
    if any(call.asked != request or call.has_hung_up for call in calls):
        return None
    names, essence = _check(request), _essence(request)
    invocation = first_attempts([call.invocation(essence) for call in calls])
    if invocation is None or invocation[1] == UNNUMBERED:
        return None
    share_task(calls)
    received = await _receive(calls[0], queue, len(calls), 0, invocation)
    if not received and not _wait_ms(queue, request):
        return [ReceiveMessageResult()] * len(calls)
    if len(received) < len(calls):
        shared.drained.note(queue.queue_id, calls[0].queues.unix_ms)
    return [_result(call, queue, names, [message]) for call, message in zip(calls, received, strict=False)]


RECEIVES = Bundling(
    shard_of=lambda queue, request: None,
    run=_receive_bundle,
    calls_max=RECEIVE_MESSAGES_MAX,
    suits=lambda request: request.max_number_of_messages in (None, 1),
)


def _receive(  # noqa: PLR0917 - a call with keywords is slow
    call: Call, queue: QueueMetadata, count: int, wait_ms: int, invocation: Invocation, attempt_id: str = ""
) -> Awaitable[list[Message]]:
    visibility = call.asked.visibility_timeout
    worker = call.request.headers.get(WORKER_HEADER)
    receive = call.queues.receive(
        queue,
        call.principal,
        max_messages=count,
        visibility_timeout_ms=None if visibility is None else visibility * 1000,
        wait_ms=wait_ms,
        attempt_id=attempt_id,
        client=f"{call.request.remote}/{worker}" if worker and _is_worker_name(worker) else call.request.remote,
        as_loan=LOAN_ATTRIBUTE in (call.asked.message_attribute_names or ()),
        conditions=call.conditions,
        invocation=invocation,
    )
    return call.consumer(queue).poll(receive)


def _check(request: ReceiveMessageRequest, attempt_id: str = "") -> frozenset[str]:
    """Returns the system attributes that it asks for."""
    if (count := request.max_number_of_messages) is not None:
        check_range(
            count,
            1,
            RECEIVE_MESSAGES_MAX,
            "MaxNumberOfMessages",
            f"Must be between 1 and {RECEIVE_MESSAGES_MAX}, if provided.",
        )
    if request.visibility_timeout is not None:
        check_visibility(request.visibility_timeout)
    if (wait := request.wait_time_seconds) is not None:
        check_range(
            wait, 0, WAIT_SECONDS_MAX, "WaitTimeSeconds", f"Must be >= 0 and <= {WAIT_SECONDS_MAX}, if provided."
        )
    if attempt_id:
        check_id(attempt_id, "ReceiveRequestAttemptId")
    names = _system_names(request)
    if request.message_attribute_names:
        check_count(request.message_attribute_names, NAMES_MAX, "MessageAttributeNames")
    return names


def _wait_ms(queue: QueueMetadata, request: ReceiveMessageRequest) -> int:
    return default_wait_ms(queue) if request.wait_time_seconds is None else request.wait_time_seconds * 1000


def _essence(request: ReceiveMessageRequest, attempt_id: str = "") -> str:
    return f"receive {request.max_number_of_messages or 1} {request.visibility_timeout} {attempt_id}"


def _result(call: Call, queue: QueueMetadata, names: frozenset[str], received: list[Message]) -> ReceiveMessageResult:
    call.received, call.used.received = received, len(received)
    filters, messages = call.asked.message_attribute_names, []
    for message in received:
        content = message.content
        call.used.received_bytes += content_bytes(content)
        shown = ReceivedMessage(message.message_id, message.receipt, text_md5(content.body), content.body)
        if names:
            shown.attributes = _system_attributes(call, queue, message, names)
        if filters and (attributes := _filtered(_attributes_of(message, filters), filters)):
            shown.attributes_md5 = attributes_md5(attributes)
            shown.message_attributes = {name: _value(data_type, value) for name, data_type, value in attributes}
        messages.append(shown)
    return ReceiveMessageResult(messages or None)


def _system_names(request: ReceiveMessageRequest) -> frozenset[str]:
    """The names of both parameters: AttributeNames is the older name of MessageSystemAttributeNames.

    SQS also takes the names of queue attributes, which no message has.
    """
    names = [*(request.message_system_attribute_names or ()), *(request.attribute_names or ())]
    if not names:
        return frozenset()
    check_count(names, NAMES_MAX, "AttributeNames")
    for name in names:
        if name not in SYSTEM_ATTRIBUTES and name not in READABLE:
            raise unknown_attribute(name)
    return SYSTEM_ATTRIBUTES.intersection(names) if ALL.isdisjoint(names) else SYSTEM_ATTRIBUTES


def _system_attributes(call: Call, queue: QueueMetadata, message: Message, names: frozenset[str]) -> dict[str, str]:
    content = message.content
    attributes = {
        "SenderId": content.sender_id,
        "SentTimestamp": str(message.sent_ms),
        "ApproximateReceiveCount": str(message.receive_count),
        "ApproximateFirstReceiveTimestamp": str(message.first_received_ms),
    }
    if content.group_id:
        attributes["MessageGroupId"] = content.group_id
    if queue.fifo:
        attributes["MessageDeduplicationId"] = content.deduplication_id or sha256(content.body.encode()).hexdigest()
        attributes["SequenceNumber"] = f"{message.sequence_number:020d}"
    if content.trace_header:
        attributes[TRACE_HEADER] = content.trace_header
    if message.source:
        attributes["DeadLetterQueueSourceArn"] = call.queues.access.queue_arn(message.source)
    if message.loan:
        attributes[LOAN_ATTRIBUTE] = message.loan.name
    if names is SYSTEM_ATTRIBUTES:
        return attributes
    return {name: value for name, value in attributes.items() if name in names}


def _attributes_of(message: Message, filters: list[str]) -> list[Attribute]:
    attributes = unpack_attributes(message.content.attributes)
    if REDRIVEN in filters and (text := redriven_text(message)):
        attributes = sorted([*(one for one in attributes if one[0] != REDRIVEN), (REDRIVEN, "String", text)])
    if message.progress:
        return sorted([*(one for one in attributes if one[0] != PROGRESS), (PROGRESS, "String", message.progress)])
    return attributes


def _filtered(attributes: list[Attribute], filters: list[str]) -> list[Attribute]:
    """``filters``: names; ``All``, ``*`` or ``.*`` for all attributes; ``prefix.*`` for names with that prefix."""
    if not _EVERY_ATTRIBUTE.isdisjoint(filters):
        return attributes
    exact = frozenset(filters)
    prefixes = tuple(name[:-2] for name in filters if name.endswith(".*"))
    return [attribute for attribute in attributes if attribute[0] in exact or attribute[0].startswith(prefixes)]


def _value(data_type: str, value: str | bytes) -> AttributeValue:
    if isinstance(value, bytes):
        return AttributeValue(data_type, binary_value=value)
    return AttributeValue(data_type, value)
