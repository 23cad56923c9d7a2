"""Waits until the old queues are empty, while their consumers empty them, or routes do.

Invariant: a queue counts as empty only if all its counts have been 0, and nothing was moved, for the whole quiet
period. SQS's counts are approximate, and a producer may be slow. A count that cannot be read is not 0.
A queue with messages that have to stay never gets empty. The wait for it ends after a quiet period without a move.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from threading import Event
from typing import Final

from shadowq.protocol.limits import MIB
from shadowq.protocol.moves import NO_CONSENT, Consent, Move, Property, holds, refuse
from shadowq_tools.bridge.process import run_threads
from shadowq_tools.bridge.sqs.ends import End, EndError, ThrottledError
from shadowq_tools.bridge.sqs.memory_budget import Budget
from shadowq_tools.bridge.sqs.route import Route, Rules
from shadowq_tools.bridge.sqs.task_rules import stays_only_for_its_key

POLL_S: Final = 1.0
POLLERS: Final = 40
"""The queues share so many, but each has two at least, and no more than a bridge's route."""
HELD_BYTES_MAX: Final = 256 * MIB
"""Of the messages of all queues together."""
CHECKED_MESSAGES_MAX: Final = 1_000
"""A ShadowQ that is low on memory lends no more at once."""


@dataclass
class Drain:
    queue: End
    route: Route | None = None
    left: int = 0
    moved: int = 0
    problem: str = ""
    is_empty: bool = False
    is_finished: bool = False
    _quiet_since_s: float | None = None

    def look(self, quiet_s: float) -> None:
        before = self.moved, bool(self.left)
        try:
            self.left, self.problem = self.queue.depth(), ""
        except EndError as error:
            self.problem = str(error)
        self.moved, now_s = self.route.messages if self.route else 0, time.monotonic()
        must_stay = self.route is not None and self.route.refusal and not self.route.is_obstructed
        if (self.left and not must_stay) or self.problem:
            self._quiet_since_s = None
        elif self._quiet_since_s is None or (self.moved, bool(self.left)) != before:
            self._quiet_since_s = now_s
        self.is_finished = self._quiet_since_s is not None and now_s - self._quiet_since_s >= quiet_s
        self.is_empty = self.is_finished and not self.left


def check_unique_keys(queue: End, visibility_s: int, without: Consent) -> None:
    """Borrow the next messages of a ShadowQ, since the SQS API cannot browse. Raises ConsentError or EndError."""
    if not holds(Move.MIGRATE, Property.UNIQUE_KEY, without):
        return
    count, receipts = min(queue.depth(), CHECKED_MESSAGES_MAX), list[str]()
    try:
        while len(receipts) < count and (messages := queue.receive(visibility_s, 1)):
            receipts += (one.receipt for one in messages)
            if keyed := next(filter(stays_only_for_its_key, messages), None):
                reason = f"nothing was moved, since tasks of {queue.name}, such as {keyed.message_id}, would lose their"
                refuse(Move.MIGRATE, Property.UNIQUE_KEY, without, f"{reason} unique keys")
    except ThrottledError:
        pass  # The route leaves such a task behind if it meets one later.
    finally:
        queue.change_visibility(receipts, 0)


def drain(
    queues: list[tuple[End, End | None]],
    visibility_s: int,
    quiet_s: float,
    show: Callable[[list[Drain]], None],
    without: Consent = NO_CONSENT,
) -> list[Drain]:
    """Drain the queues until all are finished at once, or a signal comes.

    ``queues`` pairs each queue with the one to which its messages are moved, if there is one.
    """
    stop, rules = Event(), Rules(visibility_s, budget=Budget(HELD_BYTES_MAX), move=Move.MIGRATE, without=without)
    rules = rules._replace(pollers=min(rules.pollers, max(2, POLLERS // max(1, len(queues)))))
    drains = [
        Drain(old, Route(old, [new], ("out", str(new), old.name), rules, stop) if new else None) for old, new in queues
    ]

    def watch() -> None:
        while not all(one.is_finished for one in drains) and not stop.wait(POLL_S):
            for one in drains:
                if not stop.is_set():
                    one.look(quiet_s)
            show(drains)

    run_threads([watch, *(work for one in drains if one.route for work in one.route.work())], stop)
    for one in drains:
        if one.route and one.route.messages > one.moved:  # by its last receives
            one.moved, one.is_empty, one.is_finished = one.route.messages, False, False
    return drains
