"""A message moves to the dead-letter queue once, and only after it was received as often as its queue allows.

Only a full shard may move it earlier.
"""

from __future__ import annotations

from tests.simulation.checkers.common import lost_receives, receipts
from tests.simulation.history import History, MessageId


def check_dead_letters(history: History) -> list[tuple[str, str]]:
    limits = {facts.queue: facts.max_receives for facts in history.queues if facts.dead_letter}
    sources: dict[str, list[str]] = {}
    for facts in history.queues:
        if facts.dead_letter:
            sources.setdefault(facts.dead_letter, []).append(facts.queue)
    found: list[tuple[str, str]] = []
    last: dict[tuple[str, MessageId], tuple[int, int]] = {}
    """For each message: when its last successful receive began, and how often it was delivered."""
    for op, got in receipts(history):
        limit = limits.get(op.queue)
        if limit is not None and got.delivery > limit:
            found.append(("dead letters", f"{got.body}: received {got.delivery} times of {limit} in op {op.number}"))
        name = (op.queue, got.message_id)
        asked_us, deliveries = last.get(name, (0, 0))
        last[name] = max(op.invoked_us, asked_us), max(got.delivery, deliveries)
    unknown = {facts.queue for facts in history.queues if lost_receives(history, facts.queue)}
    sent_there = {(op.queue, message.body) for op in history.of("send") for message in op.sent}
    for op, got in receipts(history):
        origins = sources.get(op.queue, [])
        if not origins or (op.queue, got.body) in sent_there:
            continue
        seen = [(*last.get((source, got.message_id), (0, 0)), source) for source in origins]
        assert op.completed_us is not None
        if max(asked_us for asked_us, _, _ in seen) > op.completed_us:
            found.append(("dead letters", f"{got.body}: in its queue again after it was dead-lettered"))
        is_known = not unknown.intersection(origins) and got.body not in history.evicted
        if is_known and all(count < limits[source] for _, count, source in seen):
            found.append(("dead letters", f"{got.body}: dead-lettered after {seen} of {limits}"))
    return found
