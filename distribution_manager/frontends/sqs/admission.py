"""What each SQS call costs the event loop, and in which flow it waits: see core/overload/cpu_scheduler.py."""

from __future__ import annotations

import re

from distribution_manager.core.overload.cpu_scheduler import CALL_COST, ENTRY_COST, SLOW_CALL_COST
from distribution_manager.core.overload.fair_queue import DELETES, OTHERS, RECEIVES, SENDS, FlowId
from distribution_manager.frontends.http.messages import HttpRequest
from distribution_manager.frontends.sqs import models
from distribution_manager.frontends.sqs.call import Call, name_in
from distribution_manager.frontends.sqs.json_codec import TARGETS
from shadowq.protocol.limits import BATCH_MESSAGES_MAX, QUEUE_NAME_CHARACTERS_MAX, RECEIVE_MESSAGES_MAX

PRIORITIES = {
    "SendMessage": SENDS,
    "ReceiveMessage": RECEIVES,
    "DeleteMessage": DELETES,
    "ChangeMessageVisibility": DELETES,
}
PEEKED_BYTES_MAX = 512
"""SDKs write the queue's URL near the beginning or the end of a request."""
_find_name = re.compile(rb'"QueueUrl": ?"(?:[^"]*/)?([\w.-]{1,%d})"' % QUEUE_NAME_CHARACTERS_MAX).search
TARGET_PRIORITIES = {target: PRIORITIES[one.action] for target, one in TARGETS.items() if one.action in PRIORITIES}


def peeked_flow(request: HttpRequest, access_key_id: str) -> FlowId | None:
    """As ``flow_of``, for a JSON request that is not decoded. None: it has to be."""
    priority = TARGET_PRIORITIES.get(request.headers.get("x-amz-target", ""))
    if priority is None or (name := peeked_name(request.body, 0)) is None:
        return None
    return access_key_id, name.decode(), priority


def peeked_name(data: bytes, start: int) -> bytes | None:
    """Of the queue, in the JSON body that begins at ``start``."""
    if data[start : start + 1] != b"{":
        return None
    found = _find_name(data, start, start + PEEKED_BYTES_MAX)
    found = found or _find_name(data, max(start, len(data) - PEEKED_BYTES_MAX))
    return None if found is None else found[1]


def cost_of(call: Call) -> int:
    """For a call that joins no bundle, or is not decoded yet."""
    asked = call.asked
    if call.action not in PRIORITIES:
        return SLOW_CALL_COST + call.body_bytes
    if asked is None:
        return undecoded_cost(call.record.operation, call.body_bytes)
    if type(asked) is models.ReceiveMessageRequest:
        entries = min(max(asked.max_number_of_messages or 1, 1), RECEIVE_MESSAGES_MAX)
    else:
        entries = min(len(getattr(asked, "entries", None) or ()), BATCH_MESSAGES_MAX)
    return CALL_COST + ENTRY_COST * entries + call.body_bytes


def undecoded_cost(operation: str, size_bytes: int) -> int:
    """A batch or a receive counts as full."""
    has_entries = operation.endswith(("Batch", "ReceiveMessage"))
    return CALL_COST + ENTRY_COST * BATCH_MESSAGES_MAX * has_entries + size_bytes


def flow_of(call: Call) -> FlowId:
    """The queue may not exist. A key that makes up names only divides its own share."""
    name = name_in(getattr(call.asked, "queue_url", None) or "")[:QUEUE_NAME_CHARACTERS_MAX]
    return call.principal.access_key_id, name, PRIORITIES.get(call.action, OTHERS)
