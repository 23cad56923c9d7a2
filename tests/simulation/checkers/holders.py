"""Within its visibility timeout a message has at most one consumer (P2).

A delivery happened between the beginning and the end of its receive. So the client certainly holds the message from
the end of the receive on. It holds it until the visibility timeout, counted from the beginning of the receive, ends.
A client never held the message if another client had a later delivery by then.
"""

from __future__ import annotations

from tests.simulation.checkers.common import NEVER_US, may_have_happened, receipts, stepped_ms
from tests.simulation.history import GotMessage, History, Op

MS = 1_000
ALLOWANCE_MS = 5
"""Timestamps come from several clocks and are rounded to milliseconds."""
DRIFT = 0.005
ANSWER_MS_MAX = 10
"""The longest time that an answer takes from a manager to its client."""


def check_holders(history: History) -> list[tuple[str, str]]:
    deliveries: dict[tuple[str, int], list[tuple[Op, GotMessage]]] = {}
    for op, got in receipts(history):
        deliveries.setdefault((op.queue, got.key), []).append((op, got))
    changes: dict[tuple[str, int, int], list[tuple[Op, bool]]] = {}
    answered = {op.call: op for op in history.of("change") if op.call and op.status == "ok"}
    for op in history.of("change"):
        if may_have_happened(op) and answered.get(op.call, op) is op:  # it stands for all attempts of its call
            for index, (key, delivery) in enumerate(op.handles):
                done = op.status == "ok" and op.done[index]
                if op.status == "unknown" or done:
                    changes.setdefault((op.queue, key, delivery), []).append((op, done))
    found = []
    for (queue, key), items in deliveries.items():
        items.sort(key=lambda item: (item[1].delivery, item[0].invoked_us))
        for index, (op, got) in enumerate(items):
            margin_us = (history.skew_ms + ALLOWANCE_MS) * MS + int(op.visible_ms * MS * DRIFT)
            until_us = (
                _held_until_us(op, got, changes.get((queue, key, got.delivery), []), items, margin_us) - margin_us
            )
            for other, again in items[index + 1 :]:
                if again.delivery == got.delivery and op.attempt and other.attempt == op.attempt:
                    continue
                assert other.completed_us is not None
                early_ms, _ = stepped_ms(history, queue, op.invoked_us, other.completed_us)
                if again.delivery == got.delivery:
                    text = f"{got.body} (key {key}): delivery {got.delivery} in ops {op.number} and {other.number}"
                    found.append(("holders", text))
                elif other.completed_us < until_us - early_ms * MS:
                    text = f"{got.body} (key {key}): for {op.visible_ms} ms in {op.number}, again in {other.number}"
                    found.append(("holders", text))
                elif op.visible_ms and not op.attempt and _is_late(history, op, other):
                    text = f"{got.body} (key {key}): delivery {got.delivery} in {op.number} came after {other.number}"
                    found.append(("holders", text))
    return found


def _is_late(history: History, op: Op, later_delivery: Op) -> bool:
    """Skew counts only if a clock was set during the receive, or the queue got a new owner."""
    assert op.completed_us is not None
    assert later_delivery.completed_us is not None
    late_ms = (op.completed_us - later_delivery.completed_us) / MS - ANSWER_MS_MAX
    if late_ms <= 0:
        return False
    takeovers_us = (one.at_us for one in history.takeovers if one.shard.startswith(op.queue))
    changes_us = (*takeovers_us, *history.clock_jumps, *(at_us for at_us, _ in history.clock_steps))
    has_changed = any(op.invoked_us <= at_us <= op.completed_us for at_us in changes_us)
    return late_ms > (history.skew_ms if has_changed else min(history.skew_ms, op.visible_ms * DRIFT))


def _held_until_us(
    op: Op, got: GotMessage, changes: list[tuple[Op, bool]], items: list[tuple[Op, GotMessage]], margin_us: int
) -> int:
    """When the client's visibility timeout ends, at the earliest.

    A change can make it later only if no other change can have come after it. A change of unknown outcome may still be
    carried out much later. A change that comes after the timeout counts only if nobody else can have the message.
    """
    until_us = op.invoked_us + op.visible_ms * MS
    others_us = min((other.invoked_us for other, again in items if again.delivery > got.delivery), default=NEVER_US)
    for repeat, again in items:
        if op.attempt and repeat.attempt == op.attempt and repeat is not op and again.delivery:
            until_us = min(until_us, repeat.invoked_us + repeat.visible_ms * MS)
    for change, done in sorted(changes, key=lambda item: item[0].invoked_us):
        new_us = change.invoked_us + change.visible_ms * MS
        alone = all(
            other is change
            or (other.status != "unknown" and (other.completed_us or 0) < change.invoked_us)
            or other.invoked_us > (change.completed_us or 0)
            for other, _ in changes
        )
        holds = (change.completed_us or 0) < max(until_us - margin_us, others_us)
        until_us = new_us if done and alone and holds and not op.attempt else min(until_us, new_us)
    return until_us
