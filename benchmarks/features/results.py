"""What was measured, which requirements it misses, and the table of it."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.features.case import Case
from benchmarks.harness.measuring import MIB, table

ROUND_TRIP_MS = 40
GROWTH = 10
"""The large size is this many times the usual one."""
CPU_GROWTH_MAX = 12
CPU_RESOLUTION_S = 0.1
"""A smaller CPU time counts as this much in a ratio, since the servers' idle use is known no better."""
MEMORY_BYTES_MAX = 1024 * MIB
"""For each process. Nodes are started with this limit."""
BYSTANDER_DELAY_MS_MAX = 100
BULK_TASKS = 1_000
BULK_ROUND_TRIPS_MAX = 5


@dataclass(frozen=True)
class Result:
    """``calls``: the client's round trips. ``waiting_s``: the part of ``wall_s`` in which no process had work to do.

    The peaks are those of the largest process.
    """

    size: int
    wall_s: float
    calls: int
    waiting_s: float
    client_cpu_s: float
    server_cpu_s: float
    client_peak_bytes: int
    server_peak_bytes: int
    bystander_ms: float
    usual_ms: float

    @property
    def waits(self) -> int:
        """A lower bound of the round trips, with those among the servers."""
        return int(self.waiting_s * 1000 / ROUND_TRIP_MS)


Outcomes = dict[tuple[Case, int], Result | str]
"""By the case and the factor of its size. A text says why the case has failed."""


def cpu_growth(result: Result, usual: Result) -> float:
    """The greater of the client's and the servers' ratio. In a sum, a command's start would hide the servers'."""
    return max(
        result.client_cpu_s / max(usual.client_cpu_s, CPU_RESOLUTION_S),
        result.server_cpu_s / max(usual.server_cpu_s, CPU_RESOLUTION_S),
    )


def misses(case: Case, result: Result, usual: Result | None) -> list[str]:
    """``usual``: the same case at a tenth of the size."""
    is_bulk_call = case.is_bulk_call and result.size <= BULK_TASKS
    missed = {
        "CPU": usual is not None and cpu_growth(result, usual) > CPU_GROWTH_MAX,
        "MEMORY": max(result.client_peak_bytes, result.server_peak_bytes) > MEMORY_BYTES_MAX,
        "BYSTANDER": result.bystander_ms > result.usual_ms + BYSTANDER_DELAY_MS_MAX,
        "TRIPS": is_bulk_call and max(result.calls, result.waits) > BULK_ROUND_TRIPS_MAX,
    }
    return [name for name, is_missed in missed.items() if is_missed]


def report(outcomes: Outcomes, before: Outcomes | None = None) -> str:
    """With ``before``, each row also has its ratios to that."""
    heads = ["case", "size", "wall s", "calls", "waits", "CPU s: client", "servers", "growth", "MiB: client", "server"]
    heads += ["bystander ms", "usual", *(["wall / before", "CPU / before"] if before else []), "misses"]
    cases = dict.fromkeys(case for case, _ in outcomes)
    rows, failures = [], []
    for case, factor in ((case, factor) for case in cases for factor in (1, GROWTH) if (case, factor) in outcomes):
        result, usual = outcomes[case, factor], outcomes.get((case, 1))
        if isinstance(result, str):
            rows.append([case.name, *[""] * (len(heads) - 2), "FAILED"])
            failures.append(f"FAILED: {case.name}, at {factor} times its usual size: {result}")
            continue
        usual = usual if factor == GROWTH and isinstance(usual, Result) else None
        ratios = _ratios(result, before.get((case, factor))) if before else []
        rows.append([*_cells(case, result, usual), *ratios, " ".join(misses(case, result, usual))])
    return "\n".join([table(heads, rows), *failures])


def _cells(case: Case, result: Result, usual: Result | None) -> list[object]:
    return [
        case.name,
        f"{result.size:,} {case.unit}" if case.size else "",
        f"{result.wall_s:.2f}",
        result.calls,
        result.waits,
        f"{result.client_cpu_s:.2f}",
        f"{result.server_cpu_s:.2f}",
        f"{cpu_growth(result, usual):.1f}" if usual else "",
        result.client_peak_bytes // MIB,
        result.server_peak_bytes // MIB,
        f"{result.bystander_ms:.0f}",
        f"{result.usual_ms:.0f}",
    ]


def _ratios(now: Result, before: Result | str | None) -> list[str]:
    if not isinstance(before, Result):
        return ["", ""]
    now_s, before_s = (one.client_cpu_s + one.server_cpu_s for one in (now, before))
    return [f"{now.wall_s / before.wall_s:.2f}", f"{now_s / before_s:.2f}"]
