"""Whether a queue is in trouble, and what to do: the one judgement that the console and all commands show.

Model: a queue has at most one trouble, the first that applies of: paused, no consumer, failing with dead letters, never
deleted, failing with retries. People only look into a dead-letter queue, so its consumers are not judged.
Invariant: a queue is reported as never deleted or without a consumer only if every manager has watched for long enough.
"""

import math
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.pause_attributes import pause_of
from distribution_manager.core.queue_config.queue_attributes import dead_letter_queue
from shadowq.admin.consumers import Rates, Signs, Trouble
from shadowq.admin.status import pause_text

DEAD_SHARE_MIN: Final = 0.05
"""A queue is failing if at least this share of its deliveries end as dead letters."""
MANY_DEAD, MANY_DEAD_SHARE_MIN = 10, 0.001
"""It is also failing with this many, at a lower share. A healthy, busy queue has a dead letter now and then."""
RETRIES_MIN: Final = 10
RETRY_SHARE_MIN: Final = 0.25
DONE_SHARE_MIN, DELETED_SHARE_MIN = 0.75, 0.1
"""Some consumers defer every message. That is fine while they delete these shares of first and of all deliveries."""
UNDELETED_MIN: Final = 3
"""Fewer retries, or no more than are in flight, may only mean that one consumer has died."""
BREAK_S_MAX: Final = 25 * 3_600
VISIT_SHARE_MAX: Final = 0.25
"""Consumers are periodic if their last visit took at most this share of the break before it."""
_COUNTS: Final = ("received", "retried", "deleted", "dead_letters")


class TroubleRules(NamedTuple):
    """The counts cover one to two ``window_s``. Messages may wait for ``absent_s`` without a consumer.

    All managers have watched for ``watched_s``, which is 0 if one is silent.
    """

    window_s: float
    absent_s: float
    watched_s: float
    unix_ms: int

    def trouble(self, queue: QueueMetadata, signs: list[Signs], *, takes_dead_letters: bool) -> Trouble | None:
        """``signs`` has an item for each manager that has answered."""
        if pause := pause_of(queue.attributes, self.unix_ms):
            remedy = f"It accepts sends, and delivers nothing. To resume it: shadowq unpause {queue.name}"
            return {"state": "paused", "problem": pause_text(pause), "remedy": remedy}
        abandoned = None if takes_dead_letters else self._without_consumer(signs)
        return abandoned or self._failing(queue, signs, takes_dead_letters=takes_dead_letters)

    def _failing(self, queue: QueueMetadata, signs: list[Signs], *, takes_dead_letters: bool) -> Trouble | None:
        name, counts = queue.name, added(one["counts"] for one in signs)
        received, retried, deleted, dead = (int(counts[key]) for key in _COUNTS)
        stop = f". To stop deliveries until the fix: shadowq pause {name}" if 2 * deleted < received else ""
        has_many_dead = dead > 0 and dead >= (MANY_DEAD_SHARE_MIN if dead >= MANY_DEAD else DEAD_SHARE_MIN) * received
        if has_many_dead or self._is_without_success(signs, "dead_ago_s"):
            detail = (
                f"{dead:,} dead-lettered in {received:,} recent deliveries" if dead else "the last was dead-lettered"
            )
            remedy = f"To see why: shadowq messages causes {dead_letter_queue(queue) or name}{stop}"
            return {"state": "failing", "problem": f"messages are failing: {detail}", "remedy": remedy}
        if takes_dead_letters or {one["held"] for one in signs} - {None} == {0}:
            return None
        remedy = f"Check the consumers' logs, and workers' errors: shadowq messages causes {name}{stop}"
        undeleted, in_flight = (sum(one[key] for one in signs) for key in ("undeleted", "in_flight"))
        if undeleted >= max(UNDELETED_MIN, in_flight + 1) and self._is_without_success(signs, "retried_ago_s"):
            problem = "messages are received, but never deleted: consumers fail, crash, or exceed the VisibilityTimeout"
            return {"state": "never-deleted", "problem": problem, "remedy": remedy}
        keeps_up = deleted >= max(DONE_SHARE_MIN * (received - retried), DELETED_SHARE_MIN * received)
        if retried >= max(RETRIES_MIN, RETRY_SHARE_MIN * received) and not keeps_up:
            problem = f"messages are failing: {retried:,} of {received:,} recent deliveries were retries"
            return {"state": "failing", "problem": problem, "remedy": remedy}
        return None

    def _is_without_success(self, signs: list[Signs], failure: Literal["dead_ago_s", "retried_ago_s"]) -> bool:
        """Whether nothing was deleted since shortly before the last failure. So a slow queue does not flicker."""
        failed_s, deleted_s = (
            min((_age(one[key]) for one in signs), default=math.inf) for key in (failure, "deleted_ago_s")
        )
        return failed_s < self.absent_s and deleted_s > failed_s + self.window_s and self.watched_s > self.window_s

    def _without_consumer(self, signs: list[Signs]) -> Trouble | None:
        """A consumer with a message in flight may be busy. A periodic one may stay away for twice its last break."""
        is_old = any(one["waiting"] and one["oldest_s"] >= self.absent_s for one in signs)
        if not is_old or self.watched_s < self.absent_s or any(one["in_flight"] for one in signs):
            return None
        last = min(signs, key=lambda one: _age(one["idle_s"]))
        is_periodic = last["visit_s"] / VISIT_SHARE_MAX < last["break_s"] <= BREAK_S_MAX
        if _age(last["idle_s"]) < max(self.absent_s, 2 * last["break_s"] if is_periodic else 0):
            return None
        problem = f"messages wait and nobody is polling: {sum(one['waiting'] for one in signs):,} can be received"
        remedy = "Start its consumers, or check their queue URL and their key: shadowq log --errors"
        return {"state": "no-consumer", "problem": problem, "remedy": remedy}


def _age(seconds: float | None) -> float:
    return math.inf if seconds is None else seconds


def added(parts: Iterable[Rates]) -> Rates:
    total: Rates = {"received": 0, "retried": 0, "deleted": 0, "dead_letters": 0}
    for part in parts:
        for key in _COUNTS:
            total[key] = round(total[key] + part[key], 3)
    return total
