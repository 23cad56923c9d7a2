"""Messages expire when their retention period ends: not earlier, and hardly later.

A message certainly expired too early if all of this holds. A receive returned nothing before the period ended. No
client ever got the message. No receive without an answer can have taken it.
"""

from __future__ import annotations

from tests.simulation.checkers.common import acknowledged, cleared, end_us, lost_receives, receipts, shard_lost_ms
from tests.simulation.history import History, QueueFacts

MS = 1_000
ALLOWANCE_MS = 50


def check_expiry(history: History) -> list[tuple[str, str]]:
    found = []
    for facts in history.queues:
        if facts.retention_ms:
            found += _check_late(history, facts) + _check_early(history, facts)
    return found


def _check_late(history: History, facts: QueueFacts) -> list[tuple[str, str]]:
    acked = {message_id: op.completed_us for op, message_id, _ in acknowledged(history) if op.queue == facts.queue}
    # A pause does not count, and only the log says how long it was. See tasks/ledger.py and watch.py.
    paused_us = min((op.invoked_us for op in history.of("pause", facts.queue)), default=1 << 62)
    found = []
    for op, got in receipts(history):
        if op.queue == facts.queue and end_us(op) < paused_us and (since_us := acked.get(got.message_id)) is not None:
            late_ms = history.skew_ms + shard_lost_ms(history.hold_ups, op.queue, since_us, end_us(op)) + ALLOWANCE_MS
            if op.invoked_us > since_us + (facts.retention_ms + late_ms) * MS:
                found.append(("expiry", f"{got.body} came in op {op.number} after its retention"))
    return found


def _check_early(history: History, facts: QueueFacts) -> list[tuple[str, str]]:
    if history.may_fall_short or cleared(history, facts.queue):
        return []
    if history.of("pause", facts.queue):
        return []  # a paused queue answers empty although it has messages; watch.py checks that against the log
    seen = {got.message_id for op, got in receipts(history) if op.queue == facts.queue}
    receives = history.of("receive", facts.queue)
    lost_us = min((op.invoked_us for op in lost_receives(history, facts.queue)), default=1 << 62)
    empty = [op for op in receives if op.status == "ok" and not op.got]
    delayed = {message.body for op in history.of("send") for message in op.sent if message.delay_ms}
    found = []
    for op, message_id, body in acknowledged(history):
        if op.queue != facts.queue or message_id in seen or body in delayed or op.completed_us is None:
            continue
        expires_us = op.invoked_us + (facts.retention_ms - history.skew_ms - ALLOWANCE_MS) * MS
        for receive in empty:
            answered_us = receive.completed_us
            if answered_us is not None and op.completed_us < receive.invoked_us and answered_us < expires_us:
                if answered_us < lost_us:
                    found.append(("expiry", f"{body} was gone in receive {receive.number}, before its time"))
                break
    return found
