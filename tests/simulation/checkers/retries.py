"""All attempts of a call with an invocation id count as one (P5)."""

from __future__ import annotations

from tests.simulation.checkers.common import acknowledged, cleared, end_us, receipts
from tests.simulation.cluster.loop import MS
from tests.simulation.history import History, MessageId, Op

ALLOWANCE_MS = 50
RETRY_WINDOW_MS = 300_000
SHARD_SILENT_MS = 2_000


def check_retried_sends(history: History) -> list[tuple[str, str]]:
    """They make one message at most, and that has the id that the client was told."""
    attempts: dict[str, list[Op]] = {}
    for op in history.of("send"):
        for message in op.sent if op.call else ():
            attempts.setdefault(message.body, []).append(op)
    ids: dict[tuple[str, str], set[MessageId]] = {}
    for op, message_id, body in acknowledged(history):
        ids.setdefault((op.queue, body), set()).add(message_id)
    for op, got in receipts(history):
        ids.setdefault((op.queue, got.body), set()).add(got.message_id)
    return [
        ("retries", f"{body} is {len(made)} messages in {queue}, by ops {[op.number for op in attempts[body]]}")
        for (queue, body), made in ids.items()
        if len(made) > 1
        and body in attempts
        and all(op.queue in ("", attempts[body][0].queue) for op in attempts[body])
        and _ms_between(attempts[body][0], attempts[body][-1]) + history.skew_ms < RETRY_WINDOW_MS
    ]


def check_retried_receives(history: History) -> list[tuple[str, str]]:
    """What an abandoned attempt has taken, before or after its retry, is in the retry's answer while it is in flight.

    Holders of older handles may have deleted it. Of several shards, a silent one is left out.
    """
    answered = {op.call: op for op in history.of("receive") if op.call and op.status == "ok"}
    touched = {(op.queue, key): op.invoked_us for op in reversed(history.ops) for key, _ in op.handles}
    found = []
    for op in history.of("receive"):
        retry = answered.get(op.call)
        if not op.unseen or retry is None or retry.queue != op.queue:
            continue
        assert retry.completed_us is not None
        if any(
            one.invoked_us < retry.completed_us and op.invoked_us < end_us(one) for one in cleared(history, op.queue)
        ):
            continue
        in_time_ms = min(op.visible_ms, SHARD_SILENT_MS) if history.sharded else op.visible_ms
        if _ms_between(op, retry) + history.skew_ms + ALLOWANCE_MS >= in_time_ms:
            continue
        given = {(got.key, got.delivery) for got in retry.got}
        for key, delivery in set(op.unseen) - given:
            is_touched = touched.get((op.queue, key), retry.completed_us) < retry.completed_us
            if not is_touched and not history.facts(op.queue).retention_ms:
                found.append(("retries", f"op {op.number} took key {key} ({delivery}), and op {retry.number} lacks it"))
    return sorted(found)


def _ms_between(first: Op, last: Op) -> int:
    return ((last.completed_us or last.invoked_us) - first.invoked_us) // MS
