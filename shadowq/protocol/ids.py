"""Message ids and receipt handles, as clients see them.

A message id encodes (session, counter, index) of the send. A receipt handle encodes (shard, message key, delivery).
"""

from __future__ import annotations

import binascii
import hashlib
import struct
from functools import lru_cache
from zlib import crc32

from shadowq.protocol.commands import ShardKey, shard_key

SESSION_BITS = 60
"""Each manager process draws a random session id of this many bits. A message id has room for no more."""
COUNTER_BITS = 55
INDEX_BITS = 7
NOTICE_COUNTER = 1 << (COUNTER_BITS - 1)
"""No session counts so far. A notice has the id of its task, with this added to the counter."""

_BYTES = [f"{byte:02x}" for byte in range(256)]
_HANDLE = struct.Struct(">QHQI")
_CHECKED_HANDLE = struct.Struct(">QHQIIB")
"""With a checksum, and a last byte that is 1 for a loan."""
SHARDS_CACHED_MAX = 2_048
"""Each takes some 250 bytes."""
HANDLE_LENGTH = 36
"""Characters of a receipt handle."""
_TO_PLAIN_BASE64 = bytes.maketrans(b"-_ ", b"+/+")
"""Releases before 0.3 gave out URL-safe base64. A space is a ``+`` that was put into a URL or a form unescaped."""


def message_id(session: int, counter: int, index: int) -> str:
    """The message's UUID (RFC 9562, version 8: custom), from its send's operation id and its index in that send."""
    low = ((0b10 << 62) | (counter << INDEX_BITS) | index).to_bytes(8)
    return f"{_session_part(session)}-{low.hex('-', 6)}"


def message_ids(session: int, counter: int, count: int) -> list[str]:
    """Of the first messages of a send. They differ only in their last byte."""
    first = message_id(session, counter, 0)
    if count == 1:
        return [first]
    start, last = first[:-2], int(first[-2:], 16)
    return [start + end for end in _BYTES[last : last + count]]


def derived_id(unique: bytes) -> tuple[int, int, int]:
    """The parts of a message id that every manager computes alike, for a send that may be repeated at any."""
    bits = int.from_bytes(hashlib.sha256(unique).digest())
    return bits % (1 << SESSION_BITS), (bits >> SESSION_BITS) % NOTICE_COUNTER, 0


@lru_cache(maxsize=1024)
def _session_part(session: int) -> str:
    """The first three groups of a message id: the same for all sends of one manager process."""
    high = f"{(session >> 12 << 16) | 0x8000 | (session & 0xFFF):016x}"
    return f"{high[:8]}-{high[8:12]}-{high[12:]}"


@lru_cache(SHARDS_CACHED_MAX)
def _numbers_of(shard: ShardKey) -> tuple[int, int]:
    queue_id, _, number = shard.partition("/")
    return int(queue_id, 16), int(number)


_shard_key = lru_cache(SHARDS_CACHED_MAX)(shard_key)


def encode_handle(shard: ShardKey, key: int, delivery: int, *, loan: bool = False) -> str:
    """A receipt handle identifies one delivery of one message of one shard.

    It is plain base64, like those of SQS: AWS's extended client cuts a handle at its last hyphen. Every release reads
    both alphabets, so this needs no cluster version. ``loan`` sets the last bit, which releases without loans refuse.
    """
    queue_id, number = _numbers_of(shard)
    checksum = crc32(_HANDLE.pack(queue_id, number, key, delivery), loan)
    packed = _CHECKED_HANDLE.pack(queue_id, number, key, delivery, checksum, loan)
    return binascii.b2a_base64(packed, newline=False).decode()


def is_of_loan(handle: str) -> bool:
    """For a valid handle. "B" is the digit 1 of base64."""
    return handle[-1] == "B"


def decode_handle(handle: str) -> tuple[ShardKey, int, int] | None:
    """(shard, key, delivery), or None if ``encode_handle`` did not make the handle."""
    if len(handle) != HANDLE_LENGTH:
        return None
    try:
        raw = binascii.a2b_base64(handle.encode("ascii").translate(_TO_PLAIN_BASE64), strict_mode=True)
        queue_id, number, key, delivery, checksum, loan = _CHECKED_HANDLE.unpack(raw)
    except (ValueError, struct.error):
        return None
    if loan > 1 or crc32(raw[: _HANDLE.size], loan) != checksum:
        return None
    return _shard_key(queue_id, number), key, delivery
