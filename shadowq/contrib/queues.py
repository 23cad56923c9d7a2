"""Queues as task frameworks need them: made on first use, under any name, with delays of any length.

Invariants: each send has a unique key, so repeating it at another manager stores one message. Across shards, Celery's
keys do not hold, and only the invocation id does. A queue that exists is never changed: it is the operator's.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import re
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from shadowq.client.tracing import current_trace
from shadowq.contrib.connections import HangUp
from shadowq.contrib.sqs_client import (
    TIMEOUT_S,
    NoSuchQueueError,
    RefusedError,
    SqsClient,
    ThrottledError,
    UnavailableError,
)
from shadowq.protocol.limits import (
    BATCH_MESSAGES_MAX,
    QUEUE_NAME_CHARACTERS_MAX,
    RETENTION_SECONDS_MAX,
    RETENTION_SECONDS_MIN,
)

DIGEST_CHARACTERS: Final = 12
RETENTION: Final = "MessageRetentionPeriod"
UNIQUE_S: Final = 120
"""Longer than all attempts of one send."""
DUE: Final = "shadowq-due"
"""A message attribute: Unix time in seconds. Only a message whose delay is too long for its queue has it."""
RULES_ON_RECEIVES: Final = (
    "RedrivePolicy",
    "BackoffSeconds",
    "MaxInFlight",
    "MaxInFlightPerGroup",
    "MaxRate",
    "MaxRatePerGroup",
)
"""With these queue attributes, a receive has a price even if its message is given back untouched."""
RULES_CACHED_S: Final = 10.0

log = logging.getLogger(__name__)


@dataclass(eq=False)
class Delivery:
    """A message, as one receive has got it."""

    queue: str
    message_id: str
    handle: str
    body: str
    attributes: dict[str, str]
    receive_count: int


class Queues:
    """Methods take names that ``name_for`` has made. They raise RefusedError or UnavailableError."""

    def __init__(self, managers: SqsClient, attributes: Mapping[str, object]) -> None:
        """``attributes``: for the queues that it creates."""
        self.managers = managers
        self._attributes = {RETENTION: RETENTION_SECONDS_MAX, "UniqueSeconds": UNIQUE_S, **attributes}
        self._rules_until: dict[str, tuple[tuple[str, ...], float]] = {}

    def name_for(self, name: str) -> str:
        """The queue for a framework's name. If SQS does not allow the name, a digest keeps it apart from others."""
        prefix = self.managers.address.prefix
        name = f"{prefix}-{name}" if prefix else name
        allowed = re.sub(r"[^\w-]", "-", name, flags=re.ASCII)
        if allowed == name and 0 < len(name) <= QUEUE_NAME_CHARACTERS_MAX:
            return name
        return f"{allowed[: QUEUE_NAME_CHARACTERS_MAX - DIGEST_CHARACTERS - 1]}-{digest(name)}"

    def create(self, queue: str, retention_s: float = 0, tags: Mapping[str, str] | None = None) -> None:
        wanted = {name: _attribute_text(value) for name, value in self._attributes.items()}
        if retention_s:
            wanted[RETENTION] = str(min(max(round(retention_s), RETENTION_SECONDS_MIN), RETENTION_SECONDS_MAX))
        try:
            self.managers.call("CreateQueue", QueueName=queue, Attributes=wanted, tags=tags or {})
        except RefusedError as error:
            if error.code != "QueueNameExists":
                raise

    def delete(self, queue: str) -> None:
        with contextlib.suppress(NoSuchQueueError):
            self.managers.call("DeleteQueue", QueueUrl=queue)

    def attributes(self, queue: str, *names: str) -> dict[str, str]:
        answer = self.managers.call("GetQueueAttributes", QueueUrl=queue, AttributeNames=names)
        return dict(answer.get("Attributes", {}))

    def count(self, queue: str, *, delayed_too: bool = False) -> int:
        """The messages that wait for a consumer."""
        names = ["ApproximateNumberOfMessages", *(["ApproximateNumberOfMessagesDelayed"] if delayed_too else [])]
        return sum(map(int, self.attributes(queue, *names).values()))

    def rules_on_receives(self, queue: str) -> tuple[str, ...]:
        """Those of RULES_ON_RECEIVES that the queue has; all of them if it may not be asked."""
        rules, until_s = self._rules_until.get(queue, ((), 0))
        if time.monotonic() >= until_s:
            try:
                rules = tuple(self.attributes(queue, *RULES_ON_RECEIVES))
            except RefusedError:
                rules = RULES_ON_RECEIVES
            self._rules_until[queue] = rules, time.monotonic() + RULES_CACHED_S
        return rules

    def status(self, queue: str, name: str) -> dict[str, Any]:
        (text,) = self.attributes(queue, f"Status.{name}").values()
        return dict(json.loads(text))

    def send(self, queue: str, body: str, attributes: Mapping[str, object], due_unix_s: float = 0) -> None:
        asked = {"shadowq.unique-key": uuid.uuid4().hex, **attributes}
        if (delay_s := due_unix_s - time.time()) > 0:
            if delay_s > RETENTION_SECONDS_MIN and delay_s > (
                longest_s := int(self.attributes(queue, RETENTION)[RETENTION])
            ):
                asked[DUE], delay_s = due_unix_s, longest_s
            asked["shadowq.delay-seconds"] = f"{delay_s:.3f}"
        typed = {name: {"DataType": "String", "StringValue": str(value)} for name, value in asked.items()}
        answer = self.managers.call(
            "SendMessage", headers=current_trace(), QueueUrl=queue, MessageBody=body, MessageAttributes=typed
        )
        if "MessageId" not in answer:
            raise UnavailableError("the answer to SendMessage is not from an SQS endpoint: check the URL's port")

    def receive(
        self, queue: str, count: int, lease_s: int, wait_s: int = 0, hang_up: HangUp | None = None
    ) -> list[Delivery]:
        answer = self.managers.call(
            "ReceiveMessage",
            timeout_s=wait_s + TIMEOUT_S,
            hang_up=hang_up,
            QueueUrl=queue,
            MaxNumberOfMessages=min(count, BATCH_MESSAGES_MAX),
            VisibilityTimeout=lease_s,
            WaitTimeSeconds=wait_s,
            MessageAttributeNames=["All"],
            MessageSystemAttributeNames=["ApproximateReceiveCount"],
        )
        deliveries = (
            Delivery(
                queue,
                message["MessageId"],
                message["ReceiptHandle"],
                message["Body"],
                {name: value.get("StringValue", "") for name, value in message.get("MessageAttributes", {}).items()},
                int(message["Attributes"]["ApproximateReceiveCount"]),
            )
            for message in answer.get("Messages", ())
        )
        return [delivery for delivery in deliveries if not self._delayed_again(delivery)]

    def _delayed_again(self, delivery: Delivery) -> bool:
        """Replaces a message that is not due yet with one that waits for the rest of its delay."""
        try:
            due_unix_s = float(delivery.attributes.pop(DUE, 0))
        except ValueError:
            return False
        if not due_unix_s > time.time():
            return False
        attributes = delivery.attributes | {"shadowq.unique-key": delivery.message_id}
        attributes.pop("shadowq.delay-seconds", None)
        try:
            self.send(delivery.queue, delivery.body, attributes, due_unix_s)
            self.managers.call("DeleteMessage", QueueUrl=delivery.queue, ReceiptHandle=delivery.handle)
        except (RefusedError, ThrottledError) as error:  # it comes back after its lease, and must stop no other
            log.error("cannot renew the delay of message %s of %s: %s", delivery.message_id, delivery.queue, error)
        return True


def _attribute_text(value: object) -> str:
    return json.dumps(value) if isinstance(value, dict | list | bool) else str(value)


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:DIGEST_CHARACTERS]
