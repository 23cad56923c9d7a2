"""Whether a queue is in trouble, and what to do: the one judgement that the console and all commands show.

Model: a queue has at most one trouble, the first that applies of: paused, failing with dead letters, never deleted,
failing with retries, no consumer. The last three do not apply to dead-letter queues, which people only look into.
Invariant: that nobody does something is said only if every manager has watched for long enough.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from distribution_manager.core.cluster.records import QueueMetadata
from distribution_manager.core.queue_config.pause_attributes import pause_of
from distribution_manager.core.queue_config.queue_attributes import redrive_policy
from shadowq.admin.consumers import Rates, Signs, Trouble
from shadowq.admin.status import pause_text

DEAD_SHARE_MIN: Final = 0.001
"""Of the deliveries. A busy queue that is well has a dead letter now and then."""
RETRY_SHARE_MIN: Final = 0.25
RETRIES_MIN: Final = 10
UNHANDLED_MIN: Final = 3
"""Fewer messages may come back just because one consumer has died."""
BREAK_S_MAX: Final = 25 * 3_600
VISIT_SHARE_MAX: Final = 0.25
"""Consumers are periodic if their last visit was so short, compared with a break of at most BREAK_S_MAX before it."""


class Judge(NamedTuple):
    """``window_s``: of the counts. ``absent_s``: how long messages may wait without a consumer.

    ``watched_s``: for so long all managers have seen all consumers; 0 if one is silent.
    """

    window_s: float
    absent_s: float
    watched_s: float
    unix_ms: int

    def trouble(self, queue: QueueMetadata, signs: list[Signs], *, takes_dead_letters: bool) -> Trouble | None:
        """``signs``: of each manager that has answered."""
        name, counts = queue.name, added(one["counts"] for one in signs)
        received, retried, dead = (int(counts[key]) for key in ("received", "retried", "dead_letters"))
        if pause := pause_of(queue.attributes, self.unix_ms):
            remedy = f"It accepts sends, and delivers nothing. To resume it: shadowq unpause {name}"
            return {"state": "paused", "problem": pause_text(pause), "remedy": remedy}
        stop = f"To stop deliveries until the consumers are fixed: shadowq pause {name}"
        if dead and dead >= DEAD_SHARE_MIN * received:
            target = dead_letter_queue(queue)
            problem = f"messages are failing: {dead:,} dead-lettered in {received:,} recent deliveries"
            remedy = f"They are in {target}. {stop}" if target else stop
            return {"state": "failing", "problem": problem, "remedy": remedy}
        return None if takes_dead_letters else self._of_consumers(signs, received, retried, stop)

    def _of_consumers(self, signs: list[Signs], received: int, retried: int, stop: str) -> Trouble | None:
        if {one["held"] for one in signs} - {None} == {0}:  # whatever went wrong has passed
            return None
        if self._is_never_deleted(signs):
            problem = "messages are received, but never deleted: they come back when their visibility timeout ends"
            remedy = "Check the consumers: they may crash, not delete, or need a longer VisibilityTimeout."
            return {"state": "never-deleted", "problem": problem, "remedy": f"{remedy} {stop}"}
        if retried >= max(RETRIES_MIN, RETRY_SHARE_MIN * received):
            problem = f"messages are failing: {retried:,} of {received:,} recent deliveries were retries"
            return {"state": "failing", "problem": problem, "remedy": f"Check the consumers' logs. {stop}"}
        if self._is_abandoned(signs):
            problem = f"messages wait and nobody is polling: {sum(one['waiting'] for one in signs):,} can be received"
            remedy = "Start its consumers, or check their queue URL and their key: shadowq log --errors"
            return {"state": "no-consumer", "problem": problem, "remedy": remedy}
        return None

    def _is_never_deleted(self, signs: list[Signs]) -> bool:
        """Only a message that has come back counts. So a long task within its timeout does not."""
        handled_s = min((_age(one["handled_s"]) for one in signs), default=math.inf)
        retried_s = min((_age(one["retried_s"]) for one in signs), default=math.inf)
        return (
            sum(one["unhandled"] for one in signs) >= UNHANDLED_MIN
            and retried_s < self.absent_s
            and handled_s > retried_s + self.window_s
            and self.watched_s > self.window_s
        )

    def _is_abandoned(self, signs: list[Signs]) -> bool:
        """A periodic consumer may stay away for twice its last break."""
        if self.watched_s < self.absent_s or not any(one["waiting"] for one in signs):
            return False
        last = min(signs, key=lambda one: _age(one["idle_s"]))
        is_periodic = last["visit_s"] / VISIT_SHARE_MAX < last["break_s"] <= BREAK_S_MAX
        is_overdue = _age(last["idle_s"]) >= max(self.absent_s, 2 * last["break_s"] * is_periodic)
        return is_overdue and any(one["waiting"] and one["oldest_s"] >= self.absent_s for one in signs)


def _age(seconds: float | None) -> float:
    return math.inf if seconds is None else seconds


def added(parts: Iterable[Rates]) -> Rates:
    total: Rates = {"received": 0, "retried": 0, "deleted": 0, "dead_letters": 0}
    for part in parts:
        for key in ("received", "retried", "deleted", "dead_letters"):
            total[key] = round(total[key] + part[key], 3)
    return total


def dead_letter_queue(queue: QueueMetadata) -> str:
    """Its name, or ""."""
    text = queue.attributes.get("RedrivePolicy")
    return ((text and redrive_policy(text)) or ("", 0))[0]
