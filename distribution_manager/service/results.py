"""What the queue service answers: plain values, the same for every front end."""

import enum
from functools import lru_cache

import msgspec

from distribution_manager.core.etcd.records import number_of
from shadowq import v1
from shadowq.protocol.commands import Content, Refusal, ShardKey
from shadowq.protocol.receipt_handles import SHARDS_CACHED_MAX
from shadowq.protocol.tasks import Loan


class RefusalReason(enum.Enum):
    """Why a queue refused an operation, or its part for one message. The texts are for clients."""

    TOO_MANY_IN_FLIGHT = "Too many messages are in flight; delete some, or use more queues."
    NO_ROOM = (
        "The queue cannot grow now: the disk or the memory of too many of its nodes is nearly full. Receive and "
        "delete messages, or add capacity to the nodes; then send again."
    )
    FULL = (
        "The queue is full. Receive and delete messages, or raise MaxMessagesPerShard or MaxBytesPerShard."
        " The cluster may have a default for the latter."
    )
    GROUP_ID_MISSING = "A message of a FIFO queue needs a group id."
    DEDUPLICATION_ID_MISSING = (
        "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly"
    )
    RECEIPT_INVALID = "This is not a receipt."
    RECEIPT_OF_OTHER_QUEUE = "The receipt is not one of this queue."
    RECEIPT_EXPIRED = "The message was received again, or is gone."
    NOT_IN_FLIGHT = "The message is visible again."
    VISIBILITY_TOO_LONG = "The message would stay invisible for longer than the limit, counted from its receive."
    UNKNOWN_MESSAGE = (
        "The queue knows no such message. A name is found only with the group in which the message was sent: pass "
        "group= in Python, or write NAME GROUP in SQS. The queue knows the messages that were sent with a shadowq. "
        "attribute, or while it had StatusRetentionSeconds, and forgets them that long after their end, or when its "
        "history is erased."
    )
    NOT_WAITING = "Only a message that waits can be cancelled. This one is in flight, or has ended."
    CANCELLED = v1.CANCELLED
    NO_DEAD_LETTER_QUEUE = (
        "The failed task stays in its queue, which has no dead-letter queue. Set the queue's RedrivePolicy. To drop "
        "the task instead, delete it, or set may_drop in a gRPC report."
    )
    ADOPTING = "The queue is indexing its messages. With millions of them, that takes minutes."
    OUTBOX_FULL = (
        "Too many messages of this queue are on their way to other queues, which are slow, full or unreachable. Try "
        "again later."
    )
    OVERLOADED = "Overloaded: the shard of this message group cannot take more now. Retry with backoff."
    RETRIED = "Another attempt of this call, with the same invocation id, has superseded it. Try again."
    SKIPPED = "The entry was invalid when an earlier attempt stored the rest of its batch. Send it in a new call."


REASONS = {
    Refusal.OVER_LIMIT: RefusalReason.TOO_MANY_IN_FLIGHT,
    Refusal.HANDLE_EXPIRED: RefusalReason.RECEIPT_EXPIRED,
    Refusal.NOT_IN_FLIGHT: RefusalReason.NOT_IN_FLIGHT,
    Refusal.GROUP_ID_MISSING: RefusalReason.GROUP_ID_MISSING,
    Refusal.DEDUPLICATION_ID_MISSING: RefusalReason.DEDUPLICATION_ID_MISSING,
    Refusal.VISIBILITY_TOO_LONG: RefusalReason.VISIBILITY_TOO_LONG,
    Refusal.NO_ROOM: RefusalReason.NO_ROOM,
    Refusal.FULL: RefusalReason.FULL,
    Refusal.UNKNOWN_MESSAGE: RefusalReason.UNKNOWN_MESSAGE,
    Refusal.NOT_WAITING: RefusalReason.NOT_WAITING,
    Refusal.CANCELLED: RefusalReason.CANCELLED,
    Refusal.OUTBOX_FULL: RefusalReason.OUTBOX_FULL,
    Refusal.NO_DEAD_LETTER_QUEUE: RefusalReason.NO_DEAD_LETTER_QUEUE,
    Refusal.ADOPTING: RefusalReason.ADOPTING,
    Refusal.RETRIED: RefusalReason.RETRIED,
    Refusal.SKIPPED: RefusalReason.SKIPPED,
}
"""What the refusals of shards mean. For the others, see ``errors.refusal_error``."""


class SentMessage(msgspec.Struct, frozen=True, gc=False):
    """``sequence_number``: the message's place in a FIFO queue; None in a standard queue.

    A duplicate on a FIFO queue has the id and the sequence number of the first message.
    """

    message_id: str
    sequence_number: int | None = None


class Message(msgspec.Struct, frozen=True, gc=False):
    """A message as a receive gives it. Times are Unix time in milliseconds.

    ``receipt``: names this delivery, for deleting the message and for changing its visibility.
    ``sequence_number``: rises from message to message within a shard, and is unique in the queue. ``source``: the name
    of the queue from which the message was dead-lettered, or "". ``progress``: what an earlier consumer has saved.
    """

    message_id: str
    receipt: str
    content: Content
    sequence_number: int
    sent_ms: int
    receive_count: int
    first_received_ms: int
    source: str
    progress: str = ""
    lost_attempts: int = 0
    """How many attempts in a row, just before this one, no worker has reported on."""
    loan: Loan = Loan.NONE
    is_retry: bool = False
    """This queue has delivered it before. After a snooze or an unstarted delivery, only lost attempts count."""


class Counts(msgspec.Struct, frozen=True):
    """How many messages a queue holds. ``waiting``: neither in flight nor delayed."""

    waiting: int
    in_flight: int
    delayed: int


SEQUENCE_NUMBERS_PER_SHARD = 10**17
"""Shards give their messages the same keys, so each has a range of its own. Keys follow the clock, and stay below this
for 3,000 years. The last shard's numbers fit into 63 bits."""


@lru_cache(SHARDS_CACHED_MAX)
def first_sequence_number(shard: ShardKey) -> int:
    return number_of(shard) * SEQUENCE_NUMBERS_PER_SHARD
