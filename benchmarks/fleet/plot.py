"""The plot of a sweep. It has no background, and its colours can be read on white and on black."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.fleet.results import P99_S_MAX, Series

INK = "#7d8590"
LOOKS = {
    "shadowq": ("#2f81f7", "o", "-"),
    "0.6.0": (INK, "v", "--"),
    "nats": ("#2da44e", "s", "-"),
    "rabbitmq": ("#e16f24", "D", "-"),
}
"""Each system has a colour, a marker and a kind of line."""
STYLE: Any = {
    **dict.fromkeys(("text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"), INK),
    "axes.spines.top": False,
    "axes.spines.right": False,
    "font.size": 10,
    "svg.fonttype": "none",
    "svg.hashsalt": "fleet",
}


def plot(all_series: Sequence[Series], path: Path) -> None:
    import matplotlib as mpl  # noqa: PLC0415 - a bench-only dependency
    from matplotlib.figure import Figure  # noqa: PLC0415
    from matplotlib.ticker import LogLocator, NullLocator  # noqa: PLC0415

    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(8.5, 3.2), layout="constrained")
        latency, cpu = figure.subplots(1, 2, sharex=True)
        faulty = []
        for series in (one for one in all_series if one.rows):
            colour, marker, line = LOOKS[series.system]
            look = {"color": colour, "marker": marker, "linestyle": line, "markersize": 4}
            sent = [row for row in series.rows if row.delivery_p99_s is not None]
            latency.plot([row.rate for row in sent], [row.delivery_p99_s for row in sent], **look)
            cores = [row.cores["servers"] for row in series.rows]
            cpu.plot([row.rate for row in series.rows], cores, label=series.name, **look)
            faulty += [(row.rate, row.delivery_p99_s) for row in sent if row.faults]
        if faulty:
            latency.plot(*zip(*faulty, strict=True), "x", color="#e5534b", markersize=10, label="with failures")
        latency.axhline(P99_S_MAX, color=INK, linewidth=0.8, linestyle=":")
        latency.set_yscale("log")
        latency.yaxis.set_major_locator(LogLocator(subs=(1, 2.5, 5)))
        latency.yaxis.set_minor_locator(NullLocator())
        latency.yaxis.set_major_formatter("{x:g}")
        cpu.set_ylim(bottom=0)
        for panel, title in ((latency, "Delivery p99, seconds"), (cpu, "Servers' CPU time, cores")):
            panel.set_title(title, loc="left", fontsize=11)
            panel.set_xlabel("messages per second")
            panel.grid(axis="y", color=INK, alpha=0.2)
        figure.legend(loc="outside lower center", ncols=5, frameon=False, fontsize=9, columnspacing=1.2)
        figure.savefig(path, transparent=True, metadata={"Date": None})
