"""The figures of a run, and their table."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import msgspec

from benchmarks.fleet.workload import Workload

P99_S_MAX = 0.25
HOPELESS_P99_S, HOPELESS_SHARE = 2.0, 0.02
"""A sweep ends after a rate with a longer p99, or with a larger share of failed calls and missing messages."""
HEADS = (
    *("system", "messages/s", "cores", "ms per message", "send p50", "longest send", "delivery p50", "delivery p99"),
    *("failed", "missing", "etcd", "generator", "network", "remarks"),
)
LEGEND = (
    "Times are in seconds from when the send was due. Cores are the servers'; ShadowQ's are its managers and nodes,"
    " without etcd.\nThe cores of etcd, the generator and the network are apart."
    " The CPU time per message is that beyond the cores at the rate 0."
)


class Row(msgspec.Struct):
    """A time is None if no message has got so far.

    ``cores`` is by role. ``failed`` counts calls by kind, and ``reasons`` has the most frequent errors. ``missing``
    counts acknowledged messages that did not arrive. ``figures`` has what only some cases measure.
    """

    rate: int
    sends: int
    cores: dict[str, float]
    send_p50_s: float | None
    send_longest_s: float | None
    delivery_p50_s: float | None
    delivery_p99_s: float | None
    failed: dict[str, int]
    reasons: dict[str, int]
    missing: int
    phase: str = ""
    figures: dict[str, float] = {}

    @property
    def faults(self) -> int:
        return sum(self.failed.values()) + self.missing

    @property
    def remarks(self) -> str:
        figures = [f"{name}: {value:g}" for name, value in self.figures.items()]
        return "; ".join(figures + [f"{count} x {reason}" for reason, count in self.reasons.items()])

    @property
    def is_within_limit(self) -> bool:
        return not self.faults and (self.delivery_p99_s or 0) <= P99_S_MAX

    @property
    def is_hopeless(self) -> bool:
        return bool(self.sends) and (
            (self.delivery_p99_s or 0) > HOPELESS_P99_S or self.faults > HOPELESS_SHARE * self.sends
        )


class Series(msgspec.Struct):
    """One system's rows. ``leaders`` counts the queues that each region led at the start."""

    system: str
    name: str
    leaders: dict[str, int] = {}
    rows: list[Row] = []
    error: str = ""

    def highest_rate(self) -> int:
        """Returns the highest rate that was within the limit, as were all lower ones."""
        return max((row.rate for row in itertools.takewhile(lambda row: row.is_within_limit, self.rows)), default=0)

    def message_ms(self, row: Row) -> float | None:
        """Returns the servers' CPU time per message beyond that of waiting, if the rate 0 was measured."""
        waiting = self.rows[0]
        if waiting.rate or not row.rate:
            return None
        return (row.cores["servers"] - waiting.cores["servers"]) / row.rate * 1000

    def cells(self, row: Row) -> list[object]:
        times = (row.send_p50_s, row.send_longest_s, row.delivery_p50_s, row.delivery_p99_s)
        failed = ", ".join(f"{count} {kind}" for kind, count in row.failed.items()) or 0
        others = (_number(row.cores.get(role), 2) for role in ("etcd", "generator", "network"))
        name = f"{self.name}, {row.phase}" if row.phase else self.name
        costs = _number(row.cores["servers"], 2), _number(self.message_ms(row), 1)
        return [
            name,
            row.rate,
            *costs,
            *(_number(one, 3) for one in times),
            failed,
            row.missing,
            *others,
            row.remarks,
        ]


class Results(msgspec.Struct):
    case: str
    workload: Workload
    hardware: str
    series: list[Series] = []


def quantile(values: Sequence[float], share: float) -> float | None:
    return sorted(values)[min(len(values) - 1, int(share * len(values)))] if values else None


def _number(value: float | None, digits: int) -> str:
    return "" if value is None else f"{value:.{digits}f}"
