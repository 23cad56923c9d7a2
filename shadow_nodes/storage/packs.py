"""*Packs*: one row of the database for the small values of consecutive keys. That saves most of the work for a row.

Model: a pack is stored under its last key. Only rows that come after all others of their kind are packed, as those of
new messages do. A pack never changes. The first change of any of its rows *opens* it: the pack is deleted, and the
rows that remain are written singly. A backlog that is consumed in order leaves none of them.
Invariants: no other row has a key within a pack. Its values are all plain, or all LogParts of one segment.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

import msgspec

from shadow_nodes.storage.log_part import LogPart, join_parts, split_parts

PACK_ROWS_MAX = 48
"""A part of the stored format: a search for a row looks so far for its pack."""
PACK_ROWS_MIN = 4
PACK_BYTES_MAX = 900
"""A longer row would need a page of its own: see pieces.py."""
_VALUE_HEAD_BYTES = 2

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(bytes | list[bytes]).decode


class Pack(bytes):
    """In msgpack: a list of plain values, or LogParts one after the other."""

    __slots__ = ()

    def rows(self, last_key: int) -> dict[int, bytes]:
        """By key, in order. Raises msgspec.MsgspecError."""
        content = _decode(self)
        values = content if isinstance(content, list) else split_parts(content)
        return dict(enumerate(values, last_key + 1 - len(values)))


def packed(rows: dict[int, bytes], after_key: float) -> dict[int, bytes]:
    """The rows of one kind, by key. Packs take the place of those after the key that fit into one."""
    keys = sorted(rows)
    start = bisect_right(keys, after_key)
    stored = {key: rows[key] for key in keys[:start]}
    while start < len(keys):
        values = list(map(rows.__getitem__, keys[start : start + PACK_ROWS_MAX]))
        fitting = PACK_BYTES_MAX // (max(map(len, values)) + _VALUE_HEAD_BYTES)
        if fitting >= PACK_ROWS_MIN:
            del values[fitting:]
        end = start + len(values)
        may_pack = min(fitting, len(values)) >= PACK_ROWS_MIN and keys[end - 1] - keys[start] == len(values) - 1
        if may_pack and (pack := _pack_of(values)):
            stored[keys[end - 1]] = pack
        else:
            stored.update(zip(keys[start:end], values, strict=True))
        start = end
    return stored


def _pack_of(values: list[bytes]) -> Pack | None:
    types = set(map(type, values))
    if types == {bytes}:
        return Pack(_encode(values))
    joined = join_parts(values) if types == {LogPart} else None
    return None if joined is None else Pack(_encode(joined))


def pack_ranges(keys: list[int]) -> Iterator[tuple[int, int]]:
    """(first, last) of the ranges in which the packs are stored that may have these sorted keys."""
    first = before = keys[0]
    for key in keys:
        if key - before > PACK_ROWS_MAX:
            yield first, before + PACK_ROWS_MAX - 1
            first = key
        before = key
    yield first, before + PACK_ROWS_MAX - 1
