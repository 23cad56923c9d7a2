"""The store of production, in real files, for the profile ``files``. The simulation uses it like a FaultyStore.

Model: a write reaches the files when the simulation finishes it. A crash leaves a copy of the files as they are, and
the node opens that copy. A write that was under way is whole in it, missing, or torn.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from shadow_nodes.core.store_interface import ReplicaRecord, ShardWrite, StoreIdentity
from shadow_nodes.storage.data_directory import SEGMENT_MARK
from shadow_nodes.storage.log.log_part import offset_of
from shadow_nodes.storage.log_store import LogStore
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.node_messages import Position
from tests.simulation.cluster.faulty_store import Ticket
from tests.unit.shadow_nodes.storage.stored import assert_references_are_right

IN_MEMORY = Path("/dev/shm")
"""Syncs take no time there."""
RECLAIM_CHANCE = 0.1
"""So many writes are followed by a step that reclaims space."""
TORN_CHANCE = 0.7
"""Of the writes that do not survive a crash. The others have not begun."""
_TICKET = 1


class _ShardOnDisk(NamedTuple):
    record: ReplicaRecord
    position_at: Callable[[int], Position]


class _PowerLossError(BaseException):
    """Ends a write. No handler of the store takes it for an error of the disk."""


class FileStore:
    """``leftovers`` closes and removes the files when the run has ended."""

    damaged = False
    has_rotted = False
    """It has had damaged records. Unlike a ``damaged`` store, it counts in every quorum."""

    def __init__(self, incarnation: str, leftovers: ExitStack) -> None:
        self._incarnation = incarnation
        self._leftovers = leftovers
        self._random = Random(incarnation)
        self._begun: dict[Ticket, tuple[list[ShardWrite], StoreIdentity | None]] = {}

    @cached_property
    def _files(self) -> LogStore:
        """Created at the first use, when the run's small bounds are in force."""
        self._leftovers.callback(self._remove_files)
        files = LogStore(self._new_directory())
        files.write([], StoreIdentity(self._incarnation))
        return files

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    @property
    def _shards(self) -> dict[ShardKey, _ShardOnDisk]:
        return {key: _ShardOnDisk(one.record, one.places.position_at) for key, one in self._files._shards.items()}

    def begin(self, writes: list[ShardWrite], identity: StoreIdentity | None = None) -> Ticket:
        assert not self._begun, "a node writes one batch at a time"
        self._begun[_TICKET] = writes, identity
        return _TICKET

    def finish(self, ticket: Ticket) -> None:
        self._files.write(*self._begun.pop(ticket))
        if self._random.random() < RECLAIM_CHANCE and self._files.has_space_to_reclaim:
            self._files.reclaim_space()
            with suppress(*[DamagedError] * self.has_rotted):
                assert_references_are_right(self._files)

    def crash(self, survived: int = 0) -> FileStore:
        if survived:
            self.finish(_TICKET)
        elif self._begun and self._random.random() < TORN_CHANCE:
            self._tear(*self._begun[_TICKET])
        self._begun.clear()
        left = shutil.copytree(self._path, self._new_directory(), dirs_exist_ok=True)
        self._remove_files()
        self._files = LogStore(left)
        return self

    def _tear(self, writes: list[ShardWrite], identity: StoreIdentity | None) -> None:
        """The write ends in its first commit, of which some bytes do not reach the disk."""
        log, append = self._files._log, self._files._log.append

        def torn_append(head: bytes, entries: list[bytes]) -> int:
            mark = (self._path / SEGMENT_MARK).read_bytes()
            data_start = offset_of(append(head, entries))
            end = data_start + sum(map(len, entries))
            (self._path / SEGMENT_MARK).write_bytes(mark)
            first = self._random.randrange(self._random.choice((log._newest.last_began, data_start - 1)), end)
            with log._newest.path.open("r+b") as segment:
                segment.seek(first)
                segment.write(bytes(self._random.randint(1, end - first)))
            raise _PowerLossError

        log.append = torn_append  # type: ignore[method-assign]
        with suppress(_PowerLossError):
            self._files.write(writes, identity)

    @property
    def _path(self) -> Path:
        return self._files._database.path_dir

    def _new_directory(self) -> Path:
        return Path(tempfile.mkdtemp(prefix="shadowq-sim-", dir=IN_MEMORY if IN_MEMORY.is_dir() else None))

    def _remove_files(self) -> None:
        self._files._writing = False  # or closing would fold
        self._files.close()
        shutil.rmtree(self._path)
