"""Damages chosen records in the files of a LogStore that is open."""

from __future__ import annotations

import os
from pathlib import Path

from shadow_nodes.core.machine.checkpoints.rows import Kind
from shadow_nodes.storage.log.log_part import LogPart, Place, offset_of, segment_of
from shadow_nodes.storage.log.segments import data_place
from shadow_nodes.storage.log_store import LogStore


def flip(path: Path, offset: int) -> None:
    """The file keeps its times, as with a failing disk."""
    times = path.stat()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)
    os.utime(path, ns=(times.st_atime_ns, times.st_mtime_ns))


def _flip_at(store: LogStore, place: Place) -> None:
    flip(store._log._segments[segment_of(place)].path, offset_of(place))


def flip_entry(store: LogStore, shard: str, seq: int) -> None:
    ((_, place),) = store._shards[shard].places.entries(seq - 1, seq)
    for offset in range(2):  # a node would correct one byte by itself
        _flip_at(store, data_place(place) + offset)


def flip_content(store: LogStore, shard: str, key: int) -> None:
    store._fold()
    value = store._database.read_row(shard, Kind.CONTENT, key)
    if isinstance(value, LogPart):
        _flip_at(store, value.unpacked()[0])
    else:
        flip_row(store, shard, Kind.CONTENT, key)


def flip_row(store: LogStore, shard: str, kind: int, key: int = 0) -> None:
    """The first row or pack from this key on. It goes through SQLite, whose cache would hide it."""
    store._fold()
    where = "WHERE space = ?1 AND kind = ?2 AND key"
    statement = f"UPDATE rows SET crc = crc + 1 {where} = (SELECT min(key) FROM rows {where} >= ?3)"
    with store._database._transaction() as transaction:
        transaction._connection.execute(statement, (store._database.contents.shards[shard].space, int(kind), key))
