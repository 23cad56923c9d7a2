"""The results of a comparison as tables and as a plot.

Model: results are grouped by kind and workload. Each is the median over the rounds. Ratios are taken in each round.
"""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

from benchmarks.harness.measuring import table
from benchmarks.harness.workloads import CYCLE

Result = dict[str, Any]
Group = tuple[str, str]
"""(kind, workload)"""

COLUMNS = {
    "messages/s": "per_second",
    "p50 ms": "p50_ms",
    "p99 ms": "p99_ms",
    "p99.9 ms": "p999_ms",
    "CPU s/million": "cpu_seconds_per_million",
    "B to disk/body B": "written_per_body_byte",
    "B between/body B": "between_regions_per_body_byte",
    "peak MiB": "peak_bytes",
}
_DIGITS = {"per_second": 0, "cpu_seconds_per_million": 0, "peak_bytes": 0}
_DIGITS_DEFAULT = 2


def grouped(report: Result) -> dict[Group, dict[str, list[Result]]]:
    """(kind, workload) -> system -> results."""
    groups: dict[Group, dict[str, list[Result]]] = {}
    for item in report["results"]:
        groups.setdefault((item["kind"], item["workload"]), {}).setdefault(item["system"], []).append(item)
    return groups


def ratios_of(ours: list[Result], others: list[Result]) -> list[float]:
    """The ratio of the rates, in each round that both have."""
    rates = {item["round"]: item["per_second"] for item in others}
    return [item["per_second"] / rates[item["round"]] for item in ours if rates.get(item["round"])]


def text_of(report: Result, ours: str) -> str:
    """``ours``: the name of the system that is compared with each of the others."""
    lines = [
        f"{report['began']}, {report['machine']}, load {report['load_before'][0]:.1f} to {report['load_after'][0]:.1f},"
        f" {report['rounds']} rounds of {report['seconds']} s ({report['many_queues_seconds']} s with many queues),"
        f" {report['distance_ms']} ms between regions",
        *(f"  {name}: {note}" for name, note in report["notes"].items()),
        *(f"  {name}: ABSENT: {reason}" for name, reason in report["absent"].items()),
        *(f"  LEFT OUT: {line}" for line in report["left_out"]),
        *(f"  FAILED: {failure}" for failure in report["failures"]),
        "  " + ", ".join(f"{name} {value:.1f}" for name, value in report["machine_limits"].items()),
        "",
    ]
    for (kind, workload), by_system in grouped(report).items():
        lines.append(f"{kind}, {workload}")
        rows = [_row(name, items, by_system.get(ours, []), name == ours) for name, items in by_system.items()]
        lines += [table(["system", *COLUMNS, f"{ours}'s ratio (min-max)"], rows), ""]
    return "\n".join([*lines, _summary(report, ours), "", _costs(report, ours), ""])


def _median(items: list[Result], field: str) -> float:
    return float(statistics.median(item[field] for item in items))


def _summary(report: Result, ours: str) -> str:
    others = [name for name in report["notes"] if name != ours]
    rows = []
    for group, by_system in grouped(report).items():
        if items := by_system.get(ours):
            row = [", ".join(group), f"{_median(items, 'per_second'):,.0f}", f"{_median(items, 'p50_ms'):.1f}"]
            ratios = (ratios_of(items, by_system.get(name, [])) for name in others)
            rows.append(row + [f"{statistics.median(found):.2f}" if found else "" for found in ratios])
    return table([ours, "messages/s", "p50, ms", *(f"ratio to {name}" for name in others)], rows)


def _costs(report: Result, ours: str) -> str:
    rows = []
    for (kind, workload), by_system in grouped(report).items():
        if kind == CYCLE and (items := by_system.get(ours)) and "manager_cpu_us" in items[0]:
            times = [_median(items, field) for field in ("manager_cpu_us", "node_cpu_us")]
            shares = (_median(items, field) for field in ("between_regions_per_body_byte", "written_per_body_byte"))
            sizes = [share * items[0]["body_bytes"] for share in shares]
            rows.append([workload, *(f"{value:,.0f}" for value in times + sizes)])
    heads = ["cost per cycle", "manager CPU, µs", "node CPU, µs", "bytes between regions", "bytes to all disks"]
    return table(heads, rows) if rows else ""


def _row(name: str, items: list[Result], ours: list[Result], is_ours: bool) -> list[str]:
    cells = [name]
    for field in COLUMNS.values():
        values = [item[field] for item in items if field in item]
        scale = 2**20 if field == "peak_bytes" else 1
        digits = _DIGITS.get(field, _DIGITS_DEFAULT)
        cells.append(f"{statistics.median(values) / scale:,.{digits}f}" if values else "")
    rates = {item["round"]: item["per_second"] for item in items}
    ratios = ratios_of(ours, items)
    if ratios and not is_ours:
        cells.append(f"{statistics.median(ratios):.2f} x ({min(ratios):.2f}-{max(ratios):.2f})")
    else:
        cells.append(f"{min(rates.values()):,.0f}-{max(rates.values()):,.0f}/s")
    return cells


def plot(report: Result, path: Path) -> bool:
    """Plots the median throughput with minimum and maximum. False if matplotlib is not installed."""
    try:
        from matplotlib import pyplot  # noqa: PLC0415 - optional
    except ImportError:
        return False
    groups = grouped(report)
    names = list(report["notes"])
    height = 0.8 / max(1, len(names))
    figure, axes = pyplot.subplots(figsize=(11, 1 + 0.6 * len(groups)))
    for place, name in enumerate(names):
        found = [
            (index, [item["per_second"] for item in by_system[name]])
            for index, by_system in enumerate(groups.values())
            if name in by_system
        ]
        medians = [statistics.median(values) for _, values in found]
        below = [median - min(values) for median, (_, values) in zip(medians, found, strict=True)]
        above = [max(values) - median for median, (_, values) in zip(medians, found, strict=True)]
        places = [index + place * height for index, _ in found]
        axes.barh(places, medians, height=height, label=name, xerr=[below, above], error_kw={"linewidth": 0.7})
    axes.set_yticks([index + 0.4 for index in range(len(groups))])
    axes.set_yticklabels([f"{kind}, {workload}" for kind, workload in groups], fontsize=7)
    axes.invert_yaxis()
    axes.set_xscale("log")
    axes.set_xlabel("messages per second: median, minimum, maximum over rounds")
    axes.legend(fontsize=7)
    figure.tight_layout()
    figure.savefig(path)
    pyplot.close(figure)
    return True
