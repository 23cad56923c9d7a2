"""``shadowq outbox``: creates, shows and repairs a database's outbox. Only ``forget`` calls the cluster."""

import argparse
import json
from typing import Any, Final

from shadowq.admin import routes
from shadowq.admin.checkup import relay_checkup
from shadowq.outbox.database import VARIABLE, Database, database_at
from shadowq.outbox.schema import HELD, statements
from shadowq.outbox.session import Session
from shadowq.outbox.survey import report_of
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.relaying import CLUSTER, RELEASED
from shadowq.settings import variable
from shadowq.text.tables import first_names, table
from shadowq.text.terminal import FAILED, fail
from shadowq_tools.cli.arguments import add_command, add_group, positive_number, print_result
from shadowq_tools.cli.cluster_selection import add_cluster_command, admin_client
from shadowq_tools.cli.monitoring.doctor import finding_text, look
from shadowq_tools.cli.monitoring.relay_checks import findings_of, newest_reports

LISTED_DEFAULT: Final = 100
ID_CHARACTERS: Final = 36
PATIENCE_S: Final = 300
"""One statement may change millions of rows."""


def add_commands(commands: Any) -> None:
    actions = add_group(commands, "outbox")
    sql = add_command(actions, "sql", run_sql, "print the statements that create the tables")
    sql.add_argument("--sqlite", action="store_true", help="for SQLite (default: PostgreSQL)")
    status = add_command(
        actions, "status", run_status, "show waiting, refused and held rows, gaps and the relay's heartbeat"
    )
    status.epilog = f"Exit status: 0 if nothing is wrong, otherwise {FAILED}."
    listing = add_command(actions, "list", run_list, "list the rows with an error, the oldest first")
    held = add_command(actions, "held", run_held, "list, send or drop the rows that may have been sent before")
    decision = held.add_mutually_exclusive_group().add_argument
    decision("--send", action="store_true", help="send them, although they may then run twice")
    decision("--drop", action="store_true", help="delete them")
    for action in (listing, held):
        text = f"list at most so many (default: {LISTED_DEFAULT})"
        action.add_argument("--limit", type=positive_number, default=LISTED_DEFAULT, metavar="N", help=text)
    retry = add_command(actions, "retry", run_retry, "let the relay try refused rows again now")
    for action, text in (retry, "all rows with an error, except held ones"), (held, "all held rows"):
        action.add_argument("ids", type=_row_id, nargs="*", metavar="ID", help="a row, as the list shows it")
        action.add_argument("--all", action="store_true", help=text)
    delete = add_command(actions, "delete", run_delete, "delete rows; one that a relay has read may still arrive")
    delete.add_argument("ids", type=_row_id, nargs="+", metavar="ID", help="any row, with or without an error")
    for action in (status, listing, held, retry, delete):
        action.add_argument("--outbox", metavar="URL", help=f"the database (default: ${VARIABLE})")
    for action in actions.choices.values():
        action.add_argument("--json", action="store_true", help="print the result as JSON")
    forget = add_cluster_command(actions, "forget", run_forget, "stop reporting the outbox of a database that is gone")
    forget.add_argument("database", metavar="NAME", help="the outbox, as shadowq doctor names it")


def _row_id(text: str) -> str:
    """The table takes more ids than a queue does, and such rows must be deletable."""
    if len(text) != ID_CHARACTERS:
        raise argparse.ArgumentTypeError(f"{text!r} is not the id of a row")
    return text


def chosen_database(options: argparse.Namespace) -> Database:
    if not (url := options.outbox or variable(VARIABLE)):
        raise ConfigError(f"name the database with --outbox URL, or {VARIABLE}")
    return database_at(url)


def _session(options: argparse.Namespace) -> Session:
    return Session(chosen_database(options), PATIENCE_S)


def run_sql(options: argparse.Namespace) -> None:
    found = statements(sqlite=options.sqlite)
    print_result(options, found, "\n".join(f"{one};" for one in found))


def run_status(options: argparse.Namespace) -> int:
    with _session(options) as session:
        report, sqlite = report_of(session), session.database.sqlite
        ((waiting, heartbeat_s),) = session.rows("""SELECT (SELECT count(*) FROM shadowq_outbox),
            (SELECT abs({now} - tried_at) FROM shadowq_outbox_streams WHERE destination = '' AND tried_at > 0)""")
    silent_s, heartbeat = (float("inf"), "never") if heartbeat_s is None else (heartbeat_s, f"{heartbeat_s:.0f} s ago")
    findings = list(findings_of(relay_checkup(report, 0 if sqlite else silent_s)))
    facts = {
        "waiting rows": waiting,
        "refused rows": report.refused,
        "held rows": report.held,
        "oldest row": f"{report.oldest_s:.0f} s" if waiting else "none",
        "gaps": ", ".join(f"{name} ({count} rows)" for name, count in report.gaps.items()) or "none",
        "last heartbeat": "SQLite has none" if sqlite else heartbeat,
    }
    state = {"database": report.database, "waiting": waiting, "refused": report.refused, "oldest_s": report.oldest_s}
    state |= {
        "held": report.held,
        "gaps": report.gaps,
        "heartbeat_age_s": heartbeat_s,
        "findings": [one._asdict() for one in findings],
    }
    text = table(("outbox", report.database), list(facts.items()))
    print_result(options, state, "\n\n".join([text, *map(finding_text, findings)]))
    return FAILED if findings else 0


def run_list(options: argparse.Namespace, which: str = "error IS NOT NULL", none: str = "no row has an error") -> None:
    query = f"""SELECT CAST(id AS text), destination, {{group_bytes}}, CAST({{now}} - created AS bigint), error
        FROM shadowq_outbox WHERE {which} ORDER BY position LIMIT :limit"""
    with _session(options) as session:
        found = session.rows(query, limit=min(options.limit + 1, 2**62))
    rows = [(*one[:2], bytes(one[2]).decode(errors="replace"), *one[3:]) for one in found[: options.limit]]
    more = len(found) > options.limit
    text = table(("ID", "DESTINATION", "GROUP", "AGE (S)", "ERROR"), rows) + "\nThere are more: raise --limit." * more
    listed = [dict(zip(("id", "destination", "group_id", "age_s", "error"), row, strict=True)) for row in rows]
    print_result(options, {"rows": listed, "more": more}, text if rows else none)


def run_held(options: argparse.Namespace) -> int:
    """A released row names no cluster any more, and has the time of the release."""
    if not (options.send or options.drop):
        if options.ids or options.all:
            raise ConfigError("say what becomes of these rows, with --send or --drop")
        run_list(options, f"retry_at >= {HELD}", "no row is held")
        return 0
    which, now_ms = f"retry_at >= {HELD} AND {_named(options)}", "CAST(1000 * {now} AS bigint)"
    with _session(options) as session:
        if session.database.sqlite:
            released = f"json_patch(attributes, json_object('{CLUSTER}', NULL, '{RELEASED}', {now_ms}))"
        else:
            released = f"attributes - '{CLUSTER}' || jsonb_build_object('{RELEASED}', {now_ms})"
        release = f"UPDATE shadowq_outbox SET retry_at = 0, error = NULL, attributes = {released}"
        statement = release if options.send else "DELETE FROM shadowq_outbox"
        found = _changed(session, f"{statement} WHERE {which}", options.ids)
    key, fate = ("released", "ready for the relay") if options.send else ("dropped", "deleted")
    print_result(options, {key: found}, f"{len(found)} rows are {fate}")
    return _check_found(options.ids, found, "not held")


def run_retry(options: argparse.Namespace) -> int:
    """A row keeps its place behind the others of its FIFO group."""
    due = "retry_at = CASE WHEN retry_at IS NOT NULL THEN 0 END"
    which = f"coalesce(retry_at, 0) < {HELD} AND {_named(options, '(error IS NOT NULL OR retry_at IS NOT NULL)')}"
    with _session(options) as session:
        found = _changed(session, f"UPDATE shadowq_outbox SET {due} WHERE {which}", options.ids)
    print_result(options, {"retried": found}, f"{len(found)} rows are ready for the relay")
    return _check_found(options.ids, found, "held (see shadowq outbox held), or not in the outbox")


def _named(options: argparse.Namespace, everything: str = "true") -> str:
    if options.all == bool(options.ids):
        raise ConfigError("name the rows either by their ids, or with --all")
    return everything if options.all else "{has_id}"


def run_forget(options: argparse.Namespace) -> int:
    admin = admin_client(options)
    if options.database not in (known := newest_reports(look(admin))):
        return fail(
            f"no manager reports an outbox {options.database}. They report: {first_names(sorted(known)) or 'none'}"
        )
    admin.call(routes.FORGET_OUTBOX({"database": options.database}))
    text = f"outbox {options.database} is forgotten, until a relay reports it again"
    print_result(options, {"forgotten": options.database}, text)
    return 0


def run_delete(options: argparse.Namespace) -> int:
    """A batch may close just before the deletion, or open just after it, so both moments count."""
    query = "SELECT batch FROM shadowq_outbox_streams WHERE batch IS NOT NULL"
    with _session(options) as session:
        before = session.rows(query)
        found = _changed(session, "DELETE FROM shadowq_outbox WHERE {has_id}", options.ids)
        sent = {row_id for (batch,) in (*before, *session.rows(query)) for row_id in json.loads(batch)} & set(found)
    notes = "".join(f"\n{one} was in an open batch, so it may still arrive, or have arrived" for one in sorted(sent))
    print_result(options, {"deleted": found, "may_arrive": sorted(sent)}, f"{len(found)} rows are deleted{notes}")
    return _check_found(options.ids, found)


def _changed(session: Session, statement: str, ids: list[str]) -> list[str]:
    return sorted(one for (one,) in session.rows(f"{statement} RETURNING CAST(id AS text)", ids=json.dumps(ids)))


def _check_found(ids: list[str], found: list[str], why: str = "not in the outbox, perhaps because it was sent") -> int:
    missing = sorted({*map(str.lower, ids)} - {*map(str.lower, found)})
    return fail(f"{why}: {first_names(missing)}") if missing else 0
