"""Sends batches of rows to one destination, each exactly once. shadowq/protocol/relaying.py has the manager's side.

Model: the destination's row in ``shadowq_outbox_streams`` is all the state. A relay *opens* a batch there, sends it,
deletes the stored rows, marks the refused ones, and *closes* it. Any relay may take over at any of these steps.
A stream begins with a new source if the queue has lost track of it. The queue may then have had some of the table's
rows before. The stream's *doubt* says which, and is kept in a row of its own.
Invariants: a stream has one open batch at most, and only a shard's answer closes it. Every change of a stream compares
a stamp, so a relay that wakes late changes nothing. A row is deleted only after a shard has stored it.
"""

import json
import secrets
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from shadowq.outbox.binding import Binding, log
from shadowq.outbox.session import EncodingError, Session
from shadowq.protocol.commands import NO_END
from shadowq.protocol.errors import ProtocolError, ShadowQError
from shadowq.protocol.relaying import BATCH_ROWS_MAX, CLUSTER, RELEASED, Batch, Outcome, Row
from shadowq.v1 import ERROR_BYTES_MAX
from shadowq.v1.texts import fitted

RETRY_S_MAX: Final = 60
"""A refused row is tried again when it is twice as old, but after this time at the latest."""
DOUBT_PREFIX: Final = "#doubt "
UNREADABLE: Final = "The row has bytes that are not valid in the database's encoding, or not in Unicode."

_AT: Final = "{address} = :address AND stamp = :after_stamp"
"""An old snapshot keeps each former version of a stream's row, and a lookup by its key would walk over them all."""
_IS_OPEN: Final = "destination = :destination AND batch_stamp = :stamp"
_STATE: Final = "destination, CAST({address} AS text), source, position, stamp, batch, batch_stamp"


class Doubt(NamedTuple):
    """The queue may have had the rows that were inserted up to ``sent_ms``. Nobody can tell of those to ``unknown_ms``.

    If the stream's source ``replaces`` another, a copy of the database may yet send any row up to ``noted_ms``.
    An operator's release of a row counts if it is newer than that.
    """

    sent_ms: int = 0
    unknown_ms: int = 0
    noted_ms: int = 0
    replaces: int = 0


class _State(NamedTuple):
    destination: str
    address: str
    source: int
    position: int
    after_stamp: int
    ids: str | None
    stamp: int | None


def new_stamp() -> int:
    return 1 + secrets.randbits(61)


def add_stream(session: Session, destination: str) -> None:
    """It fails if the table has no key yet, as in the middle of a restore."""
    statement = """INSERT INTO shadowq_outbox_streams (destination, source, stamp)
        VALUES (:destination, :source, :stamp) ON CONFLICT (destination) DO NOTHING"""
    session.change(statement, destination=destination, source=new_stamp(), stamp=new_stamp())


def open_batches(session: Session, age_s: float) -> list[str]:
    """Return the destinations whose open batch nobody has tried for so long."""
    query = "SELECT destination FROM shadowq_outbox_streams WHERE batch IS NOT NULL AND abs({now} - tried_at) >= :s"
    return [name for (name,) in session.rows(query, s=age_s)]


def delete_rows(session: Session, ids: Collection[str]) -> None:
    if ids:
        session.change("DELETE FROM shadowq_outbox WHERE {has_id}", ids=json.dumps(list(ids)))


def record_error(session: Session, ids: Collection[str], problem: str) -> None:
    """Show operators why these rows wait. The error changes nothing else."""
    statement = "UPDATE shadowq_outbox SET error = :error WHERE {has_id} AND coalesce(error, '') <> :error"
    session.change(statement, error=fitted(problem, ERROR_BYTES_MAX), ids=json.dumps(list(ids)))


class Stream:
    """It remembers the stream's row for as long as only it changes that. Its methods raise ShadowQError."""

    def __init__(self, session: Session, binding: Binding, destination: str) -> None:
        self._session, self._binding, self._destination = session, binding, destination
        self._state: _State | None = None
        self._own_stamp = 0
        self.doubt = Doubt()

    def is_open(self) -> bool:
        """Return whether a batch is open. If ``doubt`` is stale, so is the stamp, and ``send`` sends nothing."""
        session, name = self._session, self._destination
        while self._state is None:
            for found in session.rows(f"SELECT {_STATE} FROM shadowq_outbox_streams WHERE destination = :n", n=name):
                query = "SELECT position, batch_stamp, stamp, source FROM shadowq_outbox_streams WHERE destination = :n"
                self.doubt = Doubt(*next(iter(session.rows(query, n=DOUBT_PREFIX + name)), ()))
                self._state = _State(*found)
            if self._state is None:
                add_stream(session, name)
        return self._state.ids is not None

    @property
    def has_begun(self) -> bool:
        """Until its first batch has closed, a source stores no row, and its doubt is not complete."""
        return self._state is not None and self._state.position > 0

    def send(self, ids: list[str]) -> Outcome | None:
        """Send these rows as the next batch, unless another relay has opened one since ``is_open``."""
        opening = f"""UPDATE shadowq_outbox_streams SET batch = :ids, batch_stamp = :new, tried_at = {{now}}
            WHERE {_AT} AND batch IS NULL RETURNING {_STATE}"""
        return self._deliver(opening, is_again=False, ids=json.dumps(ids), new=new_stamp())

    def resend(self, after_s: float) -> Outcome | None:
        """Send the open batch, if this relay has tried it last, or nobody has for so long."""
        claim = f"""UPDATE shadowq_outbox_streams SET tried_at = {{now}}
            WHERE {_IS_OPEN} AND (batch_stamp = :own OR abs({{now}} - tried_at) >= :s) RETURNING {_STATE}"""
        return self._deliver(claim, is_again=True, own=self._own_stamp, s=after_s)

    def _deliver(self, claim: str, *, is_again: bool, **parameters: object) -> Outcome | None:
        session, state, self._state = self._session, self._state, None
        assert state is not None, "is_open comes first"
        cluster = self._binding.bound().cluster
        if not (claimed := session.rows(claim, **state._asdict() | parameters)):
            return None
        state = _State(*claimed[0])
        self._own_stamp = stamp = state.stamp or 0
        numbers = {row_id: number for number, row_id in enumerate(json.loads(state.ids or ""), state.position + 1)}
        now_ms, rows = self._read(list(numbers))
        rows = self._with_declaration(rows) if is_again and rows else rows
        numbered = sorted([(numbers[row.id], row) for row in rows], key=lambda one: one[0])
        start = state.source, state.position, state.after_stamp
        try:
            outcome = self._binding.ask(
                Batch(self._destination, *start, stamp, numbered, cluster, now_ms, self.doubt.replaces)
            )
        except ShadowQError as error:
            record_error(session, numbers, str(error))
            if not rows:  # An operator has deleted them, perhaps because there is no such queue.
                session.change(f"DELETE FROM shadowq_outbox_streams WHERE {_IS_OPEN}", **state._asdict())
            raise
        if not {*outcome.stored, *outcome.refused} <= {row.id for row in rows}:
            raise ProtocolError("the manager's answer is about other rows")
        delete_rows(session, outcome.stored)
        self._refuse(state, outcome.refused | {row.id: UNREADABLE for row in rows if not row.body and state.position})
        self._close(state, outcome, state.position + len(numbers))
        if outcome.waits_for:
            record_error(session, numbers, outcome.waits_for)
        return outcome

    def _read(self, ids: list[str]) -> tuple[int, list[Row]]:
        """Return the database's time, and the rows. One that cannot be read has no body, so the manager refuses it.

        An operator may have deleted rows, or given them another destination.
        """
        sqlite = self._session.database.sqlite
        tags = f"""'$."{CLUSTER}"', '$."{RELEASED}"'"""
        attributes = f"json_remove(attributes, {tags})" if sqlite else f"attributes - '{CLUSTER}' - '{RELEASED}'"
        query = f"""SELECT {{now}}, created, CAST(id AS text), destination, body, CAST({attributes} AS text), group_id,
            deduplication_id, subject, traceparent, create_with, version FROM shadowq_outbox WHERE {{has_id}}"""
        try:
            found = self._session.rows(query, ids=json.dumps(ids))
        except EncodingError:
            if len(ids) == 1:
                return 0, [Row(ids[0], self._destination, "")]
            parts = [self._read([one]) for one in ids]
            return max(now_ms for now_ms, _ in parts), [row for _, rows in parts for row in rows]
        now_ms = round(1000 * found[0][0]) if found else 0
        rows = [Row(*one[2:], age_s=max(now_ms - round(1000 * max(one[1], 0)), 0) / 1000) for one in found]  # type: ignore[misc]
        return now_ms, [row for row in rows if row.destination == self._destination]

    def _with_declaration(self, rows: list[Row]) -> list[Row]:
        """A missing queue may be declared only by a later row."""
        query = f"""SELECT create_with FROM (SELECT create_with FROM shadowq_outbox WHERE retry_at IS NULL
            AND (destination, position) >= (:name, (SELECT position FROM shadowq_outbox WHERE {{has_id}}))
            AND destination <= :name ORDER BY destination DESC, position DESC LIMIT {BATCH_ROWS_MAX}
        ) AS newest WHERE create_with <> '' LIMIT 1"""
        for (declared,) in self._session.rows(query, name=self._destination, ids=json.dumps([rows[0].id])):
            rows = [replace(row, create_with="" if place else declared) for place, row in enumerate(rows)]
        return rows

    def _refuse(self, state: _State, errors: Mapping[str, str]) -> None:
        by_error: dict[str, list[str]] = {}
        for row_id, error in errors.items():
            by_error.setdefault(fitted(error, ERROR_BYTES_MAX), []).append(row_id)
        refusal = f"""UPDATE shadowq_outbox SET error = :error, retry_at = {{now}} +
            CASE WHEN {{now}} - created BETWEEN 0 AND {RETRY_S_MAX} THEN {{now}} - created ELSE {RETRY_S_MAX} END
            WHERE {{has_id}} AND EXISTS (SELECT 1 FROM shadowq_outbox_streams WHERE {_IS_OPEN})"""
        for error, ids in by_error.items():
            self._session.change(refusal, **state._asdict() | {"error": error, "ids": json.dumps(ids)})
        if by_error:
            text = "%s refuses %d rows, which stay in the outbox: %s"
            log.warning(text, self._destination, len(errors), min(by_error))

    def _close(self, state: _State, outcome: Outcome, position: int) -> None:
        self._note_doubt(state, outcome)
        gap = ", gap = :lacks, gap_at = {now}" if outcome.lacks else ""
        closing = f"""UPDATE shadowq_outbox_streams SET source = :source, position = :position, stamp = batch_stamp,
            batch = NULL, batch_stamp = NULL {gap} WHERE"""
        start = {"source": new_stamp(), "position": 0} if outcome.diverged else {"position": position}
        values = state._asdict() | start | {"lacks": outcome.lacks}
        found = self._session.rows(f"{closing} {_AT} AND batch_stamp = :stamp RETURNING {_STATE}", **values)
        # Another relay's resend gives the row a new address.
        for closed in found or self._session.rows(f"{closing} {_IS_OPEN} RETURNING {_STATE}", **values):
            self._state = _State(*closed) if state.position and not outcome.diverged else None
            if outcome.lacks:
                text = "%s was restored or created again: it may lack up to %d sent messages"
                log.error(text, self._destination, outcome.lacks)
            elif outcome.diverged:
                text = "%s has newer rows of this database, which was restored or copied: its old rows will be checked"
                log.warning(text, self._destination)

    def _note_doubt(self, state: _State, outcome: Outcome) -> None:
        """A queue that has gone back in time has forgotten what it got before the database was restored, too.

        A queue that is ahead but names no newest row got its rows before version 7, so all present rows are in doubt.
        """
        bound, doubt = self._binding.bound(), self.doubt
        if outcome.diverged:
            unknown_ms = max(doubt.unknown_ms, bound.moved_ms if outcome.lacks else 0)
            doubt = doubt._replace(unknown_ms=unknown_ms, replaces=0 if outcome.lacks else state.source)
        elif not state.position:
            newest_ms = outcome.newest_ms or (NO_END if doubt.replaces else 0)
            unknown_ms = max(doubt.unknown_ms, min(outcome.forgotten_ms, bound.moved_ms))
            doubt = doubt._replace(sent_ms=max(doubt.sent_ms, newest_ms), unknown_ms=unknown_ms)
        if doubt != self.doubt and bound.cluster:
            now_ms = self._session.now_ms()
            note = f"""INSERT INTO shadowq_outbox_streams (destination, position, batch_stamp, stamp, source)
                SELECT :name, :sent_ms, :unknown_ms, :noted_ms, :replaces FROM shadowq_outbox_streams WHERE {_IS_OPEN}
                ON CONFLICT (destination) DO UPDATE SET position = excluded.position, stamp = excluded.stamp,
                batch_stamp = excluded.batch_stamp, source = excluded.source"""
            doubt = doubt._replace(sent_ms=min(doubt.sent_ms, now_ms), noted_ms=now_ms)
            self._session.change(note, name=DOUBT_PREFIX + self._destination, **state._asdict(), **doubt._asdict())
