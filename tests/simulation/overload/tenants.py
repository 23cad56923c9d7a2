"""One seed: several tenants flood queues that have different owners, with different sizes, from different regions."""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from tests.simulation.cluster.loop import MS
from tests.simulation.outages.script import REGIONS
from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.world import LoadedWorld, goodput
from tests.simulation.world import Report

CALM_S, WARM_S, PEAK_S = 2, 7, 15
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
        first, *others = self.tenants
        calm = self.produce(first.region, [0], first.size_bytes, 20, CALM_S)
        self.run_until(CALM_S)
        quiet = self.produce(first.region, [0], first.size_bytes, 20, PEAK_S)
        floods = [
            self.produce(one.region, [queue], one.size_bytes, 2 * self.rate / one.size_bytes, PEAK_S, key=f"k{queue}")
            for queue, one in enumerate(others, 1)
        ]
        self.run_until(PEAK_S)
        sent = (goodput(calls, WARM_S, PEAK_S) * one.size_bytes for one, calls in zip(others, floods, strict=True))
        return self.judge(self.resource, self.tenants, sum(sent) / self.rate, [quiet, *floods], calm)
