"""Tells files that were copied while their node ran from those that the node has left.

Such a copy may mix pages of different moments, each with good checksums. It then opens as a state that never was.
Model: a node starts from *originals*, or from a copy that fits its *seal*: the checksum of a stopped node's files.
- The *running mark*, the file ``running``, has the seal. It also has its own inode number and time, which a crash and a
snapshot of the disk keep. A copy has others, unless it is written over the originals.
- The *witness* (storage/last_write_marker.py) shows older files that were copied back.
- Release 0.1 renews neither. A copy of its files into another directory shows by the times of their creation. A copy
over the originals does not, nor one on a file system without these times. So its store is read completely before it is
used. That changes nothing, except that a store with proven damage is condemned.
Invariant: originals are never refused: not after a power loss, a full disk, a chown, or a run of release 0.1.
docs/design/backup.md has the cases.
"""

from __future__ import annotations

import ctypes
import fcntl
import logging
import os
import struct
import sys
import time
from contextlib import closing, suppress
from math import inf
from pathlib import Path
from threading import Event, Thread
from typing import NamedTuple
from zlib import crc32

import msgspec

from shadow_nodes.storage.copying import read_store
from shadow_nodes.storage.data_directory import (
    CONDEMNED,
    DATABASE,
    MARK,
    RUNNING,
    SEGMENTS,
    WAL,
    DirectoryInUseError,
    DirectoryLock,
    condemn,
    has_store,
    sync_directory,
)
from shadow_nodes.storage.database.sqlite import SqliteStore
from shadow_nodes.storage.database.sqlite_files import format_of, refuse_broken_structure
from shadow_nodes.storage.database.tables import FORMAT_VERSION
from shadow_nodes.storage.database.wal_mark import LogState, read_mark
from shadow_nodes.storage.last_write_marker import WITNESSED, Witness, renew_witness, witnesses
from shadowq.protocol.answers import DECODING_ERRORS
from shadowq.protocol.errors import ConfigError, CorruptError, IncompleteError, UnreadableError
from shadowq.protocol.limits import MIB
from shadowq.runtime import disk
from shadowq.runtime.private_files import private_opener

WITNESS_INTERVAL_S = 1.0
SEAL_SECONDS_MAX = 20.0
"""A stop does not wait longer for the seal. Without one, all copies are refused."""
_FS_IOC_GETVERSION = 0x80087601
MARK_COPIED_NS_MAX = 10**9
"""A copier writes the store's mark (storage/database/wal_mark.py) within this time after it has created the file."""
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")
"""What the file system knows; the seconds and nanoseconds of the file's birth."""

log = logging.getLogger(__name__)


class _Inode(NamedTuple):
    """File systems use numbers again. Most of them then change the generation, which overlays and sandboxes hide."""

    number: int
    generation: str

    def is_same(self, other: _Inode) -> bool:
        return self.number == other.number and len({self.generation, other.generation} - {""}) <= 1


class _Mark(msgspec.Struct, frozen=True):
    inode: _Inode
    modified_s: int
    witness: _Inode
    seal: int | None


def refuse_live_copy(data: Path) -> None:
    """Files that it accepts are originals from then on. Raises ConfigError, and as opening a store does."""
    mark, found = _read_mark(data), witnesses(data)
    if mark is not None and len(found) == 1 and _are_originals(data, mark, found[0]):
        if has_former_format(data) and found[0].sees_newer_files():
            check_whole_store(data)
        return
    if mark is None and has_former_format(data):
        if not found:
            refuse_unmarked_copy(data)
        check_whole_store(data)
    if mark is not None and has_store(data) and (mark.seal is None or mark.seal != _checksum(data)):
        raise ConfigError(
            f"data: the files in {data} may be inconsistent: they were copied from a node that had not stopped, or "
            "over other files; use the original files, or shadowq restore; only if the node did not run while they "
            f"were copied into an empty directory, remove {data / RUNNING}"
        )
    (data / RUNNING).unlink(missing_ok=True)  # a full disk may have no room for the next one
    for witness in found:
        witness.path.unlink()
    if has_store(data):
        _write_mark(data, None if mark is None else mark.seal)


class RunningMark:
    """Made when the store is open. It has a thread, since a busy disk can hold up a rename."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._stopped = Event()
        self._thread = Thread(target=self._follow, name="witness", daemon=True)
        _write_mark(data, None)
        self._thread.start()

    def _follow(self) -> None:
        while not self._stopped.wait(WITNESS_INTERVAL_S):
            with suppress(OSError):
                renew_witness(self._data)

    def seal(self) -> None:
        """Call it when the store is closed. It reads all of the store."""
        self._stopped.set()
        self._thread.join()
        try:
            lock = DirectoryLock(self._data)
            try:
                renew_witness(self._data)
                _write_mark(self._data, _checksum(self._data, time.monotonic() + SEAL_SECONDS_MAX))
            finally:
                lock.release()
        except (OSError, DirectoryInUseError) as error:
            log.warning("its files get no checksum (%s): to start from a copy, remove %s there", error, RUNNING)


def _are_originals(data: Path, mark: _Mark, witness: Witness) -> bool:
    if witness.sees_older_files():
        return False
    found = (data / RUNNING).stat()
    if not mark.inode.is_same(_inode(data / RUNNING)):
        # Some file systems number their files anew at each mount. No copy keeps a change time.
        return found.st_ctime_ns == witness.running_changed_ns
    return found.st_mtime == mark.modified_s and mark.witness.is_same(_inode(witness.path))


def _checksum(data: Path, deadline_s: float = inf) -> int:
    """Of the names and contents of the store's files. Raises OSError, also at the deadline."""
    total = 0
    for path in [*(data / name for name in WITNESSED), *sorted(data.glob(SEGMENTS))]:
        with suppress(FileNotFoundError), path.open("rb") as file:
            total = crc32(path.name.encode(), total)
            while chunk := file.read(MIB):
                total = crc32(chunk, total)
                if time.monotonic() > deadline_s:
                    raise TimeoutError("they take too long to read")
    return total


def _read_mark(data: Path) -> _Mark | None:
    with suppress(FileNotFoundError, *DECODING_ERRORS):
        return msgspec.json.decode((data / RUNNING).read_bytes(), type=_Mark)
    return None


def _write_mark(data: Path, seal: int | None) -> None:
    """In one step, so that every copy has a whole mark. After a failure the former one is still right."""
    new = data / f"{RUNNING}.new"
    modified_s = int(time.time()) - 1  # no later write gives it this time
    with suppress(OSError):
        witness = renew_witness(data)
        sync_directory(data)
        with open(new, "wb", opener=private_opener) as file:
            file.write(msgspec.json.encode(_Mark(_inode(new), modified_s, _inode(witness), seal)))
            file.flush()
            os.utime(new, (modified_s, modified_s))
            disk.sync_file(file.fileno())
        new.replace(data / RUNNING)
        renew_witness(data)
        sync_directory(data)


def _inode(path: Path) -> _Inode:
    generation = b""
    with path.open("rb") as file:
        if sys.platform == "linux":
            with suppress(OSError):
                generation = fcntl.ioctl(file, _FS_IOC_GETVERSION, bytes(8))
        return _Inode(os.fstat(file.fileno()).st_ino, generation.hex())


def has_former_format(data: Path) -> bool:
    return format_of(data / DATABASE) == FORMAT_VERSION


def refuse_unmarked_copy(data: Path) -> None:
    """A node that runs writes both the log and the store's mark after both exist. A copier writes one, then the other.

    Raises ConfigError, OSError.
    """
    with suppress(FileNotFoundError, CorruptError, UnreadableError):  # opening the store reports these
        if read_mark(data / MARK).state is not LogState.WRITTEN:
            return
        mark_ns, wal_ns = ((data / name).stat().st_mtime_ns for name in (MARK, WAL))
        mark_born_ns, wal_born_ns = _born_ns(data / MARK), _born_ns(data / WAL)
        if (data / MARK).stat().st_ctime_ns < mark_born_ns:
            return  # the clock was set back since, so the times say nothing
        if min(mark_ns, wal_ns) <= max(mark_born_ns, wal_born_ns) and mark_ns < mark_born_ns + MARK_COPIED_NS_MAX:
            raise ConfigError(
                f"data: the files in {data} may be inconsistent: they were copied from a node that had not stopped; "
                "use the original files; only if the node did not run while they were copied, run touch "
                f"{data / MARK} {data / WAL}"
            )


def check_whole_store(data: Path) -> None:
    """Reads all of it, and condemns it if it is damaged. Raises DirectoryInUseError, UnreadableError, OSError."""
    try:
        with closing(SqliteStore(data)) as store:
            with store.guarding("checking all files"):
                refuse_broken_structure(data, UnreadableError("the files are inconsistent"))
            read_store(store)
    except IncompleteError:
        if not (data / CONDEMNED).exists():
            raise
    except CorruptError as error:
        condemn(data, str(error))


def _born_ns(path: Path) -> int:
    """0 if the system does not tell. Python's own stat does not on Linux."""
    answer, statx = ctypes.create_string_buffer(_STATX.size), getattr(ctypes.CDLL(None), "statx", None)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, answer) != 0:
        return 0
    known, seconds, nanoseconds = _STATX.unpack(answer.raw)
    return int(seconds * 10**9 + nanoseconds) if known & _STATX_BTIME else 0
