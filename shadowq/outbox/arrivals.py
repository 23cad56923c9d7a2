"""Finds the rows that were committed since the last look, without walking over stuck or deleted rows again.

Model: rows take their positions in order, but commit in any order. A *look* reads the positions after the last one
that it has seen. If some are missing there, it notes the transactions that are writing to the table. When one of them
has ended, the positions since it was first noted are read again. A *sweep* visits the whole table, and so also finds
what others have changed. Its cost grows with the deleted rows that an old snapshot keeps.
Invariant: a row is never reported before a row whose transaction had ended when it was inserted.
"""

from typing import Final

from shadowq.outbox.session import Session

LOOK_ROWS_MAX: Final = 20_000
POSITION_MAX: Final = 2**63 - 1

Ranges = dict[str, tuple[int, int]]
"""For each destination, the first and the last position between which it has ready rows."""

_LOOK: Final = f"""SELECT destination, min(position), max(position), count(*) FROM (
    SELECT destination, position FROM shadowq_outbox WHERE position > :after AND position <= :through
    ORDER BY position LIMIT {LOOK_ROWS_MAX}) AS arrived GROUP BY destination"""
_WRITERS: Final = """SELECT virtualtransaction FROM pg_locks
    WHERE relation = CAST('shadowq_outbox' AS regclass) AND mode = 'RowExclusiveLock' AND granted
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"""
_TAKEN: Final = """SELECT (SELECT pg_sequence_last_value(name) WHERE has_sequence_privilege(name, 'SELECT, USAGE'))
    FROM CAST(pg_get_serial_sequence('shadowq_outbox', 'position') AS regclass) AS name"""
_READY: Final = "FROM shadowq_outbox WHERE retry_at IS NULL"
_SWEEP: Final = f"""WITH RECURSIVE found (name) AS (
    SELECT (SELECT destination {_READY} ORDER BY destination LIMIT 1) UNION ALL
    SELECT (SELECT destination {_READY} AND destination > name ORDER BY destination LIMIT 1)
    FROM found WHERE name IS NOT NULL
) SELECT name, (SELECT position {_READY} AND destination >= name ORDER BY destination, position LIMIT 1)
    FROM found WHERE name IS NOT NULL"""
"""This query takes one step in the index for each destination, however many rows wait."""


class Arrivals:
    """It has reported all committed rows up to the position ``seen``. Its methods raise OutboxError."""

    def __init__(self, session: Session) -> None:
        self._session, self.seen = session, 0
        self.writers: dict[str, int] = {}
        """This maps each open transaction that may have rows to the position after which they can appear."""

    def look(self) -> Ranges:
        found = self._session.rows(_LOOK, after=self.seen, through=POSITION_MAX)
        last = max((one[2] for one in found), default=self.seen)
        has_gap = sum(one[3] for one in found) != last - self.seen and not self._session.database.sqlite
        if has_gap or self.writers:
            writing = self._writing()
            after = min([self.seen, *(after for writer, after in self.writers.items() if writer not in writing)])
            self.writers = {one: self.writers.get(one, self.seen) for one in writing if has_gap or one in self.writers}
            found = self._session.rows(_LOOK, after=after, through=last) if after < last else []
            if sum(one[3] for one in found) == LOOK_ROWS_MAX:
                last = max(one[2] for one in found)
        self.seen = last
        return {destination: (first, last) for destination, first, last, _ in found}

    def sweep(self) -> Ranges:
        """A role that may read the sequence also skips the deleted rows at the table's end from then on."""
        session = self._session
        taken = 0 if session.database.sqlite else session.rows(_TAKEN)[0][0] or 0
        ((newest,),) = session.rows("SELECT max(position) FROM shadowq_outbox WHERE position > :taken", taken=taken)
        last = newest or taken or (0 if session.database.sqlite else self.seen)
        self.writers = {one: min(self.writers.get(one, self.seen), last) for one in self._writing()}
        self.seen = last
        return {destination: (first, last) for destination, first in session.rows(_SWEEP)}

    def _writing(self) -> set[str]:
        """A transaction has this lock from before it takes a position until its rows can be seen."""
        return set() if self._session.database.sqlite else {writer for (writer,) in self._session.rows(_WRITERS)}
