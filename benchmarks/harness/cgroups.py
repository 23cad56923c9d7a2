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


def slow_cpu(pid: int, share: float | None) -> contextlib.AbstractContextManager[Path]:
    """``share``: of one core, at most 1, or None for no limit yet. Entering returns the group, or raises Absent."""
    return _limited(pid, "" if _is_version_2() else "cpu", _cpu_settings(share))


def set_cpu(group: Path, share: float | None) -> None:
    for name, value in _cpu_settings(share).items():
        (group / name).write_text(str(value))


def throttled_periods(group: Path) -> int:
    """Counts the periods in which the group had to wait for its quota."""
    return int(dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())["nr_throttled"])


def period_us(share: float) -> int:
    return round(QUOTA_US / share)


def slow_disk(pid: int, folder: Path, bytes_per_s: int) -> contextlib.AbstractContextManager[Path]:
    """Limits writes to the disk of ``folder``. Raises Absent."""
    number = folder.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
    if not device.exists():
        raise Absent(f"{folder} is not on a block device: set TMPDIR")
    disk = ((device.parent if (device / "partition").exists() else device) / "dev").read_text().strip()
    if _is_version_2():
        return _limited(pid, "", {"io.max": f"{disk} wbps={bytes_per_s}"})
    return _limited(pid, "blkio", {"blkio.throttle.write_bps_device": f"{disk} {bytes_per_s}"})


def _cpu_settings(share: float | None) -> dict[str, object]:
    if _is_version_2():
        return {"cpu.max": f"{QUOTA_US} {period_us(share)}" if share else "max"}
    return {"cpu.cfs_period_us": period_us(share), "cpu.cfs_quota_us": QUOTA_US} if share else {"cpu.cfs_quota_us": -1}


def _is_version_2() -> bool:
    return (ROOT / "cgroup.controllers").exists()


@contextlib.contextmanager
def _limited(pid: int, hierarchy: str, settings: Mapping[str, object]) -> Iterator[Path]:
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
        yield group


def _move(pid: int, group: Path) -> None:
    with contextlib.suppress(ProcessLookupError):
        (group / "cgroup.procs").write_text(str(pid))
