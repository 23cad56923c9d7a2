"""A receive is answered empty only if the queue was empty. So a replaced owner must not answer (P8).

A message was certainly there if its send was acknowledged before the receive began, and the message's first delivery
began after the receive had ended.
"""

from __future__ import annotations

from tests.simulation.checkers.common import acknowledged, receipts
from tests.simulation.history import History


def check_empty_answers(history: History) -> list[tuple[str, str]]:
    if history.may_fall_short:
        return []
    fifo = {facts.queue for facts in history.queues if facts.fifo or facts.delayed}
    delayed = {message.body for op in history.of("send") for message in op.sent if message.delay_ms}
    acked: dict[tuple[str, tuple[int, int, int]], int] = {}
    for op, message_id, _ in acknowledged(history):
        assert op.completed_us is not None
        acked.setdefault((op.queue, message_id), op.completed_us)
    there: dict[str, list[tuple[int, int, str]]] = {}
    for op, got in receipts(history):
        since_us = acked.get((op.queue, got.message_id))
        if got.delivery == 1 and since_us is not None and got.body not in delayed and op.queue not in fifo:
            there.setdefault(op.queue, []).append((since_us, op.invoked_us, got.body))
    found = []
    paused = {op.queue for op in history.of("pause")}  # watch.py checks their empty answers against the log
    for op in history.of("receive"):
        if op.status == "ok" and not op.got and op.completed_us is not None and op.queue not in paused:
            for since_us, until_us, body in there.get(op.queue, []):
                if since_us < op.invoked_us and op.completed_us < until_us:
                    found.append(("empty", f"receive {op.number} was empty though {body} was there"))
    return found
