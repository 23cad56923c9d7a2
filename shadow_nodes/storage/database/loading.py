"""Loads and checks every shard's record and the index of its log when the SQLite store is opened.

Model: records, spans and counts are read completely. Of the log, only the tails that no span lists are read; of the
rows, nothing.
Invariant: what is returned is what was written. Otherwise an error is raised: CorruptError if a checksum is wrong,
UnreadableError if all checksums are right, but something is missing or contradictory.
"""

from __future__ import annotations

import sqlite3
from array import array

from shadow_nodes.storage.database.shard_state import ShardState
from shadow_nodes.storage.database.tables import Layout, Span, StoredShard, intact, log_crc, unseal, unseal_meta
from shadow_nodes.storage.database.transaction import Contents, Leftovers
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.errors import CorruptError, UnreadableError


def load(connection: sqlite3.Connection, layout: Layout, *, separate_log: bool = False) -> Contents:
    """Returns the store's contents.

    Raises CorruptError, UnreadableError, sqlite3.Error, and what decoding raises (see ``tables.sqlite_errors``).
    """
    rows = connection.execute("SELECT id, body FROM meta").fetchall()
    if len(rows) != 1 or rows[0][0] != 1:
        raise UnreadableError("table meta does not have its one row")
    meta = unseal_meta(rows[0][1])
    leftovers = Leftovers()
    shards: dict[ShardKey, ShardState] = {}
    last_id = connection.execute("SELECT max(id) FROM log").fetchone()[0] or 0
    for space, body in connection.execute("SELECT space, body FROM shards ORDER BY space").fetchall():
        stored = layout.unseal_shard(space, body)
        if separate_log:
            counts, drops = stored.row_counts(), dict(stored.drops)
            state = ShardState(
                space, stored.record(), [], None, counts, drops, stored.references, stored.packed_to, stored.epochs
            )
        else:
            state = _load_shard(connection, layout, space, stored, leftovers)
        shards[stored.shard] = state
        last_id = max(last_id, stored.last_id)
        if state.drops:
            leftovers.dropping.append(stored.shard)
    if len(shards) != meta.shards:
        raise UnreadableError(f"table shards has {len(shards)} of {meta.shards} rows")
    for space, body in connection.execute("SELECT space, body FROM garbage").fetchall():
        unseal("garbage", space, body)
        leftovers.spaces.append(space)
    staged_spaces = [space for (space,) in connection.execute("SELECT space FROM staged").fetchall()]
    live = {state.space for state in shards.values()}
    doubtful = live.intersection(staged_spaces) | live.intersection(leftovers.spaces)
    if doubtful or max(live, default=0) >= meta.next_space:
        raise UnreadableError("a space is used twice")
    has_pieces = connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'pieces'").fetchone() is not None
    return Contents(meta, last_id + 1, shards, {}, leftovers, staged_spaces, has_pieces, may_pack=separate_log)


def _load_shard(
    connection: sqlite3.Connection, layout: Layout, space: int, stored: StoredShard, leftovers: Leftovers
) -> ShardState:
    record = stored.record()
    spans: list[Span] = []
    covered_seq = 0
    found = connection.execute("SELECT first_seq, body FROM spans WHERE space = ? ORDER BY first_seq", (space,))
    for first_seq, body in found.fetchall():
        span = layout.unseal_span(space, first_seq, body)
        covered_seq = span.end_seq
        if span.end_seq <= record.log_start.seq:
            leftovers.spans.append((space, span))
        else:
            spans.append(span)
    tail = _load_tail(connection, space, stored, covered_seq)
    state = ShardState(space, record, spans, tail, stored.row_counts(), dict(stored.drops))
    state.refuse_holes()
    return state


def _load_tail(connection: sqlite3.Connection, space: int, stored: StoredShard, covered_seq: int) -> Span | None:
    """Follows ``previous_id`` from the last entry back to the last span, or to where the log was trimmed."""
    ids: list[int] = []
    id_, seq, size_bytes = stored.last_id, stored.last.seq, 0
    while id_ and seq > covered_seq:
        row = connection.execute(
            "SELECT previous_id, space, epoch, seq, crc, data FROM log WHERE id = ?", (id_,)
        ).fetchone()
        if row is None or row[1] != space or row[3] != seq:
            if seq <= stored.log_start.seq:
                break  # trimmed and erased
            raise UnreadableError(f"shard {stored.shard}: log entry {seq} is missing")
        previous_id, _, epoch, _, crc, data = row
        fits = epoch == stored.last.epoch and (type(previous_id), type(data)) == (int, bytes)
        if not (fits or intact(crc, log_crc, (id_, previous_id, space, epoch, seq), data)):  # data can be repaired
            raise CorruptError(f"shard {stored.shard}: log entry {seq} is damaged")
        if epoch != stored.last.epoch:
            raise UnreadableError(f"shard {stored.shard}: log entry {seq} is of epoch {epoch}, not {stored.last.epoch}")
        ids.append(id_)
        size_bytes += len(data)
        id_, seq = previous_id, seq - 1
    if not ids:
        return None
    return Span(seq + 1, stored.last.epoch, stored.last.attempt, size_bytes, array("q", reversed(ids)))
