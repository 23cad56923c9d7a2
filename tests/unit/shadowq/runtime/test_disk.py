"""The ways that shadowq/runtime/disk.py takes on macOS."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from shadowq.runtime import disk


def test_preallocation_by_zeros_keeps_contents_and_never_shortens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    path, size = tmp_path / "file", 2 * disk.ZEROS_BYTES_MAX + 7
    path.write_bytes(b"kept")
    with path.open("r+b") as file:
        disk.preallocate(file.fileno(), size)
        disk.preallocate(file.fileno(), 2)
    assert path.read_bytes() == b"kept".ljust(size, b"\0")


def test_fsync_stands_in_only_where_the_full_sync_is_unsupported(monkeypatch: pytest.MonkeyPatch) -> None:
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", Mock(side_effect=[0, OSError(errno.ENOTSUP, ""), OSError(errno.EIO, "lost")]))
    disk.sync_data(1)
    disk.sync_data(2)
    with pytest.raises(OSError, match="lost"):
        disk.sync_data(3)
    assert synced == [2]
