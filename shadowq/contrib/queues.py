"""Queues as task frameworks need them: made on first use, under any name, with delays of any length.

Invariants: all attempts of a send have one request and one invocation id, so they store one message. Senders never
change a queue that exists.
"""

import contextlib
import hashlib
import json
import logging
import re
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from traceback import TracebackException
from typing import Any, Final, NamedTuple

from shadowq.client.idempotency import attempt_headers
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
from shadowq.outbox.messages import new_row
from shadowq.protocol import moves
from shadowq.protocol.dead_letter_queues import (
    INHERITED,
    PROTECT_LIKE,
    RECEIVES_MAX,
    dead_letter_queue_attributes,
    dead_letter_queue_name,
    redrive_in,
    regions_in,
)
from shadowq.protocol.limits import (
    BATCH_MESSAGES_MAX,
    QUEUE_NAME_CHARACTERS_MAX,
    RETENTION_SECONDS_MAX,
    RETENTION_SECONDS_MIN,
)
from shadowq.protocol.moves import Move, Property
from shadowq.protocol.relaying import DELAY, Row
from shadowq.protocol.tasks import REDRIVEN, RETRIED
from shadowq.v1 import ERROR_BYTES_MAX, RETRY_S_MAX, TRACEBACK_BYTES_MAX
from shadowq.v1.texts import fitted

DIGEST_CHARACTERS: Final = 12
RETENTION: Final = "MessageRetentionPeriod"
UNIQUE_S: Final = 120
"""Longer than all attempts of one send."""
DUE: Final = "shadowq-due"
"""A message attribute: Unix time in seconds. Only a message whose delay is too long for its queue has it."""
GROUP: Final = "MessageGroupId"
"""Among a message's attributes here, though SQS has a parameter for it."""
PROGRESS: Final = "shadowq.progress"
REGIONS: Final = "AllowedRegions"
REGIONS_PROPERTY: Final = "shadowq_allowed_regions"
"""A property of a Celery request that is never sent. It takes the REGIONS of the task's queue to the result backend."""
OPERATORS_LIMITS: Final = ("MaxInFlight", "MaxRate")
"""An operator may have set these in an incident, so a starting worker does not replace them."""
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

Sends = dict[str, dict[str, Any]]
"""The requests that send one message, by queue."""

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
    group_id: str = ""
    arrived_unix_s: float = 0


class Failure(NamedTuple):
    """Why a task becomes a dead letter."""

    error: str
    traceback: str = ""

    @classmethod
    def of(cls, error: BaseException, traceback: str = "") -> Failure:
        """The error begins with the path of the exception's class."""
        told, kind = TracebackException.from_exception(error), type(error)  # the exception's own __str__ may raise
        summary = f"{kind.__module__}.{kind.__qualname__}: {told}".removeprefix("builtins.").removesuffix(": ")
        return cls(fitted(summary, ERROR_BYTES_MAX), fitted(traceback or "".join(told.format()), TRACEBACK_BYTES_MAX))


class Queues:
    """Methods take names that ``name_for`` has made. They raise RefusedError or UnavailableError."""

    def __init__(self, managers: SqsClient, attributes: Mapping[str, object], **needed: int) -> None:
        """``attributes``: what the application asks of its queues. ``needed``: for a queue that has no other value."""
        self.managers = managers
        self.regions: dict[str, str] = {}
        """The REGIONS of each queue, as ``prepare`` or ``rules_on_receives`` has last read them."""
        self.receives_max: dict[str, int] = {}
        """The maxReceiveCount of each queue that was prepared, or 0 if it had none."""
        self._asked = {name: _attribute_text(value) for name, value in attributes.items()}
        self._needed = {name: str(value) for name, value in {"UniqueSeconds": UNIQUE_S, **needed}.items()}
        self._unprotected: set[tuple[str, str]] = set()
        self._rules_until: dict[str, tuple[tuple[str, ...], float]] = {}

    def name_for(self, name: str) -> str:
        """The queue for a framework's name. If SQS does not allow the name, a digest keeps it apart from others."""
        prefix = self.managers.address.prefix.replace("+", "-")
        name = f"{prefix}-{name}" if prefix else name
        allowed = re.sub(r"[^\w-]", "-", name, flags=re.ASCII)
        if allowed == name and 0 < len(name) <= QUEUE_NAME_CHARACTERS_MAX:
            return name
        return f"{allowed[: QUEUE_NAME_CHARACTERS_MAX - DIGEST_CHARACTERS - 1]}-{digest(name)}"

    def create(self, queue: str, retention_s: float = 0, tags: Mapping[str, str] | None = None, like: str = "") -> None:
        """Create a queue. It starts with the protection of the queue ``like``, and follows that if it is a follower."""
        inherited = self.attributes(like, "All") if like else {}
        follows = {PROTECT_LIKE: like} if PROTECT_LIKE in inherited else {}
        self._create(queue, self._for_new_queue(retention_s, inherited) | follows, tags)

    def protect(self, queue: str, like: str) -> bool:
        """Lets the queue follow the protection of another. Returns whether that is new. A refusal is logged once."""
        try:
            if like not in self.attributes(queue, PROTECT_LIKE).get(PROTECT_LIKE, "").split(","):
                self.change(queue, {PROTECT_LIKE: like})
                return True
        except NoSuchQueueError:
            pass
        except RefusedError as error:
            text = "queue %s lacks the Deny and the history setting of %s. Set its ProtectLike to that name: %s"
            log.log(logging.DEBUG if (queue, like) in self._unprotected else logging.WARNING, text, queue, like, error)
            self._unprotected.add((queue, like))
        return False

    def narrow(self, queue: str, regions: str) -> None:
        """Takes the queue, if it exists, out of other regions. Its regions never widen."""
        with contextlib.suppress(NoSuchQueueError):
            if regions and (changes := narrowed(queue, self.attributes(queue, *INHERITED), regions)):
                self.change(queue, changes)

    def prepare(self, queue: str, retention_s: float = 0) -> None:
        """A worker makes an existing queue fit for tasks. Raises RefusedError only for an attribute that is invalid."""
        wanted = changes = self._wanted(retention_s)
        try:
            present = self.attributes(queue, "All", REGIONS, *self._needed, *wanted)
            self.regions[queue] = (present | wanted).get(REGIONS, "")
            self.receives_max[queue] = redrive_in((present | wanted).get("RedrivePolicy", ""))[1]
            self.add_dead_letter_queue(queue)
            changes = {name: text for name, text in self._needed.items() if name not in present}
            changes |= {name: text for name, text in wanted.items() if text != present.get(name, "")}
            for name in (changes.keys() & present).intersection(OPERATORS_LIMITS):
                log.warning("queue %s keeps its %s of %s: change that on the queue", queue, name, present[name])
                del changes[name]
            if changes:
                self.change(queue, changes)
        except RefusedError as error:
            if isinstance(error, NoSuchQueueError) or (error.status != 403 and changes.keys() & wanted):
                raise
            text = "queue %s needs the attributes %s. Set them, or allow this worker to get and set attributes: %s"
            log.error(text, queue, changes or self._needed, error)

    def add_dead_letter_queue(self, queue: str) -> None:
        """A RedrivePolicy that exists stays as it is. A refusal is logged."""
        dead, policy = dead_letter_queue_name(queue), ""
        try:
            present = self.attributes(queue, "RedrivePolicy", "QueueArn", *INHERITED) | self._asked
            policy, arn = present.get("RedrivePolicy", ""), f"{present['QueueArn'].rpartition(':')[0]}:{dead}"
            if not policy or redrive_in(policy)[0] == dead:
                self._provide(dead, dead_letter_queue_attributes(present))
            if not policy:
                self.change(queue, {"RedrivePolicy": {"deadLetterTargetArn": arn, "maxReceiveCount": RECEIVES_MAX}})
        except RefusedError as error:
            text = (
                "queue %s has no dead-letter queue, so failed tasks stay in it. Set its RedrivePolicy, or allow this "
                "worker CreateQueue, GetQueueAttributes, SetQueueAttributes and SendMessage on it and on %s: %s"
            )
            log.log(logging.DEBUG if policy else logging.ERROR, text, queue, dead, error)

    def change(self, queue: str, attributes: Mapping[str, object]) -> None:
        log.info("changing queue %s: %s", queue, attributes)
        texts = {name: _attribute_text(value) for name, value in attributes.items()}
        self.managers.call("SetQueueAttributes", QueueUrl=queue, Attributes=texts)

    def _provide(self, dead: str, attributes: Mapping[str, str]) -> None:
        try:
            self.attributes(dead, "QueueArn")
        except NoSuchQueueError:
            self._create(dead, attributes)

    def _wanted(self, retention_s: float) -> dict[str, str]:
        kept_s = min(max(round(retention_s), RETENTION_SECONDS_MIN), RETENTION_SECONDS_MAX)
        return self._asked | ({RETENTION: str(kept_s)} if retention_s else {})

    def _create(self, queue: str, attributes: Mapping[str, str], tags: Mapping[str, str] | None = None) -> None:
        try:
            self.managers.call("CreateQueue", QueueName=queue, Attributes=attributes, tags=tags or {})
        except RefusedError as error:
            if error.code != "QueueNameExists":
                raise

    def delete(self, queue: str) -> None:
        with contextlib.suppress(NoSuchQueueError):
            self.managers.call("DeleteQueue", QueueUrl=queue)

    def purge(self, queue: str) -> bool:
        """Returns False if the last purge is too recent."""
        try:
            self.managers.call("PurgeQueue", QueueUrl=queue)
        except RefusedError as error:
            if error.code != "PurgeQueueInProgress":
                raise
            return False
        return True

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
                found = self.attributes(queue, *RULES_ON_RECEIVES, REGIONS)
                self.regions[queue] = found.pop(REGIONS, self._asked.get(REGIONS, ""))
                if redrive_in(found.get("RedrivePolicy", ""))[1] == RECEIVES_MAX:
                    del found["RedrivePolicy"]
                rules = tuple(found)
            except RefusedError:
                rules = RULES_ON_RECEIVES
            self._rules_until[queue] = rules, time.monotonic() + RULES_CACHED_S
        return rules

    def recent_regions(self, queue: str) -> str:
        """The queue's REGIONS, at most RULES_CACHED_S ago. If it may no longer be asked, the last ones stay."""
        self.rules_on_receives(queue)
        return self.regions.get(queue, "")

    def save_progress(self, queue: str, handle: str, progress: str, lease_s: int) -> None:
        receipt = f"{handle}#{progress}"
        self.managers.call("ChangeMessageVisibility", QueueUrl=queue, ReceiptHandle=receipt, VisibilityTimeout=lease_s)

    def status(self, queue: str, name: str) -> dict[str, Any]:
        (text,) = self.attributes(queue, f"Status.{name}").values()
        return dict(json.loads(text))

    def send(
        self, queue: str, body: str, attributes: Mapping[str, object], due_unix_s: float = 0, made: Sends | None = None
    ) -> None:
        """``made`` gets the request. If it has one for this queue already, that one is retried instead."""
        made = {} if made is None else made
        if queue not in made:
            made[queue] = self._request(queue, body, attributes, due_unix_s)
        if "MessageId" not in self.managers.call("SendMessage", QueueUrl=queue, **made[queue]):
            raise UnavailableError("the answer to SendMessage is not from an SQS endpoint: check the URL's port")

    def row(
        self,
        queue: str,
        body: str,
        attributes: Mapping[str, object],
        due_unix_s: float,
        *,
        row_id: str = "",
        retention_s: float = 0,
    ) -> Row:
        """Return the outbox's row for what ``send`` would send, without a call. It creates the queue if need be."""
        asked = {name: str(value) for name, value in {"shadowq.unique-key": uuid.uuid4().hex, **attributes}.items()}
        if (delay_s := due_unix_s - time.time()) > 0:
            asked[DELAY] = f"{min(delay_s, RETRY_S_MAX):.3f}"
            asked |= {DUE: str(due_unix_s)} if delay_s > RETRY_S_MAX else {}
        group, created = asked.pop(GROUP, ""), json.dumps([(queue, self._for_new_queue(retention_s, {}))])
        try:
            return new_row(queue, body, asked, row_id, group_id=group, create_with=created)
        except ValueError as error:
            raise RefusedError(str(error), "InvalidParameterValue") from None

    def _for_new_queue(self, retention_s: float, like: dict[str, str]) -> dict[str, str]:
        return self._needed | dead_letter_queue_attributes(like) | self._wanted(retention_s)

    def _request(self, queue: str, body: str, attributes: Mapping[str, object], due_unix_s: float) -> dict[str, Any]:
        asked = {"shadowq.unique-key": uuid.uuid4().hex, **attributes}
        if (delay_s := due_unix_s - time.time()) > 0:
            if delay_s > RETENTION_SECONDS_MIN and delay_s > (
                longest_s := int(self.attributes(queue, RETENTION)[RETENTION])
            ):
                asked[DUE], delay_s = due_unix_s, longest_s
            asked["shadowq.delay-seconds"] = f"{delay_s:.3f}"
        group = {GROUP: asked.pop(GROUP)} if GROUP in asked else {}
        typed = {name: {"DataType": "String", "StringValue": str(value)} for name, value in asked.items()}
        invocation = attempt_headers(current_trace().items())
        return {"invocation": invocation, "MessageBody": body, "MessageAttributes": typed, **group}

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
            MessageAttributeNames=["All", REDRIVEN],
            MessageSystemAttributeNames=["ApproximateReceiveCount", "SentTimestamp", GROUP],
        )
        deliveries = (
            Delivery(
                queue,
                message["MessageId"],
                message["ReceiptHandle"],
                message["Body"],
                {name: value.get("StringValue", "") for name, value in message.get("MessageAttributes", {}).items()},
                int(message["Attributes"]["ApproximateReceiveCount"]),
                message["Attributes"].get(GROUP, ""),
                int(message["Attributes"].get("SentTimestamp", 0)) / 1000,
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
        attributes = {name: one for name, one in delivery.attributes.items() if moves.carries(Move.RETRY, name)}
        attributes |= {"shadowq.unique-key": delivery.message_id} | kept_group(delivery)
        attributes.pop(REDRIVEN, None)
        try:
            self.send(delivery.queue, delivery.body, attributes, due_unix_s)
            self.managers.call("DeleteMessage", QueueUrl=delivery.queue, ReceiptHandle=f"{delivery.handle}#{RETRIED}")
        except (RefusedError, ThrottledError) as error:  # it comes back after its lease, and must stop no other
            log.error("cannot renew the delay of message %s of %s: %s", delivery.message_id, delivery.queue, error)
        return True


def kept_group(delivery: Delivery) -> dict[str, str]:
    """Return the group for a message that takes the place of this one."""
    return {GROUP: delivery.group_id} if delivery.group_id and moves.holds(Move.RETRY, Property.GROUP) else {}


def narrowed(queue: str, found: Mapping[str, str], regions: str) -> dict[str, str]:
    """Returns the changes that keep a shared queue within the regions of a task queue. Raises RefusedError."""
    present, allowed = regions_in(found.get(REGIONS, "")), regions_in(regions)
    if not allowed or (present and present <= allowed):
        return {}
    shared, shadows = allowed & (present or allowed), min(int(found["ShadowFactor"]), len(allowed) - 1)
    if len(shared) <= shadows:
        raise RefusedError(
            f"The {REGIONS} of {queue} are {sorted(present)}, and those of a task queue are {sorted(allowed)}. "
            "Change the former, or give that task queue's application another prefix in its URLs."
        )
    return {REGIONS: ",".join(sorted(shared)), "ShadowFactor": str(shadows)}


def _attribute_text(value: object) -> str:
    return json.dumps(value) if isinstance(value, dict | list | bool) else str(value)


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:DIGEST_CHARACTERS]
