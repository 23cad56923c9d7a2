"""Who consumes each queue at this manager, and how that goes. It is only in memory.

Model: front ends find the Consumer of a call or a bundle, and tell it the outcome. It counts that for itself and for
its queue. Counts cover the current window and the one before it. A bundle counts for the client of its first call.
Invariants: the memory is bounded, whatever clients send. A consumer that finds no room is not listed, but still counts
for its queue. If a queue finds no room, ``watched_s`` begins again, so that nobody takes it for abandoned.
"""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Final

from distribution_manager.core.limits import CONSUMER_WINDOW_S_DEFAULT
from distribution_manager.later import Later
from distribution_manager.queues.results import Message, RefusalReason
from shadowq.admin.consumers import Rates

QUEUES_MAX: Final = 100_000
CONSUMERS_MAX: Final = 10_000
CONSUMERS_PER_QUEUE_MAX: Final = 100
TEXT_CHARACTERS_MAX: Final = 100
"""Of each text that a client can choose."""
LISTED_S: Final = 3_600
"""So long after its last call, a consumer is listed."""
SWEPT_PER_MISS: Final = 2
"""Old entries that are checked for each new one: more than it adds."""
RATE_SECONDS_MIN: Final = 5.0
"""The first calls of a consumer are spread over so long, or they would look like a flood."""

Who = tuple[str, str, str, str, str]
"""The access key id, the address, X-Forwarded-For, the worker's name, and the client library."""
Outcomes = list[RefusalReason | None]


@dataclass(slots=True, eq=False)
class Tally:
    """``polls``: open receives and work streams. ``current``, ``earlier``: the counts of Rates, in that order."""

    since_s: float
    turns_s: float
    seen_s: float = -math.inf
    polls: int = 0
    current: list[int] = field(default_factory=lambda: [0, 0, 0, 0])
    earlier: tuple[int, ...] = (0, 0, 0, 0)

    def counts(self, now_s: float, window_s: float) -> list[int]:
        """Those of the window that has this time."""
        if now_s >= self.turns_s:
            passed = 1 + (now_s - self.turns_s) // window_s
            self.earlier, self.current = tuple(self.current) if passed == 1 else (0, 0, 0, 0), [0, 0, 0, 0]
            self.turns_s += passed * window_s
            self.since_s = max(self.since_s, self.turns_s - 2 * window_s)
        return self.current

    def totals(self, now_s: float, window_s: float, *, per_second: bool = False) -> Rates:
        pairs = zip(self.counts(now_s, window_s), self.earlier, strict=True)
        seconds = max(now_s - self.since_s, min(window_s, RATE_SECONDS_MIN)) if per_second else 1
        received, retried, deleted, dead_letters = (round(sum(pair) / seconds, 3) for pair in pairs)
        return {"received": received, "retried": retried, "deleted": deleted, "dead_letters": dead_letters}

    def idle_s(self, now_s: float) -> float:
        return 0.0 if self.polls else now_s - self.seen_s


@dataclass(slots=True, eq=False)
class QueueTally(Tally):
    """``handled_s``: when a consumer last deleted a message, changed its visibility, or reported on it.

    ``unhandled``: the retries since then. ``break_s``: the last long time without consumers; it ended at ``back_s``.
    """

    handled_s: float = -math.inf
    retried_s: float = -math.inf
    unhandled: int = 0
    break_s: float = 0.0
    back_s: float = 0.0
    unlisted_s: float = -math.inf
    consumers: dict[Who, Consumer] = field(default_factory=dict)

    @property
    def has_failures(self) -> bool:
        """They may be older than two windows."""
        return bool(self.unhandled) or any(retried or dead for _, retried, _, dead in (self.current, self.earlier))


@dataclass(slots=True, eq=False, kw_only=True)
class Consumer(Tally):
    """Methods that take an outcome return it, so that they can be steps of a Later."""

    queue: QueueTally
    registry: ConsumerRegistry

    def attend(self, polls: int) -> None:
        """1: a receive or a work stream begins. -1: it ends."""
        if polls < 0 or not self.queue.polls:
            self.count()
        self.polls += polls
        self.queue.polls += polls

    def poll(self, receive: Later[list[Message]]) -> Later[list[Message]]:
        self.attend(1)
        return receive.always(self._polled)

    def _polled(self, outcome: list[Message] | BaseException) -> list[Message]:
        try:
            if isinstance(outcome, BaseException):
                raise outcome
            return self.received(outcome)
        finally:
            self.attend(-1)

    def received(self, messages: list[Message]) -> list[Message]:
        self.count(len(messages), sum([message.is_retry for message in messages]))
        return messages

    def deleted(self, outcomes: Outcomes) -> Outcomes:
        deleted = outcomes.count(None)
        self.count(0, 0, deleted, deleted > 0)
        return outcomes

    def handled(self, outcomes: Outcomes) -> Outcomes:
        """For changes of visibility, and for workers' reports."""
        self.count(0, 0, 0, None in outcomes)
        return outcomes

    def count(self, received: int = 0, retried: int = 0, deleted: int = 0, has_handled: bool = False) -> None:
        queue, now_s, window_s = self.queue, self.registry.clock(), self.registry.window_s
        if not queue.polls and window_s < now_s - queue.seen_s < math.inf:
            queue.break_s, queue.back_s = now_s - queue.seen_s, now_s
        self.seen_s = queue.seen_s = now_s
        if received or deleted:
            for counts in (self.counts(now_s, window_s), queue.counts(now_s, window_s)):
                counts[0] += received
                counts[1] += retried
                counts[2] += deleted
        if retried:
            queue.retried_s, queue.unhandled = now_s, queue.unhandled + retried
        if has_handled:
            queue.handled_s, queue.unhandled = now_s, 0


class ConsumerRegistry:
    """``existing``: the ids of the cluster's queues. ``queues``: by id."""

    def __init__(self, existing: Container[str], clock: Callable[[], float] = time.monotonic) -> None:
        self.clock = clock
        self.window_s: float = CONSUMER_WINDOW_S_DEFAULT
        self.queues = OrderedDict[str, QueueTally]()
        self._existing = existing
        self._consumers = OrderedDict[tuple[str, Who], Consumer]()
        self._complete_since_s = clock()

    @property
    def watched_s(self) -> float:
        """For so long, no call of a consumer has been missed."""
        return self.clock() - self._complete_since_s

    def find(  # noqa: PLR0917 - a call with keywords is slow
        self, queue_id: str, key: str, address: str, forwarded_for: str, name: str, user_agent: str
    ) -> Consumer:
        """The library is the first word of the User-Agent. A proxy adds its client at the end of X-Forwarded-For."""
        library = user_agent[:TEXT_CHARACTERS_MAX].partition(" ")[0]
        who = key, address, forwarded_for[-TEXT_CHARACTERS_MAX:], name[:TEXT_CHARACTERS_MAX], library
        return self._consumers.get((queue_id, who)) or self._add(queue_id, who)

    def count_dead_letters(self, queue_id: str, count: int) -> None:
        now_s = self.clock()
        self._queue(queue_id, now_s).counts(now_s, self.window_s)[3] += count

    def _add(self, queue_id: str, who: Who) -> Consumer:
        now_s = self.clock()
        self._sweep_consumers(now_s)
        queue = self._queue(queue_id, now_s)
        consumer = Consumer(now_s, now_s + self.window_s, now_s, queue=queue, registry=self)
        if self._has_room(queue) and queue_id in self.queues:
            self._consumers[queue_id, who] = queue.consumers[who] = consumer
        else:
            queue.unlisted_s = now_s
        return consumer

    def _has_room(self, queue: QueueTally) -> bool:
        return len(queue.consumers) < CONSUMERS_PER_QUEUE_MAX and len(self._consumers) < CONSUMERS_MAX

    def _sweep_consumers(self, now_s: float) -> None:
        for _ in range(min(SWEPT_PER_MISS, len(self._consumers))):
            key, consumer = self._consumers.popitem(last=False)
            self._consumers[key] = consumer
            if consumer.idle_s(now_s) > (LISTED_S if self._has_room(consumer.queue) else 2 * self.window_s):
                del self._consumers[key], consumer.queue.consumers[key[1]]

    def _queue(self, queue_id: str, now_s: float) -> QueueTally:
        if (queue := self.queues.get(queue_id)) is not None:
            return queue
        for _ in range(min(SWEPT_PER_MISS, len(self.queues))):
            oldest, queue = self.queues.popitem(last=False)
            if oldest in self._existing or queue.consumers:
                self.queues[oldest] = queue
        queue = QueueTally(now_s, now_s + self.window_s)
        if len(self.queues) < QUEUES_MAX:
            self.queues[queue_id] = queue
        else:
            self._complete_since_s = now_s
        return queue
