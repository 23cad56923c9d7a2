"""kombu's messages as ShadowQ's. The body is kombu's own envelope in JSON; attributes say when it is delivered."""

import contextlib
import itertools
import time
from datetime import datetime
from typing import Any, Final

from kombu.utils import json

from shadowq.contrib.queues import GROUP, Delivery
from shadowq.protocol.tasks import REDRIVEN

LEVELS: Final = (1, 2, 2, 3, 3, 4, 4, 5, 5, 5)
"""ShadowQ's priority for each of kombu's. 0, the default, has a level of its own."""
TRANSIENT: Final = 1
"""A delivery mode."""

Envelope = dict[str, Any]

_deliveries = itertools.count(1)


def attributes_of(envelope: Envelope, *, zero_first: bool) -> dict[str, object]:
    properties = envelope["properties"]
    level = LEVELS[min(max(int(properties.get("priority") or 0), 0), len(LEVELS) - 1)]
    attributes: dict[str, object] = {"shadowq.priority": LEVELS[0] + LEVELS[-1] - level if zero_first else level}
    if properties.get(GROUP) is not None:
        attributes[GROUP] = properties[GROUP]
    # An expired task must reach a worker, which marks it as revoked. Otherwise its result would be pending for ever.
    if properties.get("expiration") and "task" not in envelope["headers"]:
        attributes["shadowq.expires-at"] = f"{time.time() + int(properties['expiration']) / 1000:.3f}"
    return attributes


def due_unix_s(envelope: Envelope) -> float:
    """A task's ETA, or 0. A time without a zone is left to the worker, which knows the application's zone."""
    if eta_s := _unix_s(envelope, "eta"):
        return eta_s
    delay_s = envelope["properties"].get("DelaySeconds")  # as with kombu's transport for SQS
    return time.time() + float(delay_s) if delay_s else 0


def _unix_s(envelope: Envelope, header: str) -> float:
    """Return 0 unless the envelope is a task's, and this header has a time with its zone."""
    with contextlib.suppress(KeyError, TypeError, ValueError):
        moment = datetime.fromisoformat(envelope["headers"][header])
        if moment.tzinfo and "task" in envelope["headers"]:
            return moment.timestamp()
    return 0


def envelope_of(delivery: Delivery) -> Envelope:
    """Raises ValueError, KeyError or TypeError if the message is not from kombu."""
    envelope: Envelope = json.loads(delivery.body)
    envelope["properties"]["delivery_tag"] = _tag(delivery)
    envelope["properties"]["delivery_info"]["redelivered"] = delivery.receive_count > 1
    may_be_late = delivery.attributes.get(REDRIVEN) == "true" and "task" in envelope["headers"]
    if may_be_late and _unix_s(envelope, "expires") <= delivery.arrived_unix_s:
        envelope["headers"]["expires"] = None
    return envelope


def plain_envelope_of(delivery: Delivery) -> Envelope:
    """For a message that another SQS client has sent."""
    info = {"exchange": "", "routing_key": delivery.queue, "redelivered": delivery.receive_count > 1}
    properties = {"delivery_tag": _tag(delivery), "delivery_info": info}
    return {"body": delivery.body, "content-type": "text/plain", "content-encoding": "utf-8", "properties": properties}


def _tag(delivery: Delivery) -> str:
    """A message may be delivered several times."""
    return f"{delivery.message_id}-{next(_deliveries)}"
