"""The table's rows."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from benchmarks.harness.measuring import Timings
from benchmarks.overload.calls import with_outcome
from benchmarks.overload.testbed import Measurement

LATE_MS_MAX = 20
"""A generator whose calls begin later than this is mentioned: the machine was too busy."""
REASONS_MAX = 3
COLUMNS = {
    "capacity_per_s": "capacity, calls/s",
    "goodput_percent": "goodput, %",
    "acknowledged_p99_s": "acknowledged p99, s",
    "held": "held back by the pool",
    "refused": "refused calls",
    "refused_attempts": "refused attempts",
    "slowest_refusal_s": "slowest refusal, s",
    "failed": "failed",
    "refused_but_stored": "refused but stored",
    "quiet_p99_s": "quiet p99, s",
    "quiet_failed": "quiet failed",
    "takeovers": "unplanned takeovers",
    "outage_s": "serves again after, s",
    "manager_peak_mib": "manager's peak, MiB",
}
"""These are the heads of the fields of ``contract.Figures``."""
HEADS = ("mix", "system", "load", "verdict", "missed", *COLUMNS.values(), "remarks")


class Row(NamedTuple):
    """``times`` is the offered load, as a multiple of the capacity. A row without ``figures`` was not measured."""

    mix: str
    system: str
    times: float | None
    figures: dict[str, float]
    misses: Sequence[str]
    remarks: str

    def cells(self) -> list[str]:
        verdict = "NOT MEASURED" if not self.figures else "MISS" if self.misses else "pass"
        texts = (_text(name, self.figures.get(name, math.nan)) for name in COLUMNS)
        times = f"{self.times:g}" if self.times else ""
        return [self.mix, self.system, times, verdict, "; ".join(self.misses), *texts, self.remarks]


def _text(name: str, figure: float) -> str:
    is_time = name.endswith("_s") and not name.endswith("_per_s")
    return "" if math.isnan(figure) else f"{figure:,.{2 if is_time else 0}f}"


def remarks(measured: Measurement) -> Iterator[str]:
    calls = measured.loud + measured.quiet
    if measured.remark:
        yield measured.remark
    for outcome in ("refused", "failed"):
        for reason, count in Counter(call.reason for call in with_outcome(calls, outcome)).most_common(REASONS_MAX):
            yield f"{count:,} {outcome}: {reason}"
    delays = Timings([call.began_s - call.due_s for call in calls if call.outcome != "held"])
    if (late_ms := delays.quantile_ms(0.99)) > LATE_MS_MAX:
        yield f"the generator was {late_ms:,.0f} ms late (p99)"
