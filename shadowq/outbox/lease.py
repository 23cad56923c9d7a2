"""Chooses the one relay of a database that looks for rows.

Model: the stream named LEASE has the holder as its ``source``, and a ``stamp`` that identifies the database. Its
``position`` says up to where the holder has dealt with all rows, or is BUSY. The holder renews the lease each second
while that changes or is BUSY, and otherwise seldom. Another relay takes over if rows wait and the lease is not renewed.
Invariant: the lease only saves work. Streams and lanes are right with any number of relays.
"""

import time
from typing import Final, NamedTuple

from shadowq.outbox.binding import ABANDONED_S, HEARTBEAT_S, Binding
from shadowq.outbox.session import Session
from shadowq.outbox.streams import add_stream, new_stamp

LEASE: Final = ""
BUSY, SWEEPING = -1, -2
"""The second announces a sweep that may keep the holder from renewing the lease."""
LEASE_S: Final = 3.0
OVERDUE_S: Final = 2.0
"""A row or an open batch that has waited for so long may have been abandoned."""
assert OVERDUE_S < LEASE_S < 2 * HEARTBEAT_S < ABANDONED_S

_STANDING: Final = f"""SELECT source, position = {BUSY}, source IN (0, :me) OR abs({{now}} - tried_at) >= {ABANDONED_S}
    OR abs({{now}} - tried_at) >= {LEASE_S} AND position <> {SWEEPING} AND (position = {BUSY} OR coalesce((
        SELECT abs({{now}} - created) >= {OVERDUE_S} FROM shadowq_outbox AS waiting
        WHERE waiting.position > lease.position ORDER BY position LIMIT 1), false))
    FROM shadowq_outbox_streams AS lease WHERE destination = '{LEASE}'"""


class Standing(NamedTuple):
    holder: int = 0
    is_busy: bool = False
    is_free: bool = True


class Lease:
    """In SQLite every relay has it, since a write each second would make the application's transactions fail."""

    def __init__(self, session: Session, binding: Binding) -> None:
        self._session, self._binding, self._id = session, binding, new_stamp()
        self._position, self._renewed_s, self._beaten_s = BUSY, 0.0, 0.0

    def standing(self) -> Standing:
        found = [] if self._session.database.sqlite else self._session.rows(_STANDING, me=self._id)
        return Standing(*found[0]) if found else Standing()

    def take(self, holder: int) -> bool:
        """Take it from this holder, unless another relay was quicker."""
        if not self._session.rows(f"SELECT 1 FROM shadowq_outbox_streams WHERE destination = '{LEASE}'"):
            add_stream(self._session, LEASE)
        return self._session.database.sqlite or self._write("(source = :holder OR tried_at = 0)", BUSY, holder=holder)

    def renew(self, position: int) -> bool:
        """Return whether this relay still has it, as far as it knows."""
        now_s = time.monotonic()
        if self._session.database.sqlite:
            return True
        if now_s - self._beaten_s >= HEARTBEAT_S and self._binding.is_known:
            self._beaten_s = now_s
            self._binding.beat()
        is_due = position == BUSY or position != self._position or now_s - self._renewed_s >= HEARTBEAT_S
        return not is_due or self._write("source = :me", position)

    def release(self) -> None:
        statement = f"UPDATE shadowq_outbox_streams SET source = 0 WHERE destination = '{LEASE}' AND source = :me"
        if not self._session.database.sqlite and self._session.change(statement, me=self._id):
            self._binding.beat(is_last=True)

    def _write(self, condition: str, position: int, **parameters: int) -> bool:
        self._position, self._renewed_s = position, time.monotonic()
        statement = f"""UPDATE shadowq_outbox_streams SET source = :me, position = :position, tried_at = {{now}}
            WHERE destination = '{LEASE}' AND {condition}"""
        return bool(self._session.change(statement, me=self._id, position=position, **parameters))
