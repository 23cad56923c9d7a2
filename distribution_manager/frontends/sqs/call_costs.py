"""What each SQS call costs the event loop, and in which flow it waits: see core/overload/cpu_scheduler.py."""

from __future__ import annotations

import re

from distribution_manager.core.overload.cpu_scheduler import CALL_COST, ENTRY_COST, SLOW_CALL_COST
from distribution_manager.core.overload.fair_queue import DELETES, OTHERS, RECEIVES, SENDS, FlowId
from distribution_manager.frontends.http.messages import HttpRequest
from distribution_manager.frontends.sqs import models
from distribution_manager.frontends.sqs.call import Call, name_in
from shadowq.protocol.limits import BATCH_MESSAGES_MAX, KIB, QUEUE_NAME_CHARACTERS_MAX, RECEIVE_MESSAGES_MAX

PRIORITIES = {
    "SendMessage": SENDS,
    "ReceiveMessage": RECEIVES,
    "DeleteMessage": DELETES,
    "ChangeMessageVisibility": DELETES,
}
LARGE_BODY_BYTES = 16 * KIB
"""Hashing and decoding are most of the work for such a send. So they wait for its turn, and a refusal is cheap."""
PEEKED_BYTES_MAX = 512
"""SDKs write the queue's URL near the beginning or the end of a request."""
_SENDS = {f"AmazonSQS.{name}": name for name in ("SendMessage", "SendMessageBatch")}
_find_name = re.compile(rb'"QueueUrl": ?"(?:[^"]*/)?([\w.-]{1,%d})"' % QUEUE_NAME_CHARACTERS_MAX).search


def peek_at_send(request: HttpRequest) -> tuple[str, str] | None:
    """The operation and the queue that a send in JSON seems to name. They only decide in which flow it waits."""
    operation, body = _SENDS.get(request.headers.get("x-amz-target", "")), request.body
    found = _find_name(body, 0, PEEKED_BYTES_MAX) or _find_name(body, max(0, len(body) - PEEKED_BYTES_MAX))
    return (operation, found[1].decode()) if operation and found else None


def cost_of(call: Call) -> int:
    """For a call that joins no bundle."""
    asked = call.asked
    if call.action not in PRIORITIES:
        return SLOW_CALL_COST + call.body_bytes
    if type(asked) is models.ReceiveMessageRequest:
        entries = min(max(asked.max_number_of_messages or 1, 1), RECEIVE_MESSAGES_MAX)
    else:
        entries = min(len(getattr(asked, "entries", None) or ()), BATCH_MESSAGES_MAX)
    return CALL_COST + ENTRY_COST * entries + call.body_bytes


def flow_of(call: Call) -> FlowId:
    """The queue may not exist. A key that makes up names only divides its own share."""
    name = name_in(getattr(call.asked, "queue_url", None) or "")[:QUEUE_NAME_CHARACTERS_MAX]
    return call.principal.access_key_id, name, PRIORITIES.get(call.action, OTHERS)
