"""Sends the rows for one destination, a batch at a time. shadowq/protocol/relaying.py has the manager's side.

Model: the destination's row in ``shadowq_outbox_streams`` is all the state. A relay *opens* a batch there, sends it,
deletes the stored rows, marks the refused ones, and *closes* it. Any relay may take over at any of these steps.
Invariants: a stream has one open batch at most, and only a shard's answer closes it. Every change of a stream compares
a stamp, so a relay that wakes late changes nothing. A row is deleted only after a shard has stored it.
"""

import json
import logging
import secrets
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shadowq.outbox.database import Session
from shadowq.protocol.errors import ProtocolError, ShadowQError
from shadowq.protocol.relaying import BATCH_BYTES_MAX, BATCH_ROWS_MAX, Batch, Outcome, Report, Row
from shadowq.protocol.value import peer_decoder
from shadowq.v1 import ERROR_BYTES_MAX
from shadowq.v1.texts import fitted

RETRY_S_MAX: Final = 60
"""A refused row is tried again when it is twice as old, but after this time at the latest."""

Sender = Callable[[bytes], bytes]
"""It takes a request to a manager, and raises ShadowQError."""

log = logging.getLogger("shadowq.outbox")
_decode = peer_decoder(Outcome, "an answer to a relay")

_COLUMNS: Final = """CAST(id AS text), destination, body, CAST(attributes AS text), group_id, deduplication_id, subject,
    traceparent, create_with, version, CASE WHEN created < {now} THEN {now} - created ELSE 0 END"""
_IS_NOT_HELD: Final = """AND NOT EXISTS (SELECT 1 FROM shadowq_outbox AS earlier WHERE earlier.retry_at IS NOT NULL
    AND earlier.destination = :destination AND earlier.group_id = own.group_id AND earlier.position < own.position)"""
AMONG_IDS: Final = "SELECT id FROM shadowq_outbox WHERE id IN {ids}"
_IS_OPEN: Final = "destination = :destination AND batch_stamp = :stamp"


def ask(send: Sender, request: Batch | Report) -> Outcome:
    return _decode(send(msgspec.msgpack.encode(request)))


def new_stamp() -> int:
    return 1 + secrets.randbits(61)


def send_batch(session: Session, send: Sender, destination: str, resend_after_s: float | None = None) -> bool:
    """Send the next batch, and return whether there may be more to do at once. Raises ShadowQError.

    A batch that is open already is sent only if nobody has tried it for ``resend_after_s``.
    """
    query = "SELECT source, position, stamp, batch, batch_stamp FROM shadowq_outbox_streams WHERE destination = :name"
    if not (found := session.rows(query, name=destination)):
        add_stream(session, destination)
        return True
    source, position, after_stamp, ids, stamp = found[0]
    if ids is None:
        rows, stamp = _ready_rows(session, destination), new_stamp()
        ids = json.dumps([row.id for row in rows])
        opening = """UPDATE shadowq_outbox_streams SET batch = :ids, batch_stamp = :stamp, tried_at = {now}
            WHERE destination = :destination AND stamp = :after_stamp AND batch IS NULL"""
        if not (
            rows and session.change(opening, ids=ids, stamp=stamp, destination=destination, after_stamp=after_stamp)
        ):
            return False
    else:
        claim = (
            f"UPDATE shadowq_outbox_streams SET tried_at = {{now}} WHERE {_IS_OPEN} AND abs({{now}} - tried_at) >= :s"
        )
        if resend_after_s is None or not session.change(claim, destination=destination, stamp=stamp, s=resend_after_s):
            return False
        rows = _rows_again(session, destination, ids)
    numbers = {row_id: number for number, row_id in enumerate(json.loads(ids), position + 1)}
    numbered = sorted([(numbers[row.id], row) for row in rows], key=lambda one: one[0])
    batch = Batch(destination, source, position, after_stamp, stamp, numbered)
    try:
        outcome = ask(send, batch)
    except ShadowQError as error:
        _record_error(session, ids, str(error))
        if not rows:  # An operator has deleted them, perhaps because there is no such queue.
            session.change(f"DELETE FROM shadowq_outbox_streams WHERE {_IS_OPEN}", destination=destination, stamp=stamp)
        raise
    _close(session, batch, outcome, position + len(numbers))
    if outcome.waits_for:
        _record_error(session, ids, outcome.waits_for)
    return bool(outcome.stored or outcome.refused or not outcome.waits_for)


def add_stream(session: Session, destination: str) -> None:
    statement = """INSERT INTO shadowq_outbox_streams (destination, source, stamp)
        VALUES (:destination, :source, :stamp) ON CONFLICT DO NOTHING"""
    session.change(statement, destination=destination, source=new_stamp(), stamp=new_stamp())


def _rows_again(session: Session, destination: str, ids: str) -> list[Row]:
    """An operator may have given rows another destination. A missing queue may be declared only by a later row."""
    query = f"SELECT {_COLUMNS} FROM shadowq_outbox WHERE id IN {{ids}} AND destination = :destination"
    rows = [Row(*one) for one in session.rows(query, ids=ids, destination=destination)]
    query = f"""SELECT create_with FROM (SELECT create_with FROM shadowq_outbox WHERE destination = :destination
        AND retry_at IS NULL ORDER BY position DESC LIMIT {BATCH_ROWS_MAX}) AS newest WHERE create_with <> '' LIMIT 1"""
    for (declared,) in session.rows(query, destination=destination) if rows else ():
        rows = [replace(row, create_with="" if place else declared) for place, row in enumerate(rows)]
    return rows


def _ready_rows(session: Session, destination: str) -> list[Row]:
    """No cursor passes over the table, so a row that commits after later ones is found all the same."""
    query = f"""SELECT {_COLUMNS} FROM (
        SELECT *, row_number() OVER before AS place, sum({{size}}) OVER before AS total FROM (
            SELECT * FROM shadowq_outbox AS own WHERE destination = :destination AND retry_at IS NULL
            {_IS_NOT_HELD if destination.endswith(".fifo") else ""} ORDER BY position LIMIT {BATCH_ROWS_MAX}
        ) AS ready WINDOW before AS (ORDER BY position)
    ) AS counted WHERE place = 1 OR total <= {BATCH_BYTES_MAX} ORDER BY position"""
    return [Row(*one) for one in session.rows(query, destination=destination)]


def _close(session: Session, batch: Batch, outcome: Outcome, position: int) -> None:
    which: dict[str, Any] = {"destination": batch.destination, "stamp": batch.stamp}
    if not {*outcome.stored, *outcome.refused} <= {row.id for _, row in batch.rows}:
        raise ProtocolError("the manager's answer is about other rows")
    if outcome.stored:
        deletion = f"DELETE FROM shadowq_outbox WHERE id IN ({AMONG_IDS} {{fail_if_locked}})"
        session.change(deletion, ids=json.dumps(outcome.stored))
    by_error: dict[str, list[str]] = {}
    for row_id, error in outcome.refused.items():
        by_error.setdefault(fitted(error, ERROR_BYTES_MAX), []).append(row_id)
    refusal = f"""UPDATE shadowq_outbox SET error = :error, retry_at = {{now}} +
        CASE WHEN {{now}} - created BETWEEN 0 AND {RETRY_S_MAX} THEN {{now}} - created ELSE {RETRY_S_MAX} END
        WHERE id IN ({AMONG_IDS} {{fail_if_locked}})
        AND EXISTS (SELECT 1 FROM shadowq_outbox_streams WHERE {_IS_OPEN})"""
    for error, ids in by_error.items():
        session.change(refusal, error=error, ids=json.dumps(ids), **which)
    if by_error:
        log.warning(
            "%s refuses %d rows, which stay in the outbox: %s", batch.destination, len(outcome.refused), min(by_error)
        )
    gap = ", gap = :lacks, gap_at = {now}" if outcome.lacks else ""
    closing = f"""UPDATE shadowq_outbox_streams SET source = :source, position = :position, stamp = batch_stamp,
        batch = NULL, batch_stamp = NULL {gap} WHERE {_IS_OPEN}"""
    source, position = (new_stamp(), 0) if outcome.diverged else (batch.source, position)
    is_closed = session.change(closing, source=source, position=position, lacks=outcome.lacks, **which)
    if is_closed and outcome.lacks:
        text = "%s was restored or created again, or this database is a copy: it may lack up to %d sent messages"
        log.error(text, batch.destination, outcome.lacks)
    elif is_closed and outcome.diverged:
        text = "%s has newer rows of this database, which was restored or copied: rows that came back may be sent twice"
        log.warning(text, batch.destination)


def _record_error(session: Session, ids: str, problem: str) -> None:
    """Show operators why these rows wait. Without a ``retry_at``, the error holds nothing up."""
    statement = f"""UPDATE shadowq_outbox SET error = :error
        WHERE id IN ({AMONG_IDS} AND retry_at IS NULL AND coalesce(error, '') <> :error {{skip_locked}})"""
    session.change(statement, error=fitted(problem, ERROR_BYTES_MAX), ids=ids)
