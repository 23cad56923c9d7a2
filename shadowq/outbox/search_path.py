"""Finds the table that relays read, since a request's ``search_path`` may lead to a tenant's copy of it, or to none.

Model: a relay reads the table that the ``search_path`` of a new connection finds.
Invariant: the query reads only catalogs that every role may read. So it cannot abort the application's transaction,
and it needs no second connection, which a pool such as PgBouncer may not have.
"""

import json
import re
from typing import Final

from shadowq.outbox.adapters import Transaction
from shadowq.outbox.database import OutboxError
from shadowq.outbox.session import Session

QUERY: Final = """SELECT CAST(json_build_array(session_user, reset_val, coalesce((
    SELECT substr(one, length('search_path=') + 1) FROM pg_db_role_setting, unnest(setconfig) AS one
    WHERE starts_with(one, 'search_path=') AND setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
    AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    ORDER BY setrole DESC, setdatabase DESC LIMIT 1), boot_val), ARRAY(
    SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE relname = 'shadowq_outbox'
)) AS text) FROM pg_settings WHERE name = 'search_path'"""
"""It selects the role, the connection's first path, the role's own path, and the schemas that have the table."""

_SCHEMA: Final = """SELECT CAST(nspname AS text) FROM pg_namespace
    WHERE oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('shadowq_outbox'))"""
_names_in = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)').findall


def resolve_table(transaction: Transaction, answer: str) -> str:
    """Return the table's qualified name, given the ``answer`` to QUERY. Raises OutboxError."""
    role, first_path, own_path, schemas = json.loads(answer)
    found = _first_on(first_path, role, schemas)
    if not transaction.connects_like_relays:  # The options of this connection may be a tenant's.
        found |= _first_on(own_path, role, schemas)
    elif schemas and not found:  # The application's code may set the path or role of each new connection.
        with Session(transaction.database) as session:
            found = {name for (name,) in session.rows(_SCHEMA)}
    if len(found) != 1:
        problem = f"relays may read the table in {' or '.join(sorted(found))}" if found else "relays find no table"
        raise OutboxError(
            f"outbox {transaction.database.name}: {problem}. Create shadowq_outbox in one schema, with migrate or "
            "shadowq outbox sql, and put that schema on the role's search_path with ALTER ROLE"
        )
    # Drivers would take a colon, a percent sign or a brace for a parameter.
    escaped = re.sub(r"\W", lambda sign: f"\\+{ord(sign[0]):06X}", schema := found.pop())
    return f'{"" if escaped == schema else "U&"}"{escaped}".shadowq_outbox'


def _first_on(path: str, role: str, schemas: list[str]) -> set[str]:
    names = [quoted.replace('""', '"') or plain.lower() for quoted, plain in _names_in(path)]
    return set([one for name in names if (one := role if name == "$user" else name) in schemas][:1])
