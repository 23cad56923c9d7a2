"""The log that a replica keeps after applying it, for other nodes to copy and for people to read.

Model: each checkpoint ends a piece of the log. The oldest pieces go when the log is too long or the disk nearly full.
A large piece is split first. Entries also go when they have expired. The outcomes of their operations go with them.
Invariant: no entry after the last checkpoint is trimmed. One that a copy or a hold needs goes only to free disk space.
"""

import math
from bisect import bisect_left
from collections import deque
from itertools import pairwise

import msgspec

from shadow_nodes.core.log_index import LogIndex
from shadow_nodes.core.logged_outcomes import Outcomes
from shadow_nodes.core.store_interface import LogEntry, ReplicaRecord, Store
from shadow_nodes.core.write_buffer import WriteBuffer
from shadowq.protocol.commands import Entry, ShardKey, decode_entry
from shadowq.protocol.errors import DamagedError, ProtocolError
from shadowq.protocol.history import Earlier
from shadowq.protocol.limits import KIB
from shadowq.protocol.node_messages import LOG_START, Position

COPY_BYTES_MAX = 256 * KIB
"""Entries copied between nodes in one step. 4 MiB would block a node's event loop for 100 ms."""
LOG_PIECES = 256
"""A log of --log-retained-bytes is trimmed in about so many pieces, however often the shard has a checkpoint."""
LONG_LOG_PIECES = 64
"""A longer log has fewer and larger pieces, so that they take little memory."""
PIECES_PER_SHARE_MIN = 16
"""An oldest piece that is a larger part of the log's share is split before it goes, unless it is short."""
SHORT_LOG_BYTES_MAX = 64 * KIB
"""Log bytes that a shard may keep after a checkpoint while the disk is nearly full. A node may have many shards."""


class RetainedLog:
    def __init__(self, shard: ShardKey, store: Store, writes: WriteBuffer, bytes_max: int) -> None:
        self._shard, self._store, self._writes, self._bytes_max = shard, store, writes, bytes_max
        self.share_bytes = bytes_max
        """So much of the log may stay: see history_retention.py."""
        self.was_cut = False
        """The log has lost entries for another reason than their age."""
        self.expired_seq = 0
        """The log up to here goes as soon as a checkpoint covers it."""
        self.needed_after: int | None = None
        """Other nodes' copies need, or may soon need, the log after this seq: see Copies.keep_log."""
        self.held_after: int | None = None
        """An undo or a replay needs the log after this seq: see history_holds.py."""

    def load(self, record: ReplicaRecord) -> LogIndex:
        """Begins anew with the store's log. Returns its index, which the replica appends to and this class trims."""
        firsts = self._store.log_epochs(self._shard) if record.last != LOG_START else []
        self._log = LogIndex(record.log_start, record.last, firsts)
        self._pieces: deque[tuple[Position, int]] = deque()
        """(checkpoint, bytes of the log since the one before), for each checkpoint whose log is kept."""
        self.size_bytes = 0
        for seq, size_bytes in self._store.log_sizes(self._shard, record.log_start.seq, record.checkpoint.seq):
            self._count(self._log.at(seq), size_bytes)
        self.may_lack = record.log_start != LOG_START
        """Other replicas may have history from before this log's start."""
        self.outcomes = Outcomes()
        self.outcomes.first_seq = record.checkpoint.seq + 1
        return self._log

    def _is_one_piece(self, size_bytes: int) -> bool:
        return size_bytes < max(
            min(self._bytes_max, self.share_bytes) // LOG_PIECES, self.size_bytes // LONG_LOG_PIECES
        )

    def _count(self, end: Position, size_bytes: int, *, merges: bool = True) -> None:
        pieces = self._pieces
        self.size_bytes += size_bytes
        if pieces and merges and self._is_one_piece(pieces[-1][1] + size_bytes):
            size_bytes += pieces.pop()[1]
        pieces.append((end, size_bytes))

    def prepend(self, earlier: Earlier) -> None:
        """The store has got these entries."""
        end, size_bytes = self._log.start, sum(len(one.data) for one in earlier.entries)
        self.size_bytes += size_bytes
        if self._pieces and self._is_one_piece(self._pieces[0][1] + size_bytes):
            end, first_bytes = self._pieces.popleft()
            size_bytes += first_bytes
        self._pieces.appendleft((end, size_bytes))
        self._log.prepend(earlier.start, earlier.entries)
        self.may_lack &= earlier.start != LOG_START

    @property
    def has_room(self) -> bool:
        return self.size_bytes < self.share_bytes or (
            self.held_after is not None and self.held_after < self._log.start.seq
        )

    @property
    def _kept_after(self) -> float:
        return min((seq for seq in (self.needed_after, self.held_after) if seq is not None), default=math.inf)

    def may_go(self, seq: int) -> bool:
        """Return whether no copy and no hold needs the entries up to this one."""
        return seq <= self._kept_after

    def is_far(self, after_seq: int) -> bool:
        """Return whether a replica that lacks the entries after this one is quicker with a snapshot."""
        if self.size_bytes <= self._bytes_max or (self.needed_after is not None and after_seq >= self.needed_after):
            return False
        whole = [size_bytes for end, size_bytes in self._pieces if end.seq > after_seq][1:]
        return sum(whole) > self._bytes_max

    def add_piece(self, checkpoint: Position, size_bytes: int, *, frees_space: bool) -> None:
        """A checkpoint is made. For ``frees_space``, see ``trim_log`` of ``make_checkpoint``."""
        self._count(checkpoint, size_bytes, merges=not frees_space)
        self.trim(checkpoint, 0 if frees_space and size_bytes > SHORT_LOG_BYTES_MAX else 1, forced=frees_space)

    def trim(self, checkpoint: Position, kept: int = 1, *, forced: bool = False, unsaved_bytes: int = 0) -> None:
        """``kept``: so many of the log's pieces between checkpoints stay in any case.

        ``forced``: the others go even if the log is short, or a copy needs them.
        ``unsaved_bytes``: so much of the share is taken by entries after the checkpoint.
        """
        while len(self._pieces) > kept and (forced or self.size_bytes + unsaved_bytes > self.share_bytes):
            if not forced and self.may_go(self._log.start.seq + 1) and self._split_oldest():
                continue
            if not (forced or self.may_go(self._pieces[0][0].seq)):
                break
            position, size = self._pieces.popleft()
            self.size_bytes -= size
            self.was_cut, self.may_lack = True, False
            self._writes.pending().trim = position
            self._log.trim(position)
        expired_seq = int(min(self.expired_seq, checkpoint.seq, self._kept_after))
        if expired_seq > self._log.start.seq:
            self._writes.pending().trim = position = self._log.at(expired_seq)
            self._log.trim(position)
            self._pieces = deque(piece for piece in self._pieces if piece[0].seq > expired_seq)
            self.size_bytes = sum(size for _, size in self._pieces)

    def _split_oldest(self) -> bool:
        """Halve the oldest piece if it is large, and return whether it was. Some stores only estimate the halves."""
        start_seq, (end, size_bytes) = self._log.start.seq, self._pieces[0]
        seqs = start_seq, (start_seq + end.seq) // 2, end.seq
        is_large = size_bytes > max(SHORT_LOG_BYTES_MAX, self.share_bytes // PIECES_PER_SHARE_MIN)
        if not is_large or seqs[1] == start_seq or self._writes.on_disk(end.seq) < end.seq:
            return False
        try:
            older, newer = (sum(size for _, size in self._store.log_sizes(self._shard, *one)) for one in pairwise(seqs))
        except DamagedError:
            return False
        older_bytes = size_bytes * older // max(1, older + newer)
        self._pieces[0] = end, size_bytes - older_bytes
        self._pieces.appendleft((self._log.at(seqs[1]), older_bytes))
        return True

    def read(self, after_seq: int, durable_seq: int) -> list[LogEntry]:
        return self._store.read_log(self._shard, after_seq, durable_seq, COPY_BYTES_MAX)

    def chunks(self, after_seq: int, up_to_seq: int) -> list[bytes]:
        """Return the chunks with the outcomes of these entries, and perhaps others. Raises DamagedError."""
        stored = self._store.read_outcomes(self._shard, after_seq, up_to_seq)
        is_all = stored and up_to_seq < self.outcomes.first_seq
        return stored if is_all else stored + self.outcomes.chunks(after_seq, up_to_seq)

    def entry_ms(self, seq: int) -> int:
        return checked_entry(self._store.read_log(self._shard, seq - 1, seq, 1)[0].data).unix_ms

    def seq_before(self, time_ms: int, durable_seq: int) -> int:
        """The seq before the first entry of this time or later, found by binary search."""
        seqs = range(self._log.start.seq + 1, durable_seq + 1)
        if seqs and self.entry_ms(seqs[0]) >= time_ms:
            return self._log.start.seq
        return self._log.start.seq + bisect_left(seqs, time_ms, key=self.entry_ms)


def checked_entry(data: bytes) -> Entry:
    try:
        return decode_entry(data)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"not an entry: {error}") from error
