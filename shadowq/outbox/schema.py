"""The outbox's tables. ``shadowq_outbox`` is a public interface (docs/outbox.md), and the other is the relays'.

``shadowq_outbox_streams`` has four kinds of rows. Only the first has a ``destination`` that a queue could have.

                    source          position       stamp          batch_stamp     tried_at
    a stream        its id          rows so far    last batch's   open batch's    last attempt     streams.py
    "#doubt NAME"   replaces        sent_ms        noted_ms       unknown_ms                       streams.py
    "" (the lease)  holder          rows seen      outbox's id                    heartbeat        lease.py
    "#cluster"      cluster's id    moved_ms       fingerprint    rebound_ms      heartbeat        binding.py
"""

from typing import Final

from shadowq.protocol.limits import MESSAGE_BYTES_MAX
from shadowq.protocol.relaying import ROW_BYTES_MAX, TABLE_VERSION

TABLES: Final = ("shadowq_outbox", "shadowq_outbox_streams")
TEXTS: Final = ("group_id", "deduplication_id", "subject", "traceparent", "create_with")
INDEXES: Final = 5
"""The two tables have so many, including those of their keys."""
CHANNEL: Final = "shadowq_outbox"
SLEEP_LOCK: Final = 0x5351 << 48
"""A relay sleeps only while it holds the advisory lock with this number plus the table's oid: see sleep.py."""
WAKE: Final = (
    f"CAST(CASE WHEN NOT pg_try_advisory_xact_lock_shared({SLEEP_LOCK} + CAST(tableoid AS bigint)) "
    f"THEN pg_notify('{CHANNEL}', '') END AS text)"
)
"""An insert that returns this expression keeps the relay awake until it commits, or else wakes it then."""
HELD: Final = 10**12
"""A row that waits for an operator has this ``retry_at``, which never comes."""


def now(*, sqlite: bool) -> str:
    """Return the expression for Unix time. Only the database's clock is used, so the relays' clocks may differ."""
    if sqlite:
        return "((julianday('now') - 2440587.5) * 86400)"
    return "CAST(extract(epoch FROM clock_timestamp()) AS float8)"


def size(*columns: str, sqlite: bool) -> str:
    """Return the expression for the bytes of these columns, by default of all that an application fills."""
    one = "length(CAST({} AS blob))" if sqlite else "octet_length(CAST({} AS text))"
    return " + ".join(map(one.format, columns or ("body", "attributes", *TEXTS)))


def statements(*, sqlite: bool) -> list[str]:
    """Return the statements that create the tables. They may be run again."""
    now_ms = f"CAST(1000 * {now(sqlite=sqlite)} AS bigint)"
    if sqlite:
        position, json, storage = "integer PRIMARY KEY AUTOINCREMENT", "text", ""
        digits = "substr(hex(randomblob(6)), 1, {})".format
        start = f"printf('%08x-%04x', {now_ms} >> 16, {now_ms} & 65535)"
        parts = "{} || '-8' || {} || '-8' || {} || '-' || {}".format(start, *map(digits, (3, 3, 10)))
        identity = f"text NOT NULL UNIQUE DEFAULT (lower({parts}) || 'ff')"
        id_form = f"id GLOB '{'[0-9a-f]' * 8}-????-8???-[89ab]???-{'?' * 10}ff'"
        name_form = "length(destination) BETWEEN 1 AND 262 AND destination NOT GLOB '*[^A-Za-z0-9_.:-]*'"
        types = "".join(f"typeof({one}) = 'text' AND " for one in ("body", *TEXTS)) + "json_type(attributes)"
    else:
        position, json = "bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY", "jsonb"
        storage = " WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000)"
        random = "substr(replace(CAST(gen_random_uuid() AS text), '-', ''), 14, 17)"
        parts = f"lpad(to_hex({now_ms}), 12, '0') || '8' || {random} || 'ff'"
        identity = f"uuid NOT NULL UNIQUE DEFAULT CAST({parts} AS uuid)"
        id_form = "CAST(id AS text) LIKE '________-____-8___-____-__________ff'"
        name_form = "length(destination) <= 262 AND destination ~ '^(topic:)?[A-Za-z0-9_-]+([.]fifo)?$'"
        types = "jsonb_typeof(attributes)"
    texts = "".join(f"    {name} text NOT NULL DEFAULT '',\n" for name in TEXTS)
    return [
        f"""CREATE TABLE IF NOT EXISTS shadowq_outbox (
    position {position},
    id {identity},
    version smallint NOT NULL DEFAULT {TABLE_VERSION},
    destination text NOT NULL,
    body text NOT NULL,
    attributes {json} NOT NULL DEFAULT '{{}}',
{texts}    created float8 NOT NULL DEFAULT ({now(sqlite=sqlite)}),
    error text,
    retry_at float8,
    CONSTRAINT shadowq_outbox_known_version CHECK (version = {TABLE_VERSION}),
    CONSTRAINT shadowq_outbox_id_like_default CHECK ({id_form}),
    CONSTRAINT shadowq_outbox_valid_destination CHECK ({name_form}),
    CONSTRAINT shadowq_outbox_fifo_has_group
        CHECK (group_id <> '' OR substr(destination, length(destination) - 4) <> '.fifo'),
    CONSTRAINT shadowq_outbox_valid_types CHECK ({types} = 'object'),
    CONSTRAINT shadowq_outbox_body_size CHECK ({size("body", sqlite=sqlite)} BETWEEN 1 AND {MESSAGE_BYTES_MAX}),
    CONSTRAINT shadowq_outbox_row_size CHECK ({size(sqlite=sqlite)} <= {ROW_BYTES_MAX})
){storage}""",
        "CREATE INDEX IF NOT EXISTS shadowq_outbox_ready ON shadowq_outbox (destination, position) "
        "WHERE retry_at IS NULL",
        "CREATE INDEX IF NOT EXISTS shadowq_outbox_refused ON shadowq_outbox (destination, group_id, position) "
        "WHERE error IS NOT NULL OR retry_at IS NOT NULL",
        """CREATE TABLE IF NOT EXISTS shadowq_outbox_streams (
    destination text PRIMARY KEY,
    source bigint NOT NULL,
    position bigint NOT NULL DEFAULT 0,
    stamp bigint NOT NULL,
    batch text,
    batch_stamp bigint,
    tried_at float8 NOT NULL DEFAULT 0,
    gap bigint NOT NULL DEFAULT 0,
    gap_at float8 NOT NULL DEFAULT 0
)""",
    ]
