"""Gives one process a slow CPU or a slow disk, with a Linux control group of version 1 or 2.

Invariant: only a new group is configured. Afterwards the process is back in its former group, and the new one is gone.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from benchmarks.harness.spawning import Absent

ROOT = Path("/sys/fs/cgroup")
QUOTA_US = 1_000
"""The kernel's minimum. The shorter a period, the more a quota is like a slow CPU, and the less like pauses."""


def slow_cpu(pid: int, share: float) -> contextlib.AbstractContextManager[None]:
    """``share``: of one core, at most 1. Entering raises Absent."""
    period_us = round(QUOTA_US / share)
    if _is_version_2():
        return _limited(pid, "", {"cpu.max": f"{QUOTA_US} {period_us}"})
    return _limited(pid, "cpu", {"cpu.cfs_period_us": period_us, "cpu.cfs_quota_us": QUOTA_US})


def slow_disk(pid: int, folder: Path, bytes_per_s: int) -> contextlib.AbstractContextManager[None]:
    """Limits writes to the disk of ``folder``. Raises Absent."""
    number = folder.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    if not device.exists():
        raise Absent(f"{folder} is not on a block device: set TMPDIR")
    disk = ((device.parent if (device / "partition").exists() else device) / "dev").read_text().strip()
    if _is_version_2():
        return _limited(pid, "", {"io.max": f"{disk} wbps={bytes_per_s}"})
    return _limited(pid, "blkio", {"blkio.throttle.write_bps_device": f"{disk} {bytes_per_s}"})


def _is_version_2() -> bool:
    return (ROOT / "cgroup.controllers").exists()


@contextlib.contextmanager
def _limited(pid: int, hierarchy: str, settings: Mapping[str, object]) -> Iterator[None]:
    group = ROOT / hierarchy / f"shadowq-bench-{pid}"
    memberships = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    former = next((path for _, names, path in memberships if hierarchy in names.split(",")), "/")
    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            for name, value in settings.items():
                (group / name).write_text(str(value))
            _move(pid, group)
        except OSError as error:
            raise Absent(f"no control group with {' and '.join(settings)} can be made here: {error}") from error
        stack.callback(_move, pid, ROOT / hierarchy / former.lstrip("/"))
        yield


def _move(pid: int, group: Path) -> None:
    with contextlib.suppress(ProcessLookupError):
        (group / "cgroup.procs").write_text(str(pid))
