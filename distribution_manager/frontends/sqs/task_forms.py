"""How SQS's own parameters carry what tasks need besides attributes, since SDKs refuse any other parameter.

    ReceiptHandle   <handle>#<text>           progress in ChangeMessageVisibility, the result in DeleteMessage
    ReceiptHandle   cancel:<reference>        DeleteMessage cancels a message that waits
    ReceiptHandle   fail:<handle>#<JSON>      DeleteMessage makes a dead letter, with an "error" and a "traceback"
    AttributeNames  Status.<reference>        GetQueueAttributes tells a message's status

A reference is a message id, a name, or a name, a space and a group id.
Invariant: ``fail:`` never drops a message. A queue without a RedrivePolicy refuses it.
"""

import re

import msgspec

from distribution_manager.access.access_control import AccessDeniedError
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.frontends.sqs.call import Call
from distribution_manager.frontends.sqs.errors import invalid_parameter
from distribution_manager.service.results import Message, RefusalReason
from shadowq.protocol.message_rules import unpack_attributes
from shadowq.protocol.tasks import FAIL_PREFIX, LIFTED_UNIX_MS, Course, WorkReport
from shadowq.v1 import ERROR_BYTES_MAX, TRACEBACK_BYTES_MAX
from shadowq.v1.texts import fitted

CANCEL = "cancel:"
STATUS = "Status."
TEXT_MARK = "#"


class _Failure(msgspec.Struct, forbid_unknown_fields=True):
    error: str
    traceback: str = ""


def split_texts(handles: list[str]) -> tuple[list[str], list[str]]:
    """(receipts, texts). There are no texts if no handle has one."""
    if TEXT_MARK not in "".join(handles):
        return handles, []
    parts = [handle.partition(TEXT_MARK) for handle in handles]
    return [part[0] for part in parts], [part[2] for part in parts]


async def delete_or_cancel(call: Call, queue: QueueMetadata, handles: list[str]) -> list[RefusalReason | None]:
    if TEXT_MARK not in (joined := "".join(handles)) and CANCEL not in joined:
        return call.consumer(queue).deleted(await call.queues.delete(queue, handles, call.principal))
    if any(handle.startswith(FAIL_PREFIX) for handle in handles):
        return await _fail(call, queue, handles)
    cancelled = [_reference(handle, CANCEL) for handle in handles if handle.startswith(CANCEL)]
    if not cancelled:
        receipts, results = split_texts(handles)
        return call.consumer(queue).deleted(await call.queues.delete(queue, receipts, call.principal, results))
    if len(cancelled) != len(handles):
        raise invalid_parameter(f"In one batch, all receipt handles begin with {CANCEL} or none does.")
    return await call.queues.cancel(queue, cancelled, call.principal, invocation=call.begin_change())


async def _fail(call: Call, queue: QueueMetadata, handles: list[str]) -> list[RefusalReason | None]:
    if not all(handle.startswith(FAIL_PREFIX) for handle in handles):
        raise invalid_parameter(f"In one batch, all receipt handles begin with {FAIL_PREFIX} or none does.")
    receipts, texts = split_texts([handle.removeprefix(FAIL_PREFIX) for handle in handles])
    try:
        failures = [msgspec.json.decode(text, type=_Failure) for text in texts or [""]]
    except msgspec.DecodeError, UnicodeError:
        raise invalid_parameter(f'Write {FAIL_PREFIX}HANDLE#{{"error": TEXT, "traceback": TEXT}}.') from None
    fitting = [(fitted(one.error, ERROR_BYTES_MAX), fitted(one.traceback, TRACEBACK_BYTES_MAX)) for one in failures]
    reports = [WorkReport(Course.FAIL, text="failed", error=error, traceback=traceback) for error, traceback in fitting]
    call.consumer(queue).count()
    return await call.queues.report(queue, receipts, reports, call.principal)


def redriven_text(message: Message) -> str:
    """Return the value of the attribute REDRIVEN, or "". Only a task that was sent with a unique key has one.

    A redrive marks the task. Before version 7 it lifts the key instead, and with it the deadline.
    """
    task, attributes = message.content.task, message.content.attributes
    if task is None or (task.unique_key and not task.unmet_unix_ms):
        return ""
    if not any(name == "shadowq.unique-key" for name, _, _ in unpack_attributes(attributes)):
        return ""
    return "with-deadline" if task.unique_key and task.expires_unix_ms != LIFTED_UNIX_MS else "true"


async def statuses(call: Call, queue: QueueMetadata, names: list[str]) -> dict[str, str]:
    """A status has progress and result. So it is for producers and consumers, not for all who may read attributes."""
    try:
        call.check_permission(queue.name, queue, "SendMessage")
    except AccessDeniedError:
        call.check_permission(queue.name, queue, "ReceiveMessage")
    found = await call.queues.describe(queue, [_reference(name, STATUS) for name in names], call.principal)
    return {
        name: msgspec.json.encode(_unknown(name) if status is None else status.for_clients()).decode()
        for name, status in zip(names, found, strict=True)
    }


def _unknown(name: str) -> dict[str, str]:
    """The status has a reason if it was asked for by a name without a group."""
    if " " in name or re.fullmatch(r"[0-9a-f-]{36}", name.removeprefix(STATUS)):
        return {"state": "unknown"}
    return {"state": "unknown", "reason": RefusalReason.UNKNOWN_MESSAGE.value}


def _reference(text: str, prefix: str) -> tuple[str, str]:
    name, _, group_id = text.removeprefix(prefix).partition(" ")
    return name, group_id
