"""A digest of the whole state, to compare replicas.

Invariant: two digests are equal exactly if the logical states are. Indexes, ended records that are not deleted yet, and
whether contents are in memory make no difference. Neither does the order in which things happened.
Of a deep queue it covers only the first contents, and the front of the tail. Other differences show later.
"""

from __future__ import annotations

import hashlib
from itertools import chain, islice

from msgspec.structs import astuple

from shadow_nodes.core.machine.message import content_bytes
from shadow_nodes.core.machine.rows import encode, message_row
from shadow_nodes.core.machine.state import State
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import Position

MESSAGES_READ_MAX = 10_000
CONTENT_BYTES_READ_MAX = 64 * MIB
"""The node does nothing else while it computes a digest, and a whole queue could take minutes."""
ROW_FIELDS_OF_VERSION_1 = 10
"""Later fields of a message's row are not in the digests of version 1."""
OUTBOX_FIELDS_OF_VERSION_1 = 7
"""Later fields of an OutboxMessage are not in the digests of version 1."""


def digest(state: State, applied: Position) -> str:
    """Slow: it reads the contents."""
    total = hashlib.sha256()

    def add(part: object) -> None:
        data = encode(part)
        total.update(len(data).to_bytes(8, "big"))
        total.update(data)

    table, outbox, now_ms = state.table, state.outbox, state.now_ms
    add((applied, now_ms, state.settings, state.sealed, table.next_key, state.ticked_ms))
    add((outbox.id, outbox.first, outbox.next))
    newer = state.version > 1
    if newer:
        add((state.version, state.unix_offset_ms, state.queue))
        add(list(state.turns.groups.items()))
    add(state.replica_set)
    add(len(table.messages))
    if state.tail.count:
        add(state.tail.row())
    read_bytes = 0
    for place, message in enumerate(chain(table.by_key(), islice(state.tail, MESSAGES_READ_MAX))):
        row = message_row(message)
        add((message.key, row if newer else astuple(row)[:ROW_FIELDS_OF_VERSION_1]))
        if not newer or (place < MESSAGES_READ_MAX and read_bytes < CONTENT_BYTES_READ_MAX):
            content = table.content(message, read_ahead=False)
            read_bytes += content_bytes(content)
            add(content)
    add([message if newer else astuple(message)[:OUTBOX_FIELDS_OF_VERSION_1] for message in outbox.messages])
    add(sorted(state.accepted.last.items()))
    add(state.next_attempt)
    add(state.duplicates.current(now_ms))
    add(state.attempts.current(now_ms))
    for session in sorted(state.sessions.by_id.values(), key=lambda one: one.id):
        add((session.id, session.answered_below, session.last_ms, session.kept()))
    return total.hexdigest()
