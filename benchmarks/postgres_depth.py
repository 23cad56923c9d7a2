"""What a deep queue costs in PostgreSQL: python -m benchmarks.postgres_depth [--rows 1000000].

Prints the time of opening, reading, dropping and erasing, with few rows and with many. They should be about the same.
Then the server's CPU time for an append while a long transaction, such as a backup, keeps old row versions.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial

from benchmarks.measuring import Usage, python_build
from shadow_nodes.core.store_interface import Checkpoint, LogEntry, RowChanges, ShardWrite
from shadow_nodes.storage.postgres.location import NodeName
from shadow_nodes.storage.postgres.opening import open_or_replace
from shadowq.protocol.limits import MIB
from shadowq.protocol.node_messages import LOG_START
from tests.postgres_server import PostgresServer

SHARD, KIND, NAME = "00000000000000aa/0", 6, NodeName("c", "n")
CHUNK_ROWS = 2_000
APPENDS = 2_000


@contextmanager
def timed(what: str) -> Iterator[None]:
    began_s = time.perf_counter()
    yield
    print(f"  {what:24} {(time.perf_counter() - began_s) * 1000:10,.1f} ms", flush=True)


def changing(changes: RowChanges) -> list[ShardWrite]:
    return [ShardWrite(SHARD, checkpoint=Checkpoint(LOG_START, changes))]


def depth(server: PostgresServer, rows: int) -> None:
    print(f"{rows:,} rows of 100 bytes")
    database = server.new_database()
    open_store = partial(open_or_replace, server.location(database), NAME, server.folder / database)
    with closing(open_store()[0]) as store, timed("fill"):
        for first in range(0, rows, CHUNK_ROWS):
            store.write(changing(RowChanges([(KIND, first + key, bytes(100)) for key in range(CHUNK_ROWS)])))
    with timed("open"):
        store = open_store()[0]
        list(store.read_rows(SHARD, {KIND}))
        store.start_writing()
    with closing(store):
        store.read_row(SHARD, KIND, 0)  # connects
        with timed("read 200 rows"):
            store.read_ahead(SHARD, KIND, list(range(rows // 2, rows // 2 + 200)), MIB)
        with timed("drop half"):
            store.write(changing(RowChanges(drop=[(KIND, rows // 2)])))
        with timed("erase"):
            store.write([ShardWrite(SHARD, erase=True)])
        with timed("reclaim, in background"):
            while store.has_space_to_reclaim:
                time.sleep(0.01)


def long_transaction(server: PostgresServer) -> None:
    print("the server's CPU time for an append")
    database = server.new_database()
    store = open_or_replace(server.location(database), NAME, server.folder / database)[0]
    with closing(store), server.connect(database) as backup:
        for round_ in range(6):
            if round_ == 1:
                backup.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            pids = [pid for (pid,) in server.sql("SELECT pid FROM pg_stat_activity WHERE usename = 'shadowq'")]
            before_s = Usage.of(pids).cpu_seconds
            for seq in range(round_ * APPENDS, (round_ + 1) * APPENDS):
                store.write([ShardWrite(SHARD, entries=[LogEntry(1, seq + 1, bytes(200), 0)])])
            each_us = (Usage.of(pids).cpu_seconds - before_s) / APPENDS * 1e6
            print(f"  {round_ * APPENDS:6,} appends into a long transaction {each_us:7,.0f} µs", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    rows = parser.parse_args().rows
    with PostgresServer() as server:
        depth(server, CHUNK_ROWS)
        depth(server, rows)
        long_transaction(server)


if __name__ == "__main__":
    print(python_build())
    main()
