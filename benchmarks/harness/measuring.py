"""Tools of all benchmarks: concurrent callers, percentiles, resource usage of processes, tables."""

from __future__ import annotations

import asyncio
import os
import platform
import sys
import sysconfig
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the library of an earlier release may be in use
    from shadowq_tools.local_cluster.cluster import LocalCluster

MIB = 1024 * 1024
KINDS = ("manager", "node", "etcd")
"""The kinds of processes of a ShadowQ cluster."""
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


@dataclass
class Timings:
    """``seconds`` has the time of each call; ``elapsed`` is the time of the whole measurement."""

    seconds: list[float] = field(default_factory=list)
    elapsed: float = 0.0

    def quantile_ms(self, share: float) -> float:
        if not self.seconds:
            return float("nan")
        ordered = sorted(self.seconds)
        return ordered[min(len(ordered) - 1, int(share * len(ordered)))] * 1e3

    @property
    def per_second(self) -> float:
        return len(self.seconds) / self.elapsed if self.elapsed else float("nan")


async def run_concurrently(
    count: int, work: Callable[[], Awaitable[object]], *, calls: int | None = None, seconds: float | None = None
) -> Timings:
    """Keeps ``count`` calls of ``work`` in flight, until ``calls`` are done or ``seconds`` have passed."""
    timings = Timings()
    started = time.perf_counter()
    end = started + seconds if seconds is not None else float("inf")
    left = calls if calls is not None else 1 << 60

    async def caller() -> None:
        nonlocal left
        before = time.perf_counter()
        while left > 0 and before < end:
            left -= 1
            await work()
            now = time.perf_counter()
            timings.seconds.append(now - before)
            before = now

    await asyncio.gather(*(caller() for _ in range(count)))
    timings.elapsed = time.perf_counter() - started
    return timings


# --- processes -----------------------------------------------------------------------------------------------------


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1]) * _PAGE_BYTES


def peak_resident_bytes(pid: int) -> int:
    for line in Path(f"/proc/{pid}/status").read_text(encoding="ascii").splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024
    return 0


def reset_peak_resident_bytes(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")


def runnable_seconds(pid: int) -> float:
    """How long the process's present threads have waited for a core."""
    total_ns = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            total_ns += int((thread / "schedstat").read_text(encoding="ascii").split()[1])
    return total_ns / 1e9


def cpu_seconds(pid: int) -> float:
    """User and system time of all threads of the process. /proc has it only in steps of 10 ms."""
    try:
        return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) returns on Linux
    except OSError as error:
        raise ProcessLookupError(pid) from error


def written_bytes(pid: int) -> int:
    """Bytes that the process has written to disk, as the kernel counts them."""
    for line in Path(f"/proc/{pid}/io").read_text(encoding="ascii").splitlines():
        if line.startswith("write_bytes:"):
            return int(line.split()[1])
    return 0


@dataclass(frozen=True)
class Usage:
    """The resources that a system's processes have used so far. Subtract two to get the cost of a measurement."""

    cpu_seconds: float
    written_bytes: int
    peak_bytes: int

    @classmethod
    def of(cls, pids: Iterable[int]) -> Usage:
        """Ignores processes that have ended."""
        cpu, written, peak = 0.0, 0, 0
        for pid in pids:
            try:
                cpu += cpu_seconds(pid)
                written += written_bytes(pid)
                peak += peak_resident_bytes(pid)
            except FileNotFoundError, ProcessLookupError:
                continue
        return cls(cpu, written, peak)


def by_kind(cluster: LocalCluster, measure: Callable[[int], float]) -> dict[str, float]:
    """The sum of ``measure(pid)`` for each kind of process."""
    sums = dict.fromkeys(KINDS, 0.0)
    for name, pid in cluster.pids.items():
        if pid is not None and cluster.member(name).kind in sums:
            sums[cluster.member(name).kind] += measure(pid)
    return sums


# --- output --------------------------------------------------------------------------------------------------------


def python_build() -> str:
    """Debian's Python is optimized, although the flags that it reports are those of its shared library."""
    path = Path(sys.executable).resolve()
    optimized = "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS") or path.parent == Path("/usr/bin")
    return f"Python {platform.python_version()} ({path}){'' if optimized else ', built without PGO'}"


def table(heads: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Text with aligned columns: the first to the left, the others to the right."""
    lines = [[str(cell) for cell in row] for row in [heads, *rows]]
    widths = [max(len(line[column]) for line in lines) for column in range(len(heads))]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(
        "  ".join([first.ljust(widths[0]), *(cell.rjust(width) for cell, width in zip(rest, widths[1:], strict=True))])
        for first, *rest in lines
    )
