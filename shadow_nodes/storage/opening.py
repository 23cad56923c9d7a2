"""Opens a node's store, and gives a store of the former format the new one.

Model: every store begins as a SqliteStore, whose database also has the log. Release 0.1 can go on with it, so an
upgrade can be taken back. A node that hears that the cluster's upgrade is finished calls ``allow_new_format``. Its
store is a LogStore from then on, or, if it has replicas already, from the next start. A store of format 1
(first_format.py) becomes a SqliteStore when it is opened.
Invariant: of the two formats, one is complete at any time. A crash while the files change places is made good when the
directory is opened again.
"""

from __future__ import annotations

import errno
import logging
import shutil
from contextlib import closing
from pathlib import Path

from shadow_nodes.storage.copying import copy_store
from shadow_nodes.storage.data_directory import (
    CONDEMNED,
    DATABASE,
    FILES,
    LOCK,
    SEGMENTS,
    WAL,
    WAL_INDEX,
    DirectoryLock,
    condemn,
    has_store,
    make_data_directory,
    move_aside,
    sync_directory,
    write_durably,
)
from shadow_nodes.storage.database.first_format import FirstFormatStore, has_first_format
from shadow_nodes.storage.database.sqlite import SqliteStore
from shadow_nodes.storage.database.sqlite_files import format_of
from shadow_nodes.storage.database.tables import SEPARATE_LOG_VERSION, is_full
from shadow_nodes.storage.disk_reserve import RESERVE
from shadow_nodes.storage.log_store import LogStore
from shadow_nodes.storage.rebuilding import rebuild
from shadowq.protocol.errors import CorruptError, DamagedError, IncompleteError, NoRoomError

COPYING = "copying"
"""The directory of a copy in the new format."""
COMPLETE = "copied"
"""Its name when it is complete. Its files then take the place of the former store's."""
REBUILT = "rebuilt"
"""The same for the copy of a damaged store, until that has moved aside."""
ALLOWED = "new-format"
"""An empty file: no older release will use this store any more."""

log = logging.getLogger(__name__)


def open_or_replace(path_dir: Path | str) -> tuple[SqliteStore | LogStore, str | None]:
    """Opens the store. If it is damaged, replaces it by what can be read of it (rebuilding.py), or by an empty one.

    Returns the store and, if it was replaced, a line that the caller must log as an error. The damaged files stay in
    ``corrupt-<n>``. Raises DirectoryInUseError, UnreadableError, OSError; then nothing was changed.
    """
    path_dir = Path(path_dir)
    make_data_directory(path_dir)
    lock = DirectoryLock(path_dir)
    try:
        try:
            return open_locked(path_dir, lock), None
        except (CorruptError, IncompleteError) as error:
            if isinstance(error, IncompleteError) and not (path_dir / CONDEMNED).exists():
                raise
            reason = str(error)
        condemn(path_dir, reason)
        if is_rebuilt := rebuild(path_dir, lock, path_dir / COPYING):
            (path_dir / COPYING).rename(path_dir / REBUILT)
            sync_directory(path_dir)
        moved_to = move_aside(path_dir)
        kept = "what could be read is kept" if is_rebuilt else "the new one is empty"
        return open_locked(path_dir, lock), f"{reason} (moved to {moved_to}; {kept})"
    except BaseException:
        lock.release()
        raise


def open_locked(path_dir: Path, lock: DirectoryLock) -> SqliteStore | LogStore:
    """Opens the store, and leaves it in its place if it is damaged. Raises CorruptError, UnreadableError, OSError."""
    if (path_dir / REBUILT).exists():
        if has_store(path_dir):
            move_aside(path_dir)
        (path_dir / REBUILT).rename(path_dir / COMPLETE)
        sync_directory(path_dir)
    _take_over(path_dir)
    return _open(path_dir, lock)


def _open(path_dir: Path, lock: DirectoryLock) -> SqliteStore | LogStore:
    is_new = not any((path_dir / name).exists() for name in FILES)
    if is_new and any(path_dir.glob(SEGMENTS)):
        raise IncompleteError(f"{DATABASE} is missing")
    if has_first_format(path_dir):
        _migrate(path_dir, lock)
    may_change = (path_dir / ALLOWED).exists()
    if may_change if is_new else format_of(path_dir / DATABASE) == SEPARATE_LOG_VERSION:
        return LogStore(path_dir, lock)
    store = SqliteStore(path_dir, lock)
    if may_change:
        log.info("the store gets a new format, which may take minutes")
        opened = in_new_format(store)
        if opened is not store:
            log.info("the store has the new format")
        return opened
    return store


def _migrate(path_dir: Path, lock: DirectoryLock) -> None:
    """Gives a store of format 1 format 2. Raises OSError, CorruptError, UnreadableError; then it has format 1 still."""
    log.info("the store has format 1 and is migrated, which may take minutes")
    store = FirstFormatStore(path_dir, lock)
    try:
        _copy(store, path_dir, SqliteStore)
    except NoRoomError as error:
        raise OSError(errno.ENOSPC, f"migrating the store needs {store.size_bytes()} free bytes for a copy") from error
    finally:
        store.close(keeps_lock=True)
    adopt_copy(path_dir)


def allow_new_format(path_dir: Path) -> None:
    """Call it when no older release will use the store any more. Raises OSError."""
    if not (path_dir / ALLOWED).exists():
        write_durably(path_dir / ALLOWED, b"")


def in_new_format(store: SqliteStore) -> SqliteStore | LogStore:
    """Closes the store, and opens a LogStore with the same contents in its place.

    Returns ``store`` if the disk has no room for a copy, or an index is damaged.
    Raises OSError, CorruptError, UnreadableError.
    """
    path_dir = store.path_dir
    try:
        _copy(store, path_dir, LogStore)
    except DamagedError as error:
        log.warning("the store keeps its old format until a restart after its repair: %s", error)
        return store
    except (NoRoomError, OSError) as error:
        if not isinstance(error, NoRoomError) and not is_full(error):
            raise
        log.warning(
            "the store keeps its old format, which is slower: the disk has no space for a copy. Free disk space, and "
            "restart the node"
        )
        return store
    store.close(keeps_lock=True)
    adopt_copy(path_dir)
    return LogStore(path_dir, store.directory_lock)


def adopt_copy(path_dir: Path) -> None:
    """Makes the complete, closed store in COPYING the directory's store. Raises OSError."""
    for path in (path_dir / COPYING).iterdir():
        path.touch()  # files that are older than those they replace look like a copy: see copied_data_detector.py
    (path_dir / COPYING).rename(path_dir / COMPLETE)
    sync_directory(path_dir)
    _take_over(path_dir)


def _copy(store: SqliteStore, path_dir: Path, kind: type[SqliteStore | LogStore]) -> None:
    """Copies the store into a directory of its own. Raises NoRoomError, OSError, CorruptError, UnreadableError."""
    copy_dir = path_dir / COPYING
    shutil.rmtree(copy_dir, ignore_errors=True)
    if shutil.disk_usage(path_dir).free < store.size_bytes() - store.reusable_bytes():
        raise NoRoomError("a copy would fill the disk, which others may need")
    try:
        with closing(kind(copy_dir)) as copy:
            copy_store(store, copy)
            copy.reclaim_space()  # it folds: closing would leave the last checkpoints out if they find no room
    except BaseException:
        shutil.rmtree(copy_dir, ignore_errors=True)
        raise


def _take_over(path_dir: Path) -> None:
    """Puts the files of a complete copy in the place of the former store's. Continues after a crash.

    The database moves last: while the copy still has it, everything before that is done again.
    """
    copy_dir = path_dir / COMPLETE
    if not copy_dir.exists():
        return
    if (copy_dir / DATABASE).exists():
        for name in (DATABASE, WAL, WAL_INDEX):
            (path_dir / name).unlink(missing_ok=True)
        for path in copy_dir.iterdir():
            if path.name not in {DATABASE, LOCK, RESERVE}:
                path.replace(path_dir / path.name)
        sync_directory(path_dir)
        (copy_dir / DATABASE).replace(path_dir / DATABASE)
        sync_directory(path_dir)
    shutil.rmtree(copy_dir)
