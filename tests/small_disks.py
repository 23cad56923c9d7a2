"""Small disks in memory, which tests can fill."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from shadowq.protocol.limits import KIB, MIB

DISK_BYTES = 128 * MIB
PAGE_BYTES = 4 * KIB


@contextlib.contextmanager
def mounted(path: Path, file_system: str = "tmpfs", size_bytes: int = DISK_BYTES) -> Iterator[Path]:
    """Skips the test if this user may not mount it."""
    path.mkdir(parents=True)
    command = ["mount", "-t", file_system, "-o", f"size={size_bytes}", "none", str(path)]
    if os.getuid() != 0 or subprocess.run(command, capture_output=True, check=False).returncode != 0:
        pytest.skip(f"this user may not mount a {file_system}")
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)


@contextlib.contextmanager
def small_disks(*paths: Path) -> Iterator[None]:
    """One at each path."""
    with contextlib.ExitStack() as stack:
        for path in paths:
            stack.enter_context(mounted(path))
        yield


def fill(disk: Path, left_bytes: int = 0) -> Path:
    """Fills the disk with another file, except ``left_bytes``. Running processes may take some of the space first."""
    ballast = disk / "ballast"
    with ballast.open("ab") as file:
        while (size_bytes := (shutil.disk_usage(disk).free - left_bytes) // PAGE_BYTES * PAGE_BYTES) > 0:
            try:
                os.posix_fallocate(file.fileno(), file.tell(), size_bytes)
                break
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
    return ballast
