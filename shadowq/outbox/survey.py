"""What relays and operators need to know of a whole outbox."""

import os
import re
from typing import Final, NamedTuple

from shadowq.outbox import schema
from shadowq.outbox.binding import fingerprint_of, fingerprint_query
from shadowq.outbox.database import OutboxError
from shadowq.outbox.session import CREATE_TABLES, Session
from shadowq.protocol.relaying import GAPS_MAX, Report

GAP_REPORTED_S: Final = 86_400
NAME_CHARACTERS_MAX: Final = 64


class ReadOnlyError(OutboxError):
    """The database is a standby, or refuses writes for another reason."""


class SetAside(NamedTuple):
    """Counts of one destination's rows that are not ready, or have an error. ``is_due``: a refused one may be tried."""

    rows: int
    errors: int
    held: int
    is_due: bool


def check_tables(session: Session) -> int:
    """Return the database's fingerprint (binding.py). Raise OutboxError unless a relay may write.

    The query cannot fail on a standby, or without the tables. pg_restore makes the keys last, and fails if a
    relay has added a row before.
    """
    sqlite, name = session.database.sqlite, session.database.name
    if sqlite:
        facts = f"0, (SELECT count(*) FROM sqlite_master WHERE type = 'index' AND tbl_name IN {schema.TABLES}) + 1"
    else:
        tables = ", ".join(f"to_regclass('{one}')" for one in schema.TABLES)
        facts = f"""current_setting('transaction_read_only') = 'on',
            (SELECT count(*) FROM pg_index WHERE indisvalid AND indrelid IN ({tables}))"""
    ((is_read_only, indexes, fingerprint),) = session.rows(f"SELECT {facts}, {fingerprint_query(sqlite=sqlite)}")
    if is_read_only:
        raise ReadOnlyError(f"outbox {name}: it is a standby or read-only, so it is not relayed")
    if indexes < schema.INDEXES:
        raise OutboxError(
            f"outbox {name}: its tables or their indexes are missing, or not restored yet. {CREATE_TABLES}"
        )
    return fingerprint_of(fingerprint, sqlite=sqlite)


def set_aside(session: Session) -> dict[str, SetAside]:
    query = f"""SELECT destination, count(retry_at), count(error),
        count(CASE WHEN retry_at >= {schema.HELD} THEN 1 END), count(CASE WHEN retry_at <= {{now}} THEN error END) > 0
        FROM shadowq_outbox WHERE error IS NOT NULL OR retry_at IS NOT NULL GROUP BY destination"""
    return {destination: SetAside(*counts) for destination, *counts in session.rows(query)}


def report_of(session: Session, aside: dict[str, SetAside] | None = None) -> Report:
    """The oldest row is the first by position."""
    counts, database = (set_aside(session) if aside is None else aside).values(), session.database
    ((identity, oldest_s, name),) = session.rows(f"""SELECT
        (SELECT stamp FROM shadowq_outbox_streams WHERE destination = ''),
        (SELECT {{now}} - created FROM shadowq_outbox ORDER BY position LIMIT 1),
        {"NULL" if database.sqlite else "current_database()"}""")
    query = f"SELECT gap_at, destination, gap FROM shadowq_outbox_streams WHERE gap_at > {{now}} - {GAP_REPORTED_S}"
    gaps = {destination: gap for _, destination, gap in sorted(session.rows(query), reverse=True)[:GAPS_MAX]}
    label = re.sub(r"[^\w.-]", "-", name or os.path.basename(database.name), flags=re.ASCII)[:NAME_CHARACTERS_MAX]
    errors, held = sum(one.errors for one in counts), sum(one.held for one in counts)
    return Report(f"{label}-{(identity or 0) % 16**6:06x}", max(oldest_s or 0, 0), max(errors - held, 0), gaps, held)
