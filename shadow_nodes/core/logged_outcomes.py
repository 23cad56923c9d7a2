"""The outcomes of operations, kept beside the log for people who read it (shadowq/protocol/log_pages.py).

Model: outcomes are collected in memory, in chunks, and written with the next checkpoint. They are kept as long as the
log entries that they belong to. After a crash, replaying the log produces them again.
Invariant: no chunk has entries from both sides of a checkpoint, so log and outcomes can be trimmed at the same place.
"""

from collections.abc import Iterable
from functools import lru_cache

import msgspec

from shadowq.protocol.commands import (
    Bars,
    Batch,
    Command,
    Entry,
    Exported,
    Items,
    Outdated,
    Readiness,
    Recalled,
    Refusal,
    Refused,
    Result,
    Statuses,
)
from shadowq.protocol.history import NO_IDENTITY, OF_ENTRY, Fate, Happened, Identity
from shadowq.protocol.limits import KIB
from shadowq.protocol.log_pages import EntryOutcomes, Given, OperationOutcome

OUTCOME_CHUNK_BYTES = 32 * KIB
"""A chunk can only be decoded as a whole, which takes about a millisecond."""
OUTCOME_BYTES_MAX = 512 * KIB
"""A shard with this many bytes of outcomes is checkpointed, which frees their memory."""
CHUNKS_CACHED_MAX = 4
"""Consecutive steps of a search meet the same chunk."""
ARRIVAL = msgspec.msgpack.encode((Fate.ARRIVED, 0, NO_IDENTITY, ""))[:2]
"""Each event of an arrival begins with these bytes."""

Chunk = tuple[int, bytes]
"""(seq of its last entry, msgpack list of EntryOutcomes)."""

_encoder = msgspec.msgpack.Encoder()
_decode = msgspec.msgpack.Decoder(list[EntryOutcomes]).decode
_decode_shallowly = msgspec.msgpack.Decoder(list[tuple[int, list[tuple[int, msgspec.Raw]]]]).decode


class Outcomes:
    def __init__(self) -> None:
        self._chunks: list[Chunk] = []
        self._open = bytearray()
        self._open_entries = 0
        self._open_seq = 0
        self._size_bytes = 0
        self._writing: list[Chunk] = []
        self.first_seq = 0
        """The store has the outcomes of all entries before this one."""

    @property
    def size_bytes(self) -> int:
        """The bytes that the next checkpoint will write."""
        return self._size_bytes + len(self._open)

    def add(
        self,
        entry: Entry,
        results: list[Result | None],
        extra_outcomes: list[tuple[Command, OperationOutcome]],
        happened: Happened | None = None,
    ) -> None:
        """Adds the results of applying an entry.

        ``extra_outcomes`` replace the results of their commands, since they say more.
        """
        if not (extra_outcomes or (happened and happened.events)) and results.count(None) == len(results):
            return
        found = {index: _compact(result) for index, result in enumerate(results) if result is not None}
        for command, outcome in extra_outcomes:
            found[next(i for i, one in enumerate(entry.operations) if one.command is command)] = outcome
        if happened is not None:
            found[OF_ENTRY] = happened
        self.append((entry.seq, sorted(found.items())))

    def append(self, outcomes: EntryOutcomes) -> None:
        _encoder.encode_into(outcomes, self._open, -1)
        self._open_entries += 1
        self._open_seq = outcomes[0]
        if len(self._open) >= OUTCOME_CHUNK_BYTES:
            self._close()

    def _close(self) -> None:
        if self._open_entries:
            self._chunks.append((self._open_seq, self._open_chunk()))
            self._size_bytes += len(self._open)
            self._open = bytearray()
            self._open_entries = 0

    def _open_chunk(self) -> bytes:
        return b"\xdd" + self._open_entries.to_bytes(4, "big") + bytes(self._open)

    def take(self) -> list[Chunk]:
        """Returns all chunks for a checkpoint. ``chunks`` includes them until the checkpoint is ``written``."""
        self._close()
        self._writing, self._chunks = self._chunks, []
        self._size_bytes = 0
        return self._writing

    def written(self) -> None:
        self.first_seq = self._writing[-1][0] + 1 if self._writing else self.first_seq
        self._writing = []

    def chunks(self, after_seq: int, up_to_seq: int) -> list[bytes]:
        """As ``Store.read_outcomes``, for the chunks that are not in the store yet."""
        closed = [one for one in (*self._writing, *self._chunks) if one[0] > after_seq]
        chunks = [data for _, data in closed] + ([self._open_chunk()] if self._open_entries else [])
        return chunks[: sum(seq < up_to_seq for seq, _ in closed) + 1]


def outcomes_between(chunks: Iterable[bytes], after_seq: int, up_to_seq: int) -> list[EntryOutcomes]:
    """The outcomes of entries with after_seq < seq <= up_to_seq. Raises msgspec.MsgspecError."""
    return [item for data in chunks for item in _decode(data) if after_seq < item[0] <= up_to_seq]


def chunks_of(entries: Iterable[EntryOutcomes]) -> list[Chunk]:
    outcomes = Outcomes()
    for one in entries:
        outcomes.append(one)
    return outcomes.take()


def first_happened(chunks: Iterable[bytes], after_seq: int) -> Happened | None:
    """Look only at the first entry after this one that has outcomes."""
    for data in chunks:
        for seq, outcomes in _decode(data):
            if seq > after_seq:
                return outcomes[0][1] if isinstance(outcomes[0][1], Happened) else None
    return None


def identities_in(chunk: bytes) -> set[Identity]:
    """Return the ids of the messages that have an event. Raises msgspec.MsgspecError."""
    firsts = (outcomes[0][1] for _, outcomes in _decode(chunk))
    return {event[2] for one in firsts if isinstance(one, Happened) for event in one.events}


@lru_cache(maxsize=CHUNKS_CACHED_MAX)
def without_arrivals(chunk: bytes) -> frozenset[int]:
    """Return the seqs of entries whose events show that they brought no message. Raises msgspec.MsgspecError."""
    firsts = ((seq, *outcomes[0]) for seq, outcomes in _decode_shallowly(chunk))
    return frozenset(seq for seq, index, data in firsts if index == OF_ENTRY and ARRIVAL not in bytes(data))


def _compact(result: Result) -> OperationOutcome:
    if isinstance(result, Batch):
        return Given([(one.key, one.delivery, one.message_id) for one in result.messages])
    if isinstance(result, Exported):
        return Given([(one.number, 0, one.message_id) for one in result.messages])
    if isinstance(result, Statuses):  # results of tasks are as private as bodies
        return Items([None] * len(result.found))
    if isinstance(result, Recalled | Bars):
        return Items([])
    if isinstance(result, Outdated):
        return Refused(Refusal.OUTDATED)
    assert not isinstance(result, Readiness), "only owners answer so"
    return result
