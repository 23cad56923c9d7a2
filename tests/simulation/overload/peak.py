"""One seed: a scarce resource, a mix of sizes, queues and regions, and several times what the cluster can carry."""

from __future__ import annotations

from random import Random

import msgspec

from distribution_manager.core.overload.cpu_scheduler import CALL_COST, WAVE_COST
from tests.simulation.bounds import bounds
from tests.simulation.cluster.loop import MS
from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.world import LoadedWorld, goodput
from tests.simulation.world import Report

REAL_MANAGER_COST_PER_S = 15_000 * CALL_COST
CALM_S, WARM_S, PEAK_S = 3, 7, 15
"""When the half load ends, measuring begins, and the overload ends."""


class Peak(msgspec.Struct):
    """``per_s``: the sends that the resource carries."""

    resource: str
    size_bytes: int
    per_s: int
    times: float
    regions: str
    quiet_region: str
    queues: int
    trip_ms: int
    fsync_ms: int


def draw_peak(seed: int) -> Peak:
    random = Random(seed)
    resource = random.choice(("link", "link", "link", "disk", "node_cpu", "manager_cpu", "owner_cpu"))
    size_bytes, per_s = random.choice(((4_000, 500), (20_000, 100), (50_000, 200), (250_000, 50), (1_000_000, 12)))
    regions = random.choice({"manager_cpu": "ab", "owner_cpu": ("b", "bc")}.get(resource, ("a", "b", "ab", "abc")))
    times = 2 if resource == "manager_cpu" else random.choice((2, 4, 10))
    if resource == "manager_cpu":
        size_bytes, per_s = 4_000, 1_000
    rest = random.choice("abc"), random.choice((1, 1, 3, 12)), random.choice((40, 40, 100)), random.choice((1, 1, 8))
    if resource == "disk" and random.random() >= 0.5:
        resource = "disk_quota"
    return Peak(resource, size_bytes, per_s, times, regions, *rest)


class PeakWorld(LoadedWorld):
    def __init__(self, seed: int, tracing: bool = False) -> None:
        self.peak = peak = draw_peak(seed)
        cost = peak.size_bytes + CALL_COST * (peak.resource in ("manager_cpu", "owner_cpu"))
        capacities = Capacities(**{peak.resource: cost * peak.per_s})
        super().__init__(capacities, 1 + peak.queues, peak.trip_ms, tracing, seed=seed, fsync_us=peak.fsync_ms * MS)

    def _phase(self, times: float, until_s: float) -> tuple[list, list[list]]:
        peak = self.peak
        quiet = self.produce(peak.quiet_region, [0], 100, 20, until_s)
        queues, per_s = list(range(1, 1 + peak.queues)), times * peak.per_s / len(peak.regions)
        loud = [self.produce(region, queues, peak.size_bytes, per_s, until_s) for region in peak.regions]
        self.run_until(until_s)
        return quiet, loud

    def run(self) -> Report:
        """A manager is far slower here than a real one, so that a run is short. Its rounds shrink alike."""
        scale = min(1, self.capacities.manager_cpu / REAL_MANAGER_COST_PER_S)
        with bounds({"round_cost": int(scale * WAVE_COST)}):
            return self._judged_run()

    def _share(self, loud: list) -> float:
        return goodput(loud, WARM_S, PEAK_S) / self.peak.per_s

    def _judged_run(self) -> Report:
        peak = self.peak
        calm, _ = self._phase(0.5, CALM_S)
        quiet, by_region = self._phase(peak.times, PEAK_S)
        loud = [call for calls in by_region for call in calls]
        by_queue = [[call for call in loud if call.queue == 1 + queue] for queue in range(peak.queues)]
        return self.judge(peak.resource, peak, self._share(loud), [quiet, *by_region, *by_queue], calm)
