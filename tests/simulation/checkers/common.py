"""Questions about a history that several checkers ask."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate, combinations

from tests.simulation.cluster.loop import MS
from tests.simulation.history import Delay, GotMessage, History, MessageId, Op

NEVER_US = 1 << 62


def shard_lost_ms(delays: list[Delay], queue: str, since_us: int, until_us: int) -> int:
    """How much longer than asked for a period of this queue may last, if it runs between these times.

    A replica that gets an Append late takes its time for the present one. A new owner may then go on from there.
    """
    lost_us = counted_until_us = 0
    for one in sorted(one for one in delays if one.queue == queue and since_us <= one.ended_us <= until_us):
        lost_us += max(0, one.ended_us - max(one.began_us, counted_until_us))
        counted_until_us = max(counted_until_us, one.ended_us)
    return lost_us // MS


def stepped_ms(history: History, queue: str, since_us: int, until_us: int) -> tuple[int, int]:
    """How much earlier and later a period may end, because restarted replicas took a step of the clocks for downtime.

    It may end early only if no up-to-date replica has kept counting (P2). A replica has seen only the steps between its
    last entry and its restart, so a later step does not undo them.
    """
    early_ms = late_ms = 0
    for taken_us, taken, witnesses in history.after_restarts:
        if taken == queue and taken_us <= until_us:
            steps_ms = [set_ms for at_us, set_ms in history.clock_steps if since_us <= at_us <= taken_us]
            for before_ms, after_ms in combinations(accumulate(steps_ms, initial=0), 2):
                step_ms = after_ms - before_ms
                early_ms, late_ms = max(early_ms, 0 if witnesses else step_ms), max(late_ms, -step_ms)
    return early_ms, late_ms


def receipts(history: History) -> Iterator[tuple[Op, GotMessage]]:
    for op in history.ops:
        if op.kind == "receive" and op.status == "ok":
            for got in op.got:
                yield op, got


def lost_receives(history: History, queue: str) -> list[Op]:
    """Receives that may have taken messages which no client saw. A receive that may have done so twice is there twice.

    Either the receive was not answered, or it took longer than its visibility timeout. A manager does not return a
    message whose timeout has run out.
    """
    lost: list[Op] = []
    for op in history.of("receive", queue):
        unanswered = op.status == "unknown" or op.completed_us is None
        late = 0
        if op.completed_us is not None and op.visible_ms:
            lasted_ms = (op.completed_us - op.invoked_us) // 1_000
            late = (lasted_ms + history.skew_ms) // op.visible_ms
        lost += [op] * (late + unanswered)
    return lost


def end_us(op: Op) -> int:
    """The latest time at which the operation took effect. Without an answer it may still do so at any time."""
    return op.completed_us if op.completed_us is not None and op.status != "unknown" else NEVER_US


def may_have_happened(op: Op) -> bool:
    return op.status != "refused"


def deletes_by_key(history: History) -> dict[tuple[str, int], list[tuple[Op, int, bool]]]:
    """The deletes of each message, by (queue, key): (op, delivery, whether the delete was acknowledged)."""
    found: dict[tuple[str, int], list[tuple[Op, int, bool]]] = {}
    for op in history.ops:
        if op.kind == "delete" and may_have_happened(op):
            for index, (key, delivery) in enumerate(op.handles):
                done = op.status == "ok" and op.done[index]
                found.setdefault((op.queue, key), []).append((op, delivery, done))
    return found


def cleared(history: History, queue: str) -> list[Op]:
    """Operations that may have removed all messages of the queue."""
    return [op for op in history.ops if op.queue == queue and op.kind in {"purge", "drop"} and may_have_happened(op)]


def acknowledged(history: History) -> Iterator[tuple[Op, MessageId, str]]:
    """(send, message id, body) of every acknowledged message. A deduplicated send has the first message's id."""
    for op in history.ops:
        if op.kind == "send" and op.status == "ok":
            for message in op.sent:
                if message.message_id is not None:
                    yield op, message.message_id, message.body
