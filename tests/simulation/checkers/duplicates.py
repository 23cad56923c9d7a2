"""Deduplication works within its window (P4), and there are no duplicates except those that P5 allows."""

from __future__ import annotations

from itertools import pairwise

from tests.simulation.checkers.common import (
    cleared,
    end_us,
    lost_receives,
    may_have_happened,
    receipts,
    shard_lost_ms,
    stepped_ms,
)
from tests.simulation.history import GotMessage, History, MessageId, Op

MS = 1_000
ALLOWANCE_MS = 50


def check_deduplication(history: History) -> list[tuple[str, str]]:
    """Two messages with the same deduplication id were created at least one window apart."""
    dedup_of = {
        (op.queue, message.body): message.dedup for op in history.of("send") for message in op.sent if message.dedup
    }
    made: dict[tuple[str, str], dict[MessageId, int]] = {}
    for op, got in receipts(history):
        dedup = dedup_of.get((op.queue, got.body))
        if dedup:
            made.setdefault((op.queue, dedup), {})[got.message_id] = got.sent_ms
    found = []
    for (queue, dedup), times in made.items():
        if cleared(history, queue):
            continue  # a purge forgets the ids; the answers show whether it did so too early
        ordered = sorted(times.values())
        for earlier, later in pairwise(ordered):
            if later - earlier < history.window_ms - history.skew_ms - ALLOWANCE_MS:
                found.append(("deduplication", f"{dedup}: messages made at {earlier} and {later}: {times}"))
    return found + _check_answers(history)


def _check_answers(history: History) -> list[tuple[str, str]]:
    """Sends with one deduplication id got the same message id within the window, and another after it."""
    answers: dict[tuple[str, str], list[tuple[Op, MessageId]]] = {}
    for op in history.of("send"):
        if op.status == "ok":
            for message in op.sent:
                if message.dedup and message.message_id is not None:
                    answers.setdefault((op.queue, message.dedup), []).append((op, message.message_id))
    slack_us = (history.skew_ms + ALLOWANCE_MS) * MS
    oldest_us = history.window_ms * MS + slack_us
    found = []
    for (queue, dedup), items in answers.items():
        purges = cleared(history, queue)
        items.sort(key=lambda item: item[0].invoked_us)
        for op, message_id in items:
            for other, other_id in items:
                assert other.completed_us is not None
                assert op.completed_us is not None
                if message_id == other_id:
                    _, late_ms = stepped_ms(history, queue, op.invoked_us, other.completed_us)
                    late_ms += shard_lost_ms(history.hold_ups, queue, op.completed_us, other.completed_us)
                    late_ms += shard_lost_ms(history.clock_stops, queue, op.invoked_us, other.completed_us)
                    if other.invoked_us - op.completed_us > oldest_us + late_ms * MS and _made(op, message_id):
                        found.append(("deduplication", f"{dedup}: op {other.number} was given a message too old"))
                elif (
                    _made(op, message_id)
                    and other.invoked_us > op.completed_us
                    and other.completed_us - op.invoked_us < history.window_ms * MS - slack_us
                    and not any(op.invoked_us < end_us(one) and one.invoked_us < other.completed_us for one in purges)
                ):
                    early_ms, _ = stepped_ms(history, queue, op.invoked_us, other.completed_us)
                    if other.completed_us - op.invoked_us < (history.window_ms - early_ms) * MS - slack_us:
                        found.append(("deduplication", f"{dedup}: ops {op.number} and {other.number} made one each"))
    return found


def _made(op: Op, message_id: MessageId) -> bool:
    """Whether this send created the message. Otherwise it was a duplicate of an earlier send."""
    return message_id[:2] == op.id


def check_duplicates(history: History) -> list[tuple[str, str]]:
    """Each message id belongs to one message. Each body has at most as many messages as sends."""
    found: list[tuple[str, str]] = []
    keys: dict[tuple[str, MessageId], int] = {}
    ids: dict[tuple[str, str], set[MessageId]] = {}
    for op, got in receipts(history):
        if keys.setdefault((op.queue, got.message_id), got.key) != got.key:
            found.append(("duplicates", f"{got.body} {got.message_id} has two keys in {op.queue}"))
        ids.setdefault((op.queue, got.body), set()).add(got.message_id)
    sends: dict[str, int] = {}
    for op in history.of("send"):
        if may_have_happened(op):
            for message in op.sent:
                sends[message.body] = sends.get(message.body, 0) + 1
    for (queue, body), messages in ids.items():
        if len(messages) > sends.get(body, 0):
            found.append(("duplicates", f"{body} is {len(messages)} messages in {queue}: {sorted(messages)}"))
    return found + _check_wasted(history)


def _check_wasted(history: History) -> list[tuple[str, str]]:
    """For every delivery that no client saw there is a receive that was answered late or not at all."""
    lost = {facts.queue: lost_receives(history, facts.queue) for facts in history.queues}
    deliveries: dict[tuple[str, int], dict[int, tuple[Op, GotMessage]]] = {}
    for op, got in receipts(history):
        deliveries.setdefault((op.queue, got.key), {})[got.delivery] = (op, got)
    found = []
    for (queue, key), seen in deliveries.items():
        last = max(seen)
        op, got = seen[last]
        assert op.completed_us is not None
        explained = sum(other.invoked_us < op.completed_us for other in lost.get(queue, []))
        if last - len(seen) > explained:
            text = f"{got.body} (key {key}): {last} deliveries, {len(seen)} seen, {explained} lost receives"
            found.append(("duplicates", text))
    return found
