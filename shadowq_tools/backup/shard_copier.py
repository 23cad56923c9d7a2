"""Brings the copy of one shard up to date: by the log after it, or else by a new snapshot.

Model: the shard's owner says how far the log is committed, and which nodes have that (a mark). Any of them will do.
Most shards have little to copy. So all get a *brief* attempt first, many at once, in which long answers are cut off.
Invariants: a former backup's copy is continued only if a node has its very last entry. So one copy never mixes two
histories, although disks may have been set back since. Memory holds a few chunks, however deep the queue is.
A copy holds the messages of its first snapshot and all later ones. So that snapshot, and every entry of its log, lies
within the queue's history: what has left the history before a backup began is not in that backup.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from io import BytesIO
from typing import TypeVar

from msgspec.structs import replace

from distribution_manager.admin.backup_messages import BRIEF_BYTES_MAX, LOG_BEGINS_LATER, SNAPSHOTS_MAX, Mark, decode
from shadow_nodes.core.machine.checkpoints.rows import Kind, decode_header, decode_session, encode
from shadowq.admin import routes
from shadowq.admin.backup import CopyQuery, MarkQuery
from shadowq.client.admin import AdminClient, ClusterError
from shadowq.client.backoff import Backoff
from shadowq.net.copy_stream import (
    BrokenStreamError,
    SnapshotEnd,
    SnapshotHead,
    SnapshotRows,
    read_part_from,
    unpack_log,
    unpack_snapshot,
)
from shadowq.protocol.commands import ShardKey, decode_entry
from shadowq.protocol.copies import LogEntry, Row
from shadowq.protocol.limits import CHECKPOINT_LOG_BYTES_MAX, KIB
from shadowq.protocol.node_messages import LOG_START, Position
from shadowq_tools.backup.manifest import LogPiece, ShardCopy, Snapshot
from shadowq_tools.backup.repository import Writer
from shadowq_tools.backup.work import Work

CHUNK_BYTES = 512 * KIB
"""On average."""
CHUNK_BYTES_MAX = 4 * CHUNK_BYTES
ROW_BYTES = 16
"""What a row takes besides its value."""
SMALL_PIECE_BYTES = 32 * KIB
"""A smaller last piece is written again with the next entries. Or a quiet queue would get an object per backup."""
LOG_BYTES_MIN = 2 * CHECKPOINT_LOG_BYTES_MAX
"""A shorter log is not worth a new snapshot: the node's checkpoint is usually up to half as far behind."""
ATTEMPTS_MAX = 3
BACKOFF = Backoff(2, 4)
WRITE_POLLS_MAX = 100
WRITE_POLL_SECONDS = 0.05
"""A node sends an entry only once it has written it."""
CHECKPOINT_POLLS_MAX = 8
CHECKPOINT_BACKOFF = Backoff(0.05, 2)
"""A node makes a checkpoint soon after each request for a snapshot."""

T = TypeVar("T")
_snapshot_slots = threading.Semaphore(SNAPSHOTS_MAX)
Read = Callable[[int], bytes]


class _DeletedError(Exception):
    """The queue is gone."""


class ShardCopier:
    """``copy``: what there is of the shard so far; None: nothing. A failure adds nothing to it.

    ``from_start``: without a copy, try the whole log first. It lets a young queue be restored to any time.
    ``survivors``: ask no owner, but the replica that has committed most.
    """

    def __init__(
        self,
        admin: AdminClient,
        writer: Writer,
        work: Work,
        shard: ShardKey,
        *,
        copy: ShardCopy | None,
        from_start: bool,
        survivors: bool = False,
    ) -> None:
        self.shard = shard
        self.copy = copy
        self.deleted = False
        self.failure = ""
        self.took_snapshot = False
        """In the last ``catch_up``."""
        self._admin = admin
        self._writer = writer
        self._work = work
        self._from_start = from_start
        self._survivors = survivors
        self._is_first = True
        self._attempt = 0
        self._is_brief = False

    def catch_up_briefly(self, mark: Mark) -> bool:
        """Returns False if the shard needs ``catch_up``. Raises what that does."""
        self._work.advance()
        self.took_snapshot, self._attempt, self._is_brief = False, 0, True
        with suppress(ClusterError, BrokenStreamError, _DeletedError):
            self.copy, self._is_first = self._caught_up(mark), False
            self._work.advance(1)
            return True
        self._admin.call(routes.HEALTH())
        return False

    def catch_up(self) -> None:
        """Raises BackupError, and ClusterError if no manager answers. Other failures concern only this shard."""
        self.took_snapshot = self._is_brief = False
        for attempt in range(0 if self.failure else ATTEMPTS_MAX):
            self._work.advance()
            time.sleep(BACKOFF.after(attempt) if attempt else 0)
            self._attempt, self.failure = attempt, ""
            try:
                self.copy, self._is_first = self._caught_up(self._mark()), False
            except _DeletedError:
                self.deleted = True
            except (ClusterError, BrokenStreamError) as error:
                self.failure = str(error)
                continue
            break
        if self.failure:
            self._admin.call(routes.HEALTH())
        self._work.advance(1)

    def _caught_up(self, mark: Mark) -> ShardCopy:
        if self._survivors and not mark.seq:
            if self.copy is not None and self.copy.last.seq:
                raise ClusterError("no replica is left")
            return ShardCopy([Snapshot()], copied_ms=mark.unix_ms)
        if self.copy is not None and self._is_first:
            self.copy = self._after(self.copy, mark.ended_seq)
        copy = self.copy or (ShardCopy([Snapshot()]) if self._from_start and not mark.ended_seq else None)
        if copy is not None and self._is_first and not self._has_history(mark, copy.last):
            copy = None
        copy = copy and self._continued(copy, mark)
        if copy is not None and not (self._is_first and _needs_snapshot(copy, mark)):
            return copy
        node = mark.nodes[0]
        with nullcontext() if self._is_brief else _snapshot_slots:
            # An erasure removes statuses in steps, so only a checkpoint from after the mark is sure to lack them.
            snapshot = self._snapshot_since(node, mark.seq if mark.ended_seq and copy is None else 0)
        mark = self._mark()
        mark = replace(mark, nodes=list(dict.fromkeys([node, *mark.nodes])))  # that one keeps its log for us
        self.took_snapshot |= snapshot.checkpoint != LOG_START
        if copy is not None and snapshot.checkpoint.seq > copy.snapshots[-1].checkpoint.seq:
            copy = self._continued(replace(copy, snapshots=[*copy.snapshots, snapshot]), mark)
        copy = copy or self._continued(ShardCopy([snapshot], last=snapshot.checkpoint), mark)
        if copy is None:
            raise ClusterError(f"node {node} keeps no log after its snapshot, as if its disk were nearly full")
        return copy

    def _download(self, query: CopyQuery, take: Callable[[Callable[[int], bytes]], T]) -> T:
        download = partial(self._admin.download, routes.BACKUP_COPY.path)
        if self._is_brief:
            return take(BytesIO(download({**query, "brief": "1"}, lambda read: read(BRIEF_BYTES_MAX))).read)
        return download(dict(query), take)

    def _mark(self) -> Mark:
        """Each attempt begins with another node."""
        query: MarkQuery = {"shard": self.shard, "survivors": "1"} if self._survivors else {"shard": self.shard}
        mark = decode(self._admin.call(routes.BACKUP_MARK(query)), Mark)
        if mark.deleted:
            raise _DeletedError
        first = self._attempt % max(1, len(mark.nodes))
        return replace(mark, nodes=mark.nodes[first:] + mark.nodes[:first])

    # --- the log ---------------------------------------------------------------------------------------------------

    def _after(self, copy: ShardCopy, ended_seq: int) -> ShardCopy | None:
        """Return a former backup's copy without the entries up to this one, or None if it needs them."""
        seq = copy.snapshots[0].checkpoint.seq
        if seq < ended_seq:
            return None
        if not copy.log or copy.log[0].first_seq > ended_seq:
            return copy
        entries = [one for one in self._writer.repository.entries(copy.log[0]) if one.seq > seq]
        return replace(copy, log=[*self._store_pieces(entries), *copy.log[1:]])

    def _has_history(self, mark: Mark, last: Position) -> bool:
        if last in (LOG_START, mark.last):
            return True
        entries = self._log_after(mark, last.seq - 1) if last.seq <= mark.seq else None
        return entries is not None and _position(entries[0]) == last

    def _continued(self, copy: ShardCopy, mark: Mark) -> ShardCopy | None:
        """The copy with the log up to the mark. None: no node has that part any more."""
        log, last = list(copy.log), copy.last
        while last.seq < mark.seq:
            entries = self._log_after(mark, last.seq)
            if entries is None:
                return None
            last = _position(entries[-1])
            if log and log[-1].size_bytes < SMALL_PIECE_BYTES:
                entries = self._writer.repository.entries(log.pop()) + entries
            log += self._store_pieces(entries)
        copy = replace(copy, log=log, last=last, erased_seq=mark.erased_seq)
        return replace(copy, messages=mark.messages, copied_ms=mark.unix_ms)

    def _log_after(self, mark: Mark, seq: int) -> list[LogEntry] | None:
        """At least one entry, and some megabytes at most. None: all logs begin later.

        The last attempt passes over nodes that fail: the only log that still has this part may be damaged.
        """
        failures = 0
        for node in mark.nodes:
            query: CopyQuery = {"shard": self.shard, "node": node, "after": str(seq)}
            try:
                for _ in range(WRITE_POLLS_MAX):
                    if entries := self._download(query, partial(_read_log, seq)):
                        return entries
                    time.sleep(WRITE_POLL_SECONDS)
                raise ClusterError(f"node {node} does not write its log")
            except (ClusterError, BrokenStreamError) as error:
                failures += str(error) != LOG_BEGINS_LATER
                if failures == (len(mark.nodes) if self._attempt == ATTEMPTS_MAX - 1 else 1):
                    raise
        return None

    def _store_pieces(self, entries: list[LogEntry]) -> Iterator[LogPiece]:
        start = size_bytes = 0
        for end, entry in enumerate(entries, 1):
            size_bytes += len(entry.data)
            if size_bytes >= CHUNK_BYTES or end == len(entries):
                some = entries[start:end]
                newest_ms = max(decode_entry(item.data).unix_ms for item in some)
                yield LogPiece(self._writer.add(some), some[0].seq, entry.seq, size_bytes, newest_ms)
                self._work.advance(0, size_bytes)
                start, size_bytes = end, 0

    # --- snapshots -------------------------------------------------------------------------------------------------

    def _snapshot_since(self, node: str, seq: int) -> Snapshot:
        for poll in range(1, CHECKPOINT_POLLS_MAX + 1):
            if snapshot := self._download({"shard": self.shard, "node": node}, partial(self._take_snapshot, seq)):
                return snapshot
            self._work.advance()
            time.sleep(CHECKPOINT_BACKOFF.after(poll))
        raise ClusterError(
            f"node {node} makes no checkpoint, and its last one may have messages whose history has ended"
        )

    def _take_snapshot(self, least_seq: int, read: Read) -> Snapshot | None:
        """Return None if its checkpoint is before this entry."""
        head = unpack_snapshot(read_part_from(read))
        if not isinstance(head, SnapshotHead) or head.shard != self.shard:
            raise BrokenStreamError(f"not the header of a snapshot of {self.shard}")
        if head.checkpoint.seq < least_seq:
            return None
        chunks, total_bytes, taken_ms = list[str](), 0, 0
        for rows, size_bytes in in_stable_chunks(map(_without_results, _read_rows(read))):
            if not chunks:
                header = decode_header(rows[0][2])
                taken_ms = header.now_ms + header.unix_offset_ms
            chunks.append(self._writer.add(rows))
            total_bytes += size_bytes
            self._work.advance(0, size_bytes)
        return Snapshot(head.checkpoint, chunks, total_bytes, taken_ms)


def in_stable_chunks(rows: Iterable[Row]) -> Iterator[tuple[list[Row], int]]:
    """Chunks with their sizes. A row's own key and size say whether it ends one, so changes elsewhere move no end."""
    chunk: list[Row] = []
    size_bytes = 0
    for row in rows:
        chunk.append(row)
        row_bytes = ROW_BYTES + len(row[2])
        size_bytes += row_bytes
        scattered = ((row[1] + 1) * 0x9E3779B97F4A7C15) % (1 << 64)  # Fibonacci hashing
        if scattered * CHUNK_BYTES >> 64 < row_bytes or size_bytes >= CHUNK_BYTES_MAX:
            yield chunk, size_bytes
            chunk, size_bytes = [], 0
    if chunk:
        yield chunk, size_bytes


def _read_rows(read: Read) -> Iterator[Row]:
    count = 0
    while isinstance(part := unpack_snapshot(read_part_from(read)), SnapshotRows):
        count += len(part.rows)
        yield from part.rows
    if part != SnapshotEnd(count):
        raise BrokenStreamError(f"the snapshot does not end after its {count} rows")


def _without_results(row: Row) -> Row:
    """Results that a session keeps for retries can have deleted messages. Nobody retries at a restored shard."""
    kind, key, value = row
    if kind != Kind.SESSION:
        return row
    session = decode_session(value)
    return kind, key, encode(replace(session, results=[(counter, None) for counter, _ in session.results]))


def _read_log(after_seq: int, read: Read) -> list[LogEntry]:
    entries: list[LogEntry] = []
    while part := unpack_log(read_part_from(read), after_seq + len(entries)):
        entries += part
    return entries


def _needs_snapshot(copy: ShardCopy, mark: Mark) -> bool:
    """A snapshot gets a successor before it leaves the history, so that all times in between stay in reach."""
    newest, log_bytes = copy.snapshots[-1], sum(piece.size_bytes for piece in copy.log)
    return newest.checkpoint.seq < mark.aging_seq or log_bytes > max(LOG_BYTES_MIN, newest.size_bytes)


def _position(entry: LogEntry) -> Position:
    return Position(entry.epoch, entry.seq, entry.attempt)
