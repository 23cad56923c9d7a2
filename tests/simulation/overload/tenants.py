"""One seed: several tenants flood queues that have different owners, with different sizes, from different regions.

It fails if the scarce resource idles, a tenant starves, a quiet queue suffers, or refusals are slow or stored.
"""

from __future__ import annotations

from collections import Counter
from math import inf
from random import Random
from typing import NamedTuple

from tests.cluster.loop import MS
from tests.simulation.outages.script import REGIONS
from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.world import LoadedWorld, goodput, percentile
from tests.simulation.world import Report

BEGIN_S, CALM_S, WARM_S, PEAK_S, END_S = 12, 15, 20, 28, 39
"""The queues' creation is forgotten by the first."""
SIZES = {3e6: (8_000, 30_000, 100_000), 12e6: (40_000, 250_000, 1_000_000)}
"""By the capacity."""


class Tenant(NamedTuple):
    region: str
    owner: str
    size_bytes: int


class TenantsWorld(LoadedWorld):
    def __init__(self, seed: int, tracing: bool = False) -> None:
        draw = Random(seed).choice
        self.resource, self.rate = draw(("link", "link", "link", "disk_quota", "link")), draw(list(SIZES))
        sizes = [100, *(draw(SIZES[self.rate]) for _ in range(draw((2, 3))))]
        self.tenants = [Tenant(draw(REGIONS), draw(REGIONS), size) for size in sizes]
        """The first is quiet."""
        capacities, owners = Capacities(**{self.resource: self.rate}), [one.owner for one in self.tenants]
        super().__init__(capacities, len(sizes), tracing=tracing, owners=owners, seed=seed, fsync_us=draw((1, 4)) * MS)

    def run(self) -> Report:
        self.run_until(BEGIN_S)
        first, *others = self.tenants
        calm = self.produce(first.region, [0], first.size_bytes, 20, CALM_S)
        self.run_until(CALM_S)
        epochs = sum(record.epoch for record in self.records().values())
        quiet = self.produce(first.region, [0], first.size_bytes, 20, PEAK_S)
        floods = [
            self.produce(one.region, [queue], one.size_bytes, 2 * self.rate / one.size_bytes, PEAK_S, key=f"k{queue}")
            for queue, one in enumerate(others, 1)
        ]
        self.run_until(END_S)
        loud = [call for calls in floods for call in calls]
        statuses = Counter(call.status for call in (*calm, *quiet, *loud))
        shares = [
            goodput(calls, WARM_S, PEAK_S) * one.size_bytes / self.rate
            for one, calls in zip(others, floods, strict=True)
        ]
        self.figures = {
            "goodput": (sum(shares), 0.8 if self.resource == "link" else 0.7, inf),
            "a tenant's share": (len(shares) * min(shares), 0.25, inf),
            "quiet p99": (percentile(quiet, 0.99) / percentile(calm, 0.99), 0, 3),
            "refusals' p95": (percentile([call for call in loud if call.status != "ok"], 0.95), 0, 1),
            "failed": (statuses["failed"] + sum(call.status != "ok" for call in quiet), 0, 0),
            "refused but stored": (self.stored() - statuses["ok"], 0, 0),
            "takeovers": (sum(record.epoch for record in self.records().values()) - epochs, 0, 0),
        }
        return self.judged(self.figures, statuses, self.resource, self.tenants)
