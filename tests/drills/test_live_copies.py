"""A real node is copied under load, and killed. Then its files are put together from those copies in every order.

The worst case is played: the witness's thread does not run, as if all happened in the last second before the crash.
With ``-s`` it prints what became of the mixtures.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import time
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import closing
from itertools import count, permutations, product
from pathlib import Path
from random import Random

import aiohttp
import pytest

from shadow_nodes.copied_data_detector import refuse_live_copy
from shadow_nodes.core.machine import Machine
from shadow_nodes.core.machine.checkpoints.rows import StoredRows
from shadow_nodes.storage.copying import read_store
from shadow_nodes.storage.data_directory import (
    CONDEMNED,
    DATABASE,
    MARK,
    SEGMENT_MARK,
    SEGMENTS,
    WAL,
    DirectoryLock,
)
from shadow_nodes.storage.database.tables import PAGE_BYTES
from shadow_nodes.storage.opening import open_locked
from shadowq.protocol.commands import (
    Batch,
    ChangeVisibility,
    Command,
    Content,
    Entry,
    Operation,
    Receive,
    Send,
    Session,
    decode_entry,
    encode,
)
from shadowq.protocol.errors import ConfigError, CorruptError, UnreadableError
from shadowq.protocol.node_messages import LOG_START
from shadowq.protocol.versions import OLDEST_PEER
from shadowq.runtime.clock import Clock
from tests.integration.test_releases import needs_history
from tests.releases import load_releases, python_of, unpack
from tests.unit.shadow_nodes.node_harness import LIFE, SHARD, TOKEN, Manager
from tests.unit.shadow_nodes.test_process import Process

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

AT_ITS_WORST = """
import sys
import shadow_nodes.__main__ as program
from shadow_nodes import copied_data_detector
from shadow_nodes.storage import log_store
from shadow_nodes.storage.database import sqlite

copied_data_detector.WITNESS_INTERVAL_S = None
log_store.UNFOLDED_BYTES_MAX, sqlite.CHECKPOINT_FRAMES = 1, 50  # as if the database were large
sys.exit(program.main(sys.argv[1:]))
"""
IN_FLIGHT = 10_000
HOUR_MS = 3_600_000
REFUSED, DAMAGED, FOUND_LATE = "refused", "found damaged", "found damaged only in use"
ONCE_HAD, NEVER_HAD = "a state it once had", "a state it never had"


class History:
    """Messages are sent and received, then kept in flight in turn. Only rows that change in place can mix unseen."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []
        self._digests: dict[int, str] = {}

    async def load(self, manager: Manager) -> None:
        machine, random, now_ms, handles = Machine(), Random(1), Clock().now().clock_ms, deque[tuple[int, int]]()
        for seq in count(1):
            commands: list[Command] = []
            if len(handles) < IN_FLIGHT:
                commands += [Send([Content(random.randbytes(50).hex()) for _ in range(10)]), Receive(10, HOUR_MS)] * 5
            else:
                commands.append(ChangeVisibility([(*handles[place], HOUR_MS + seq) for place in range(10)]))
                handles.rotate(-10)
            operations = [Operation(0, seq * 100 + place, command) for place, command in enumerate(commands)]
            entry = Entry(1, seq, now_ms, [Session(LIFE, seq * 100)], operations)
            batches = [result for result in machine.apply(entry) if isinstance(result, Batch)]
            handles += [(one.key, one.delivery) for batch in batches for one in batch.messages]
            self.entries.append(encode(entry))
            await manager.append(seq, self.entries[-1], commit=seq - 1)

    def digest_at(self, seq: int) -> str:
        if seq not in self._digests:
            machine = Machine()
            for data in self.entries[:seq]:
                machine.apply(decode_entry(data))
            self._digests[seq] = machine.digest()
        return self._digests[seq]

    def outcome(self, data: Path) -> str:
        """Opens the files as a node does, but leaves them as they are."""
        try:
            refuse_live_copy(data)
            lock = DirectoryLock(data)
            try:
                return self._compare(data, lock)
            finally:
                lock.release()
        except ConfigError, UnreadableError:
            return REFUSED
        except CorruptError:
            return DAMAGED
        finally:
            (data / CONDEMNED).unlink(missing_ok=True)

    def _compare(self, data: Path, lock: DirectoryLock) -> str:
        with closing(open_locked(data, lock)) as store:
            (record,) = store.read_records()
            try:
                read_store(store)
            except CorruptError, UnreadableError:
                return FOUND_LATE
            rows = store.read_rows(SHARD) if record.checkpoint != LOG_START else ()
            digest = Machine.load(record.checkpoint, rows, StoredRows(store, SHARD)).digest()
            log = [entry.data for entry in store.read_log(SHARD, 0, record.last.seq, 1 << 60)]
        wanted = TOKEN, self.digest_at(record.checkpoint.seq), self.entries[record.log_start.seq : record.last.seq]
        return ONCE_HAD if (record.promised, digest, log) == wanted else NEVER_HAD


async def copy_and_kill(node: Process, data: Path, cluster_version: int) -> tuple[History, list[Path]]:
    """Copies from before the last change of the database file, from after it, and of the crashed files."""

    async def copy() -> None:
        copies.append(data.with_name(f"copy-{len(copies)}"))
        copier = await asyncio.create_subprocess_exec("cp", "-a", data, copies[-1], stderr=subprocess.DEVNULL)
        await copier.wait()  # files may vanish meanwhile

    async def changes(name: str) -> None:
        before = (data / name).stat().st_mtime_ns
        while (data / name).stat().st_mtime_ns == before:
            assert not load.done(), load.exception()
            await asyncio.sleep(0.01)

    history, copies = History(), []
    try:
        async with aiohttp.ClientSession() as session:
            manager = await Manager.connect(session, node.port(), cluster_version=cluster_version)
            await manager.welcome()
            await manager.fence()
            load = asyncio.create_task(history.load(manager))
            while len(history.entries) < IN_FLIGHT // 25:
                await changes(DATABASE)
            await changes(WAL)
            await copy()
            await changes(DATABASE)
            await changes(WAL)
            await copy()
            await changes(SEGMENT_MARK if (data / SEGMENT_MARK).exists() else MARK)
            node.child.kill()
            load.cancel()
            await asyncio.gather(load, return_exceptions=True)
    finally:
        node.child.kill()
        node.end()
    await copy()
    return history, copies


def mixtures(copies: list[Path], data: Path) -> Iterator[tuple[int, ...]]:
    """Writes each over the crashed files, with the times kept. Each half of the database is of any copy, too."""
    names = [name for name in (SEGMENTS, SEGMENT_MARK, WAL, MARK) if any(copies[0].glob(name))]
    random, torn, before = Random(1), data.with_name(DATABASE), {}
    for *chosen, front, back in product(range(len(copies)), repeat=len(names) + 2):
        halves = [copies[front] / DATABASE, copies[back] / DATABASE]
        middle = random.randrange(min(half.stat().st_size for half in halves) // PAGE_BYTES) * PAGE_BYTES
        torn.write_bytes(halves[0].read_bytes()[:middle] + halves[1].read_bytes()[middle:])
        os.utime(torn, ns=(0, min(half.stat().st_mtime_ns for half in halves)))
        now = dict(zip(names, chosen, strict=True))
        changed = [path for name, number in now.items() - before.items() for path in copies[number].glob(name)]
        subprocess.run(["cp", "-a", torn, *changed, data], check=True)
        before = now
        yield *chosen, front, back


def assert_none_is(unwanted: str, outcomes: dict[tuple[int, ...], str]) -> None:
    print(dict(Counter(outcomes.values())))
    assert [order for order, outcome in outcomes.items() if outcome == unwanted] == []
    assert outcomes[max(outcomes)] == ONCE_HAD, "these are the crashed files"


def test_copies_that_are_written_over_the_crashed_files(tmp_path: Path) -> None:
    data = tmp_path / "data"
    node = Process(data, program=AT_ITS_WORST, more=["--log-retained-bytes", "1048576"])
    history, copies = asyncio.run(copy_and_kill(node, data, OLDEST_PEER))
    outcomes = {order: history.outcome(data) for order in mixtures(copies, data)}
    assert_none_is(NEVER_HAD, outcomes)
    assert {outcome for (*_, mark, front, back), outcome in outcomes.items() if 0 in (mark, front, back)} == {REFUSED}
    assert {history.outcome(copy) for copy in copies} == {REFUSED}


@needs_history
def test_copies_of_the_files_of_the_first_release(tmp_path: Path) -> None:
    """Written over the originals, a few do open as a state that it never had: see unmarked_copies.py."""

    def outcome_over_originals() -> str:
        """Opening migrates the files, so it gets a copy. Later times make that look like the originals."""
        opened = shutil.copytree(mixed, tmp_path / "opened")
        for name in (MARK, WAL):
            os.utime(opened / name, (time.time() + 1,) * 2)
        found = history.outcome(opened)
        shutil.rmtree(opened)
        return found

    data, mixed = tmp_path / "data", tmp_path / "mixed"
    mixed.mkdir()
    unpack(load_releases()[0].commit, tmp_path / "tree")
    node = Process(data, python=python_of(tmp_path / "tree"), more=["--log-retained-bytes", "1048576"])
    history, copies = asyncio.run(copy_and_kill(node, data, 1))
    assert history.outcome(data) == ONCE_HAD
    for number, (option, names) in enumerate(product(["-r", "-a"], permutations([DATABASE, WAL, MARK]))):
        (other := tmp_path / str(number)).mkdir()
        subprocess.run(["cp", option, *(copies[1] / name for name in names), other], check=True)
        assert history.outcome(other) == REFUSED
    assert_none_is(FOUND_LATE, {order: outcome_over_originals() for order in mixtures(copies, mixed)})
