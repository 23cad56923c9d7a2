"""A row's figures, and the rules by which they are judged."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

from benchmarks.harness.measuring import MIB
from benchmarks.overload.calls import latency_ms, with_outcome
from benchmarks.overload.testbed import Measurement

LINK_OR_DISK_PERCENT_MIN = 75
MANAGER_PERCENT_MIN = 60
QUIET_P99_S_MAX = 0.5
OUTAGE_S_MAX = 5.0


class Figures(NamedTuple):
    """A figure that is NaN was not measured. ``goodput_percent`` is of the capacity, or of a load that is lower."""

    capacity_per_s: float
    goodput_percent: float
    acknowledged_p99_s: float
    held: int
    refused: int
    refused_attempts: int
    slowest_refusal_s: float
    failed: int
    refused_but_stored: float
    lost: float
    quiet_p99_s: float
    quiet_failed: int
    takeovers: float
    outage_s: float
    manager_peak_mib: float


def figures_of(measured: Measurement, times: float) -> Figures:
    """A failed send may have been stored. So only a surplus beyond the failed sends proves that a refused one was."""
    loud, surplus = measured.loud, measured.surplus
    refusals_s = [seconds for call in loud for seconds in call.refusals_s]
    failed = len(with_outcome(loud, "failed"))
    return Figures(
        capacity_per_s=measured.capacity_per_s,
        goodput_percent=100 * measured.goodput_per_s / (min(times, 1) * measured.capacity_per_s),
        acknowledged_p99_s=latency_ms(with_outcome(loud, "ok"), 0.99) / 1000,
        held=len(with_outcome(loud, "held")),
        refused=len(with_outcome(loud, "refused")),
        refused_attempts=len(refusals_s),
        slowest_refusal_s=max(refusals_s, default=math.nan),
        failed=failed,
        refused_but_stored=math.nan if math.isnan(surplus) else max(0, surplus - failed),
        lost=math.nan if math.isnan(surplus) else max(0, -surplus),
        quiet_p99_s=latency_ms(measured.quiet, 0.99) / 1000,
        quiet_failed=sum(call.outcome != "ok" for call in measured.quiet),
        takeovers=measured.takeovers,
        outage_s=measured.outage_s,
        manager_peak_mib=measured.manager_peak_bytes / MIB,
    )


Rules = Mapping[str, Callable[[Figures], bool]]
"""Each rule has the words for its miss, and a function that tells whether it is missed. NaN misses no rule."""

_ALWAYS: Rules = {
    "a quiet call failed": lambda one: one.quiet_failed > 0,
    "refused but stored": lambda one: one.refused_but_stored > 0,
    "acknowledged but not stored": lambda one: one.lost > 0,
}
_WITHOUT_FAULTS: Rules = {
    **_ALWAYS,
    f"quiet p99 over {QUIET_P99_S_MAX:g} s": lambda one: one.quiet_p99_s > QUIET_P99_S_MAX,
    "a call failed or timed out": lambda one: one.failed > 0,
    "an unplanned takeover": lambda one: one.takeovers > 0,
}


def _steady(percent_min: int) -> Rules:
    return {f"goodput under {percent_min} %": lambda one: one.goodput_percent < percent_min, **_WITHOUT_FAULTS}


LINK_OR_DISK = _steady(LINK_OR_DISK_PERCENT_MIN)
MANAGER = _steady(MANAGER_PERCENT_MIN)
BURST: Rules = {"a refusal in a burst": lambda one: one.refused_attempts > 0, **_WITHOUT_FAULTS}
LAG: Rules = {f"no service for over {OUTAGE_S_MAX:g} s": lambda one: one.outage_s > OUTAGE_S_MAX, **_ALWAYS}


def misses(rules: Rules, figures: Figures) -> list[str]:
    return [words for words, is_missed in rules.items() if is_missed(figures)]
