"""The table's rows and the plot."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.measuring import MIB, Timings
from benchmarks.overload.calls import goodput_per_s, latency_ms, with_outcome
from benchmarks.overload.testbed import Measurement

LATE_MS_MAX = 20
"""A generator whose calls begin later than this is mentioned: the machine was too busy."""
REASONS_MAX = 3
COLUMNS = {
    "goodput, calls/s": lambda one: goodput_per_s(one.loud, one.load.seconds),
    "goodput, % of capacity": lambda one: 100 * goodput_per_s(one.loud, one.load.seconds) / one.capacity_per_s,
    "acknowledged p99, ms": lambda one: latency_ms(with_outcome(one.loud, "ok"), 0.99),
    "refused": lambda one: len(with_outcome(one.loud, "refused")),
    "refusals' p95, ms": lambda one: latency_ms(with_outcome(one.loud, "refused"), 0.95),
    "failed": lambda one: len(with_outcome(one.loud, "failed")),
    "refused or failed, but stored": lambda one: one.unacknowledged_stored,
    "quiet p99, ms": lambda one: latency_ms(one.quiet, 0.99),
    "its normal, ms": lambda one: latency_ms(one.normal, 0.99),
    "quiet errors": lambda one: sum(call.outcome != "ok" for call in one.quiet),
    "manager's peak, MiB": lambda one: one.manager_peak_bytes / MIB,
    "unplanned takeovers": lambda one: one.unplanned_takeovers,
}
PLOTTED = {"goodput, % of capacity": "linear", "acknowledged p99, ms": "log", "quiet p99, ms": "log"}
HEADS = ("case", "system", "load", *COLUMNS, "remarks")


class Row(NamedTuple):
    """``times``: the offered load, as a multiple of the capacity. ``figures``: by the names of COLUMNS."""

    case: str
    system: str
    times: float | None
    figures: dict[str, float]
    remarks: str

    def cells(self) -> list[str]:
        figures = (self.figures.get(name, math.nan) for name in COLUMNS)
        texts = ("" if math.isnan(figure) else f"{figure:,.0f}" for figure in figures)
        return [self.case, self.system, f"{self.times:g}" if self.times else "", *texts, self.remarks]


def row_of(case: str, system: str, times: float | None, measured: Measurement) -> Row:
    figures = {name: figure(measured) for name, figure in COLUMNS.items()}
    return Row(case, system, times, figures, "; ".join(_remarks(measured)))


def _remarks(measured: Measurement) -> Iterator[str]:
    calls = measured.loud + measured.quiet + measured.consumed
    if measured.remark:
        yield measured.remark
    if measured.consumed:
        deleted, sent = sum(call.deleted for call in measured.consumed), len(with_outcome(measured.loud, "ok"))
        yield f"consumers deleted {deleted:,} of {sent * measured.load.batch:,} messages"
    for outcome in ("refused", "failed"):
        for reason, count in Counter(call.reason for call in with_outcome(calls, outcome)).most_common(REASONS_MAX):
            yield f"{count:,} {outcome}: {reason}"
    if measured.promotions > 0:
        yield f"promotions: {measured.promotions}"
    if (late_ms := Timings([call.began_s - call.due_s for call in calls]).quantile_ms(0.99)) > LATE_MS_MAX:
        yield f"the generator was {late_ms:,.0f} ms late (p99)"


def plot(rows: Sequence[Row], path: Path) -> None:
    """A panel for each of PLOTTED, with a line for each system."""
    figure = Figure(figsize=(11, 3.6), layout="constrained")
    loads = sorted({row.times for row in rows})
    for axes, (column, scale) in zip(figure.subplots(ncols=len(PLOTTED)), PLOTTED.items(), strict=True):
        for system, marker in zip(dict.fromkeys(row.system for row in rows), "os^", strict=False):
            points = sorted((row.times, row.figures[column]) for row in rows if row.system == system)
            axes.plot(*zip(*points, strict=True), marker=marker, label=system)
        axes.set(title=column, xlabel="offered load, times the link's capacity", xscale="log", yscale=scale)
        axes.set_ylim((0, 105) if scale == "linear" else (10, 100_000))
        axes.set_xticks(loads, [f"{times:g}" for times in loads])
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.minorticks_off()
        axes.grid(alpha=0.3)
    figure.legend(handles=figure.axes[0].lines, loc="outside upper center", ncols=3, frameon=False)
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path)
