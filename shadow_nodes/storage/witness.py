"""The witness: an empty file, whose name says when the store's files were last written.

No copy can overwrite a name. So older files that were copied back over the store show: see running_mark.py.
Model: it is renewed once a second, and before and after each change of the database file.
Invariant: between two renewals, the store only appends to its logs. So files that are no older than the witness are an
earlier state of the store, whenever each was read; or the store's own checks find the gap.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import RLock
from typing import NamedTuple

from shadow_nodes.storage.data_directory import DATABASE, MARK, RUNNING, SEGMENT_MARK, WAL

WITNESSED = (DATABASE, WAL, MARK, SEGMENT_MARK)
"""The store itself refuses segments that are older than these."""
_PREFIX = "written-"
_NAME = re.compile(rf"{_PREFIX}[0-9]+(-[0-9]+){{{len(WITNESSED)}}}")
"""The change time of ``running``, then the modification time of each of those files, in nanoseconds."""
_renewing = RLock()


class Witness(NamedTuple):
    path: Path

    @property
    def running_changed_ns(self) -> int:
        return int(self.path.name.split("-")[1])

    def sees_older_files(self) -> bool:
        """Only a file that was changed since counts. So a power loss does not, nor a clock that was set back."""
        return any(found.st_mtime_ns < written_ns <= found.st_ctime_ns for found, written_ns in self._files())

    def sees_newer_files(self) -> bool:
        return any(found.st_mtime_ns > written_ns for found, written_ns in self._files())

    def _files(self) -> Iterator[tuple[os.stat_result, int]]:
        for name, written_ns in zip(WITNESSED, self.path.name.split("-")[2:], strict=True):
            with suppress(FileNotFoundError):
                yield self.path.with_name(name).stat(), int(written_ns)


def witnesses(data: Path) -> list[Witness]:
    """Originals have one. Raises OSError."""
    with suppress(FileNotFoundError):
        return [Witness(data / name) for name in os.listdir(data) if _NAME.fullmatch(name)]
    return []


def renew_witness(data: Path) -> Path:
    """A file that is absent gets the newest time: if it comes, it must be newer. Raises OSError."""
    with _renewing:
        running_changed_ns, written_ns = 0, {}
        with suppress(FileNotFoundError):
            running_changed_ns = (data / RUNNING).stat().st_ctime_ns
        for name in WITNESSED:
            with suppress(FileNotFoundError):
                written_ns[name] = (data / name).stat().st_mtime_ns
        times_ns = [written_ns.get(name, max(written_ns.values(), default=0)) for name in WITNESSED]
        path = data / (_PREFIX + "-".join(map(str, [running_changed_ns, *times_ns])))
        if not path.exists():
            if former := witnesses(data):
                former[0].path.rename(path)
            else:
                path.touch()
        return path


@contextmanager
def overwriting_database(data: Path) -> Iterator[None]:
    """The write-ahead log is folded into the database meanwhile.

    From the beginning on, only a mark fits that demands all of that log. From the end on, only the new database fits.
    """
    _outdate_copies(data, MARK)
    try:
        yield
    finally:
        _outdate_copies(data, DATABASE)


def _outdate_copies(data: Path, name: str) -> None:
    """The file gets a time that no earlier copy has. Writes within one tick of the kernel's clock share theirs."""
    if (data / RUNNING).exists():
        with suppress(OSError):  # only the file's owner may
            found = (data / name).stat()
            os.utime(data / name, ns=(found.st_atime_ns, found.st_mtime_ns + 1))
        with suppress(OSError):
            renew_witness(data)
