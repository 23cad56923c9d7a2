"""Keeps a send outside a transaction from overtaking the committed rows of its FIFO group.

Invariant: a row leaves its table only after its queue has stored it. So a direct send overtakes nothing if the table
has no row of its group. If it has one, the send becomes a row behind it.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final

from shadowq.outbox import rows
from shadowq.outbox.adapters import Transaction, django_app
from shadowq.outbox.binding import log
from shadowq.outbox.database import VARIABLE, OutboxError
from shadowq.outbox.session import MissingTableError, Session

SEARCHED_ROWS_MAX: Final = 1_000
"""If so many ready rows wait for the queue, a send goes behind them without a search for its group."""


def may_overtake(queue: str) -> bool:
    """Return whether a direct send to this queue has to ask ``behind`` first."""
    return queue.endswith(".fifo") and rows.knows_outbox()


def behind(queue: str, groups: Iterable[str]) -> Transaction | None:
    """If committed rows of these FIFO groups wait, return what commits further rows behind them. Raises OutboxError.

    A test has no databases but those that it has used.
    """
    is_test = rows.test_senders or (django_app() and django_app().runs_tests())
    named = {one.name: one for one in ([] if is_test else rows.configured())}
    for database in (rows.used | named).values():
        try:
            if _has_rows(session := rows.session_of(database), queue, json.dumps([*set(groups)])):
                break
        except MissingTableError:
            continue
        except OutboxError as error:
            if database.name in named or (not is_test and (database.name, queue) in rows.ordered):
                remedy = f"Try again when the database answers, or correct {VARIABLE}"
                raise OutboxError(f"a send to {queue} must not overtake its group's rows: {error}. {remedy}") from error
            log.warning("%s", error)
    else:
        return None

    def execute(statement: str, parameters: Mapping[str, object]) -> Any:
        return next((row[0] for row in session.rows(statement, **parameters)), None)

    return Transaction(database, execute, is_over=True, connects_like_relays=database.name in named)


def _has_rows(session: Session, queue: str, groups: str) -> bool:
    """Each half of the query has an index. A replica's rows do not count, since its primary has the truth."""
    database = session.database
    each = "json_each(:groups)" if database.sqlite else "json_array_elements_text(CAST(:groups AS json))"
    its_rows = f"FROM {rows.table_of(database)} WHERE destination = :queue"
    in_group = f"group_id IN (SELECT value FROM {each})"
    query = f"""SELECT (EXISTS (SELECT 1 {its_rows} AND retry_at IS NOT NULL AND {in_group}) OR (
        SELECT count(*) = {SEARCHED_ROWS_MAX} OR count(CASE WHEN {in_group} THEN 1 END) > 0
        FROM (SELECT group_id {its_rows} AND retry_at IS NULL LIMIT {SEARCHED_ROWS_MAX}) AS ready))"""
    query += "" if database.sqlite else " AND current_setting('transaction_read_only') = 'off'"
    return not rows.is_busy(database) and bool(session.rows(query, queue=queue, groups=groups)[0][0])
