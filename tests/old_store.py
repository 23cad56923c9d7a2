"""Writes stores of format 2, as releases up to 0.5 did. The product only reads them."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from unittest.mock import patch

from msgspec.structs import asdict, replace

from shadow_nodes.core.store_interface import LogEntry, ReplicaRecord, Row, ShardWrite, StoreIdentity
from shadow_nodes.storage.chunks import by_kind, in_chunks
from shadow_nodes.storage.data_directory import DirectoryLock
from shadow_nodes.storage.database import sqlite_files, transaction
from shadow_nodes.storage.database.tables import seal
from shadow_nodes.storage.database.transaction import StoreTransaction
from shadow_nodes.storage.old_formats.log_in_database import SPAN_HEAD, LogInDatabaseStore, Span, log_crc
from shadow_nodes.storage.transitions import after_write
from shadow_nodes.storage.write_buffer import Unfolded


class OldStore(LogInDatabaseStore):
    """Each write is one transaction of today's database, so tests of that use it, too.

    It cuts no log, erases no entries, and puts all of them into spans. test_prerelease.py has logs with tails.
    """

    def __init__(self, path_dir: Path | str, lock: DirectoryLock | None = None) -> None:
        with patch.object(sqlite_files, "FORMAT_VERSION", self.format_version):
            super().__init__(path_dir, lock)

    def write(self, writes: list[ShardWrite], identity: StoreIdentity | None = None) -> None:
        logs: dict[str, list[Span]] = {}

        def change(changing: StoreTransaction) -> None:
            logs.clear()
            logs.update(self._logs)
            changing.meta = replace(changing.meta, **asdict(identity or self.identity))
            for write in writes:
                kept = [] if write.erase or write.install is not None else logs.get(write.shard, [])
                self._project(changing, write)
                logs[write.shard] = kept + list(self._insert(changing, write))
            changing.finish(reclaims=True)

        with patch.object(transaction, "packed", lambda rows, *_, **__: rows):
            self._write_with_reserve(change)
        starts = {record.shard: record.log_start.seq for record in self.read_records()}
        self._logs = {shard: [span for span in logs[shard] if span.end_seq > seq] for shard, seq in starts.items()}

    def _project(self, changing: StoreTransaction, write: ShardWrite) -> None:
        assert write.cut_after is None
        state, rows = changing._state(write.shard), Unfolded(erased=write.erase)
        before, staged = state.record if state else ReplicaRecord(write.shard), None
        if write.install is not None:
            rows.install, staged = write.install, self.staged_position(write.shard, write.install)
        if write.checkpoint is not None:
            rows.add(write.checkpoint, by_kind(write.checkpoint.changes.ready_puts))
        changing.project(write.shard, None if write.erase else after_write(before, write, None, staged), rows, None)

    def _insert(self, changing: StoreTransaction, write: ShardWrite) -> Iterator[Span]:
        for (epoch, attempt), group in groupby(write.entries, key=lambda entry: (entry.epoch, entry.attempt)):
            space, entries = changing._state(write.shard).space, list(group)
            span = Span(entries[0].seq, epoch, attempt, array("q", [self._add(space, entry) for entry in entries]))
            body = seal(f"spans {space}", span.first_seq, SPAN_HEAD.pack(epoch, attempt, 0) + span.ids.tobytes())
            self._writer.execute("INSERT INTO spans VALUES (?, ?, ?)", (space, span.first_seq, body))
            yield span

    def _add(self, space: int, entry: LogEntry) -> int:
        (last_id,) = self._writer.execute("SELECT coalesce(max(id), 0) FROM log").fetchone()
        key = (last_id + 1, 0, space, entry.epoch, entry.seq)
        self._writer.execute("INSERT INTO log VALUES (?,?,?,?,?,?,?)", (*key, log_crc(key, entry.data), entry.data))
        return key[0]

    def snapshot(self, shard: str, chunk_bytes: int) -> tuple[ReplicaRecord, Iterator[list[Row]]]:
        record, rows = self.scan_rows(shard)
        return record, in_chunks(rows, chunk_bytes)
