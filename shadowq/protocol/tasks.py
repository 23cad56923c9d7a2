"""What messages and queues may ask for beyond SQS, and the status of a message.

docs/tasks.md says what each field does. The commands are in commands.py.
"""

import enum
from collections.abc import Iterable

from shadowq.protocol.value import Value

PRIORITY_LOWEST = 1
PRIORITY_NORMAL = 3
PRIORITY_HIGHEST = 5
STRICT_ADVANTAGE_MS = 1 << 40
"""Longer than any message waits."""


ANY_SHARD_KEY_PREFIX = "shadowq.any-shard:"
"""A unique key that begins so holds only within the shard that takes its message."""
EXCLUSIVE_KEY_PREFIX = "shadowq.exclusive:"
"""A unique key that begins so is taken until its message has ended, whatever ``TaskRules.unique_ms`` is."""


class TaskOptions(Value, frozen=True):
    """What one message asks for. 0 and "" ask for nothing. Each field belongs to a property in moves.py.

    ``after``: ids or names of messages in the same group. ``reply_to``: a queue's name.
    ``unmet_unix_ms``: it has left a queue while it still waited for ``after``. Dependencies that
    failed until this time may yet be redriven. Since version 7, every redriven dead letter has this time.
    ``reply_owner``, since version 6: the creator of ``reply_to`` at the send, or else the sender.
    """

    priority: int = PRIORITY_NORMAL
    delay_ms: int = 0
    delay_until_unix_ms: int = 0
    expires_unix_ms: int = 0
    unique_key: str = ""
    name: str = ""
    after: tuple[str, ...] = ()
    reply_to: str = ""
    estimate_ms: int = 0
    first_progress: str = ""
    unmet_unix_ms: int = 0
    reply_owner: str = ""

    @property
    def needs_fixed_shard(self) -> bool:
        """Whether it must be in the same shard as other messages."""
        return bool(
            self.name or self.after or (self.unique_key and not self.unique_key.startswith(ANY_SHARD_KEY_PREFIX))
        )


NO_OPTIONS = TaskOptions()


class Action(enum.Enum):
    """What a queue does with a message that cannot run as it has asked."""

    RUN = "run"
    DEAD_LETTER = "dead-letter"
    """Without a dead-letter queue this is DROP."""
    DROP = "drop"


class Limits(Value, frozen=True):
    """How many messages may be in flight, and how many may be received in any ``period_ms``. 0: no limit."""

    in_flight: int = 0
    receives: int = 0
    period_ms: int = 1_000


NO_LIMITS = Limits()


class TaskRules(Value, frozen=True):
    """What a queue asks for.

    ``advantage_ms``: by how much each level of priority overtakes. ``backoff_max_ms`` 0: the backoff is fixed.
    ``unique_ms`` 0: a unique key is taken until its message has ended. ``status_ms``: how long a status is kept then.
    """

    fair: bool = True
    advantage_ms: int = 60_000
    queue_limits: Limits = NO_LIMITS
    group_limits: Limits = NO_LIMITS
    backoff_ms: int = 0
    backoff_max_ms: int = 0
    unique_ms: int = 0
    status_ms: int = 0
    on_deadline: Action = Action.DEAD_LETTER
    on_failed_dependency: Action = Action.DEAD_LETTER
    keeps_expired: bool = False
    """Since version 6: a message that asks for nothing expires as a task does, and so becomes a dead letter."""

    @property
    def concern_all_messages(self) -> bool:
        """Whether they also apply to messages that ask for nothing."""
        return bool(self.backoff_ms or self.status_ms) or not self.queue_limits == self.group_limits == NO_LIMITS


NO_RULES = TaskRules()


class Subscriber(Value, frozen=True):
    """A queue that gets copies. ``match``: for some attributes, the values that a message must have one of.

    A value that ends with "*" is a prefix.
    """

    queue: str
    match: dict[str, list[str]] = {}


BRIDGE_SENDER_ID = "bridge"
BORROWER = "@bridge"
"""As the consumer of a receive, it asks for a loan. No client's name begins with "@"."""


class Loan(enum.IntEnum):
    """Whether a task is only lent to a bridge: see machine/tasks/bridge_loans.py."""

    NONE = 0
    LENT = 1
    AWAITED = 2
    """It is lent, and other tasks wait for it."""


class Course(enum.Enum):
    """What a worker wants to become of a message that it has not finished."""

    KEEP = "keep"
    RETRY = "retry"
    FAIL = "fail"


class WorkReport(Value, frozen=True):
    """``ms``: for how long it is kept, or waits for its retry. ``text``: the progress, or why it has failed."""

    course: Course
    ms: int = 0
    text: str = ""
    unstarted: bool = False
    """With RETRY: the worker has not begun it, so this delivery is no attempt."""
    error: str = ""
    """With RETRY or FAIL, as is ``traceback``: see Failure."""
    traceback: str = ""
    snoozed: bool = False
    """With ``unstarted``: the task itself has asked to wait, so it does not expire meanwhile."""
    may_drop: bool = False
    """With FAIL: a queue without a dead-letter queue drops the task. Otherwise it refuses, since version 6."""
    must_stay: bool = False
    """With FAIL, only in the logs of release 0.6: such a queue refuses even before version 6."""


REVOKED, RETRIED = "shadowq.cancelled: revoked", "shadowq.cancelled: replaced by its retry"
"""A Celery worker deletes a message with one of these as its result, so that no undo or replay runs it."""
NO_REPORT = "no report: its consumer has died, lost its connection, or let the visibility timeout end"
"""The error of an attempt that no worker has reported on."""
RESULT_LEFT_OUT = "its result is left out"
"""The reason in the status of a task with a large result, if that was asked for briefly."""
FAIL_PREFIX = "fail:"
"""Before a receipt handle, it asks SQS's DeleteMessage for a dead letter."""
REDRIVEN = "shadowq.redriven"
"""A message attribute for receives that name it. If it is "true", Celery's transport lifts a missed ``expires``."""
LIFTED_UNIX_MS = 253_402_300_799_000
"""This deadline, in the year 9999, tells that a redrive has had consent to run a task of Celery late."""
FAILURE_ATTRIBUTE = "shadowq.failure"
"""Of a task's dead letter: JSON with its status's ``reason`` and ``failures``."""


class Failure(Value, frozen=True):
    """Why an attempt has failed. ``error``: an exception's class and text."""

    attempt: int
    error: str
    traceback: str = ""

    def for_clients(self) -> dict[str, object]:
        return {"attempt": self.attempt, "error": self.error, "traceback": self.traceback}


def failures_bytes(failures: Iterable[Failure]) -> int:
    return sum(len(one.error.encode()) + len(one.traceback.encode()) for one in failures)


class Phase(enum.IntEnum):
    """Where a message is in its life. From DONE on, it has ended."""

    READY = 0
    DELAYED = 1
    BLOCKED = 2
    """It waits for other messages."""
    IN_FLIGHT = 3
    DONE = 4
    DEAD_LETTERED = 5
    EXPIRED = 6
    CANCELLED = 7
    DROPPED = 8
    MOVED = 9

    @property
    def text(self) -> str:
        """As clients are told."""
        return "waiting" if self in {Phase.READY, Phase.BLOCKED} else self.name.lower().replace("_", "-")


class Status(Value, frozen=True):
    """What a queue knows of one message.

    ``reason``: what it waits for, or why it has failed. ``unix_ms``: until when it is delayed or in flight, or when it
    has ended. ``consumer``: who received it last. ``waits_for``: ids of messages.
    ``result_apart``: the length of a result that has a row of its own. It never leaves a node.
    """

    message_id: str
    phase: Phase
    group_id: str = ""
    name: str = ""
    reason: str = ""
    unix_ms: int = 0
    receives: int = 0
    consumer: str = ""
    progress: str = ""
    result: str = ""
    waits_for: tuple[str, ...] = ()
    failures: tuple[Failure, ...] = ()
    result_apart: int = 0

    def for_clients(self) -> dict[str, object]:
        """The JSON object of answers and notices. Empty values are left out."""
        optional = {
            "groupId": self.group_id,
            "name": self.name,
            "reason": self.reason,
            "endedTimestamp" if self.phase >= Phase.DONE else "untilTimestamp": self.unix_ms,
            "consumer": self.consumer,
            "progress": self.progress,
            "result": self.result,
            "waitsFor": self.waits_for,
            "failures": [one.for_clients() for one in self.failures],
        }
        always = {"messageId": self.message_id, "state": self.phase.text, "receiveCount": self.receives}
        return always | {name: value for name, value in optional.items() if value}


EXPORTED = "the Kafka bridge"
"""The reason of a task that has moved to a topic."""
TAKEN_ELSEWHERE = "a bridge or a migration"
"""The reason of a task that has moved to another system. Its dependents wait for an operator."""
MOVED_AHEAD = "an operator, ahead of its dependents"
"""Since version 7, this is the reason of a task that has moved to another queue while others wait for it."""


def releases_dependents(status: Status) -> bool:
    """Those of an exported task follow it into the topic, in order. Held back, they would expire."""
    return status.phase is Phase.DONE or (status.phase is Phase.MOVED and status.reason == EXPORTED)
