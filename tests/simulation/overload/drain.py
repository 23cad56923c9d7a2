"""As peak.py, with consumers for every queue."""

from __future__ import annotations

from random import Random

from distribution_manager.core.overload.cpu_scheduler import CALL_COST
from tests.simulation.overload.peak import PEAK_S, WARM_S, PeakWorld

QUIET_CONSUMERS = 16
LAST_RECEIVE_S = PEAK_S + 4


class DrainWorld(PeakWorld):
    def __init__(self, seed: int, tracing: bool = False) -> None:
        self._quiet, self._loud = ([], []), []
        super().__init__(seed, tracing)
        random, peak = Random(f"consumers {seed}"), self.peak
        each = 1 + max(peak.per_s // 16, random.choice((8, 40))) // peak.queues
        self.consumers = region, _, from_s = random.choice("abc"), each, random.choice((0, 0, WARM_S))
        """Of the loud queues: their region, how many each queue has, and when they begin."""
        self._quiet = self.consume(peak.quiet_region, 0, QUIET_CONSUMERS, LAST_RECEIVE_S)
        loud = (self.consume(region, 1 + queue, each, LAST_RECEIVE_S) for queue in range(peak.queues))
        self.loop.later(from_s * 1e6, self._loud.extend, loud)

    def stored(self) -> int:
        received = (call for receives, _ in (self._quiet, *self._loud) for call in receives if call.status == "ok")
        return super().stored() + sum(call.messages for call in received)

    def _share(self, loud: list) -> float:
        """A manager's CPU time goes to its consumers first, so their calls count, too."""
        region, resource = self.consumers[0], self.peak.resource
        shared = region != "a" if resource == "owner_cpu" else resource == "manager_cpu" and region in self.peak.regions
        calls = (call for kinds in self._loud for calls in kinds for call in calls if WARM_S <= call.ended_s < PEAK_S)
        cost_per_s = CALL_COST * sum(1 for _ in calls) / (PEAK_S - WARM_S) if shared else 0
        return super()._share(loud) + cost_per_s / getattr(self.capacities, resource)
