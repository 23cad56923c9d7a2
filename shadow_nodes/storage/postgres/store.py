"""A node's store in PostgreSQL.

Model: each write is one transaction (changes.py) that happens exactly once (database.py). Shards' records are also in
memory. A thread deletes garbage, a page at a time, and watches the database while the node is idle.
Invariants: the mark (mark.py) has counted a write before the write returns. After any error but a full disk, the store
refuses every call. Damage is noted in the database, and the next start puts the store aside.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from shadow_nodes.core.store_interface import LogEntry, ReplicaRecord, Row, RowLimit, ShardWrite, StoreIdentity
from shadow_nodes.storage.chunks import in_chunks
from shadow_nodes.storage.postgres import tables
from shadow_nodes.storage.postgres.changes import Catalog, Changes
from shadow_nodes.storage.postgres.connection import Connection, UnavailableError
from shadow_nodes.storage.postgres.database import Database
from shadow_nodes.storage.postgres.mark import Mark
from shadow_nodes.storage.postgres.tables import ENTRIES, KEY_END, KEY_MIN, OUTCOMES, KeyRange, Phase, Shard, scan
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.errors import CorruptError, NoRoomError, ShadowQError
from shadowq.protocol.node_messages import Position

POLL_SECONDS = 0.5
"""How often the store's size is read, and the mark is synced."""


class PostgresStore:
    """Implements store_interface.Store. opening.py makes one.

    ``mark_dir``: None while the store is a copy in the making. ``writes_min``: the count of its first transaction.
    """

    def __init__(
        self, database: Database, catalog: Catalog, mark_dir: Path | None, *, writes_min: int, size_bytes: int
    ) -> None:
        self.resources = ExitStack()
        """What is released when the store is closed."""
        self._database = database
        self._catalog = catalog
        self._mark_dir = mark_dir
        self._mark: Mark | None = None
        self._writes_min = writes_min
        self._size_bytes = size_bytes
        self._write_lock = threading.RLock()
        self._housekeeper: threading.Thread | None = None
        self._closed = threading.Event()
        self._failure: Exception | None = None

    @property
    def identity(self) -> StoreIdentity:
        return self._catalog.identity

    # --- writing ---------------------------------------------------------------------------------------------------

    def start_writing(self) -> None:
        """Makes this process the only writer. That fails if anybody has written since the catalog was read."""
        with self._write_lock, self._using():
            if self._housekeeper is not None:
                return
            changes = Changes(self._catalog)
            changes.set_identity(self.identity)
            self._database.write(changes.finish(), self._writes_min)
            if self._mark_dir is not None:
                self._mark = Mark(self._mark_dir, self._database.stamp.writes)
                self.resources.callback(self._mark.close)
            self._housekeeper = threading.Thread(target=self._keep_house, name="housekeeper", daemon=True)
            self._housekeeper.start()

    @contextmanager
    def _transaction(self) -> Iterator[Changes]:
        with self._write_lock, self._using():
            if self._housekeeper is None:
                self.start_writing()
            changes = Changes(self._catalog)
            yield changes
            self._database.write(changes.finish())
            changes.committed()
            if self._mark is not None:
                self._mark.write(self._database.stamp.writes)

    def write(self, writes: list[ShardWrite], identity: StoreIdentity | None = None) -> None:
        """Raises ValueError if a write does not fit its shard."""
        with self._transaction() as changes:
            for write in writes:
                changes.write(write)
            if identity is not None:
                changes.set_identity(identity)

    def stage(self, shard: ShardKey, number: int, checkpoint: Position, rows: list[Row]) -> None:
        with self._transaction() as changes:
            changes.stage(shard, number, checkpoint, rows)

    def unstage(self, shard: ShardKey, number: int) -> None:
        with self._transaction() as changes:
            changes.unstage(shard, number)

    def set_phase(self, phase: Phase) -> None:
        with self._transaction() as changes:
            changes.add("UPDATE shadowq.store SET phase = $1", phase.value)

    @property
    def next_write_is_long(self) -> bool:
        """Any write may have to wait for a failover."""
        return True

    # --- reading ---------------------------------------------------------------------------------------------------

    def read_records(self) -> list[ReplicaRecord]:
        with self._write_lock, self._using():
            return [shard.record for shard in self._catalog.shards.values()]

    def row_count(self) -> int:
        with self._using():
            return int(self._database.read(("SELECT coalesce(sum(row_count), 0) FROM shadowq.kinds", ()))[0][0])

    def log_epochs(self, shard: ShardKey) -> list[Position]:
        with self._using():
            return list(self._shard(shard).epochs)

    def read_log(self, shard: ShardKey, after_seq: int, up_to_seq: int, limit_bytes: int) -> list[LogEntry]:
        with self._using():
            with suppress(CorruptError):  # a write in another thread may have cut or trimmed the log meanwhile
                return self._read_log(self._shard(shard), after_seq, up_to_seq, limit_bytes)
            with self._write_lock:
                return self._read_log(self._shard(shard), after_seq, up_to_seq, limit_bytes)

    def _read_log(self, shard: Shard, after_seq: int, up_to_seq: int, limit_bytes: int) -> list[LogEntry]:
        record = shard.record
        seq, end = max(after_seq, record.log_start.seq) + 1, min(up_to_seq, record.last.seq) + 1
        entries: list[LogEntry] = []
        left_bytes = max(1, limit_bytes)
        while seq < end and left_bytes > 0:
            page = list(scan(self._database.read, shard.keys(ENTRIES, seq, end), bytes_max=left_bytes))
            if not page or page[-1][1] != seq + len(page) - 1:
                raise CorruptError(f"shard {record.shard}: the log lacks an entry after {seq - 1}")
            for _, _, value in page:
                entries.append(tables.decode(value, LogEntry, "a log entry"))
                left_bytes -= len(entries[-1].data)
            seq += len(page)
        return entries

    def read_outcomes(self, shard: ShardKey, after_seq: int, up_to_seq: int) -> list[bytes]:
        with self._using():
            found, read = self._shard(shard), self._database.read
            before = scan(read, found.keys(OUTCOMES, after_seq + 1, up_to_seq))
            last = scan(read, found.keys(OUTCOMES, max(after_seq + 1, up_to_seq)), rows_max=1)
            return [value for _, _, value in (*before, *last)]

    def read_rows(self, shard: ShardKey, limit: RowLimit | None = None) -> Iterable[Row]:
        with self._using():
            found = self._shard(shard)
            for kind in found.row_kinds:
                bytes_max = limit.bytes_max if limit is not None and limit.kind == kind else KEY_END
                yield from scan(self._database.read, found.keys(kind), bytes_max=bytes_max)

    def read_row(self, shard: ShardKey, kind: int, key: int) -> bytes | None:
        with self._using():
            rows = list(scan(self._database.read, self._shard(shard).keys(int(kind), key, key + 1)))
            return rows[0][2] if rows else None

    def _shard(self, shard: ShardKey) -> Shard:
        return self._catalog.shards.get(shard) or Shard(ReplicaRecord(shard), 0, [], {})

    def snapshot(self, shard: ShardKey, chunk_bytes: int) -> tuple[ReplicaRecord, Iterator[list[Row]]]:
        """Raises KeyError if the store does not have the shard."""
        with self._write_lock:
            found = self._catalog.shards[shard]
            with self._using():
                connection = self._database.begin_snapshot()
        chunks = in_chunks(self._snapshot_rows(connection, found), chunk_bytes)
        weakref.finalize(chunks, connection.close)  # for a caller that takes no chunk
        return found.record, chunks

    def _snapshot_rows(self, connection: Connection, shard: Shard) -> Iterator[Row]:
        """Counts the rows, so that no other node copies a replica from which one has vanished."""
        with closing(connection), self._using():
            try:
                for kind in shard.row_kinds:
                    count = _count(connection, KeyRange(shard.space, kind, KEY_MIN, shard.floors[kind]))
                    for row in scan(lambda statement: connection.run([statement])[0], shard.keys(kind)):
                        count += 1
                        yield row
                    sql = "SELECT row_count FROM shadowq.kinds WHERE space = $1 AND kind = $2"
                    if connection.query(sql, shard.space, kind) != [(count,)]:
                        raise CorruptError(f"shard {shard.record.shard}: rows of kind {kind} are missing or added")
            except UnavailableError as error:
                raise ConnectionResetError(f"the snapshot was interrupted: {error}") from error

    # --- space -----------------------------------------------------------------------------------------------------

    @property
    def has_space_to_reclaim(self) -> bool:
        return bool(self._catalog.garbage)

    def reclaim_space(self) -> bool:
        with self._write_lock, self._using():
            ranges = self._catalog.garbage
            if ranges:
                place = next(iter(ranges))
                garbage = ranges[place] = ranges.pop(place)  # they take turns: a deep queue holds up no log
                page = tables.select_page("max(key)", garbage, tables.PAGE_ROWS_MAX, tables.PAGE_BYTES_MAX)
                last = self._database.poll(page)[0][0]
                if last is None and garbage.end < KEY_END:
                    del ranges[place]
                else:
                    with self._transaction() as changes:
                        changes.reclaim(garbage, garbage.end if last is None else last + 1)
            return True

    def size_bytes(self) -> int:
        """Of the values that are not deleted yet. The database's files are larger by what waits for a vacuum."""
        return self._size_bytes

    def reusable_bytes(self) -> int:
        """The node asks every second. So it learns of a failure that only the housekeeper has met."""
        with self._using():
            return 0

    def make_reserve(self) -> None:
        """The database's disk is not ours."""

    def _keep_house(self) -> None:
        """After each step of reclaiming it rests as long, so that writes have at least half of the time."""
        rest_s, polled_s = POLL_SECONDS, 0.0
        while not self._closed.wait(rest_s) and self._failure is None:
            rest_s = POLL_SECONDS
            with suppress(Exception), self._using():  # which keeps the error for the node's next call
                if time.monotonic() - polled_s >= POLL_SECONDS:
                    polled_s = time.monotonic()
                    self._poll()
                with self._write_lock:
                    began_s = time.monotonic()
                    if self.reclaim_space() and self.has_space_to_reclaim:
                        rest_s = min(POLL_SECONDS, time.monotonic() - began_s)

    def _poll(self) -> None:
        if self._mark is not None:
            self._mark.sync()
        with self._write_lock, self._using():
            self._size_bytes, timeline = self._database.poll(("SELECT size_bytes, timeline FROM shadowq.store", ()))[0]
            if timeline != self._database.timeline:
                self.write([])  # the next start then knows that this timeline lacks nothing

    # --- errors, and the end ---------------------------------------------------------------------------------------

    @contextmanager
    def _using(self) -> Iterator[None]:
        if self._closed.is_set():
            raise OSError("the store is closed")
        if isinstance(self._failure, CorruptError):
            raise CorruptError(str(self._failure))
        if self._failure is not None:
            raise OSError(f"the store cannot be used any more: {self._failure}")
        try:
            yield
        except (NoRoomError, ConnectionResetError):
            raise
        except Exception as error:
            if self._failure is None:
                self._failure = error
                self._database.stop_waiting()
                if isinstance(error, CorruptError):
                    self._condemn(str(error))
            raise

    def _condemn(self, reason: str) -> None:
        """If this fails, the next process finds the damage again."""
        with self._write_lock, suppress(OSError, ShadowQError):
            if not self._closed.is_set():
                self._database.write([("UPDATE shadowq.store SET damage = $1", (reason,))])

    def close(self) -> None:
        self._closed.set()
        self._database.stop_waiting()
        if self._housekeeper is not None:
            self._housekeeper.join()
        with self._write_lock:
            self.resources.close()


def _count(connection: Connection, keys: KeyRange) -> int:
    """By pages, since no statement may take long."""
    total = 0
    while keys.first < keys.end:
        count, last = connection.run([tables.select_page("count(*), max(key)", keys, tables.PAGE_ROWS_MAX, KEY_END)])[
            0
        ][0]
        total, keys = total + count, keys._replace(first=last + 1 if count else keys.end)
    return total
