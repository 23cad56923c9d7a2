"""As peak.py, with consumers for every queue. They must keep up, and the quiet queue's messages must arrive quickly."""

from __future__ import annotations

from math import inf
from random import Random

from distribution_manager.core.overload.cpu_scheduler import CALL_COST
from tests.simulation.overload.peak import CALM_S, END_S, PEAK_S, WARM_S, PeakWorld
from tests.simulation.overload.world import Call, goodput, percentile

QUIET_CONSUMERS = 16
LAST_RECEIVE_S = END_S - 4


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

    def _further_figures(self, calm: list, quiet: list, loud: list) -> dict[str, tuple[float, float, float]]:
        receives, deletes = ([call for calls in kind for call in calls] for kind in zip(*self._loud, strict=True))
        arrivals = sorted(call.ended_s for call in self._quiet[0] for _ in range(call.messages))
        sends = [*calm, *quiet]  # the queue has had messages before them
        deliveries = [Call(0, send.began_s, at_s) for send, at_s in zip(sends, arrivals[-len(sends) :], strict=False)]
        before = [call for call in deliveries if call.began_s < CALM_S]
        failed = [call for call in (*deletes, *self._quiet[0], *self._quiet[1]) if call.status != "ok"]
        # a manager's CPU time goes to its consumers first, so their calls count, too
        region, resource = self.consumers[0], self.peak.resource
        shared = region != "a" if resource == "owner_cpu" else resource == "manager_cpu" and region in self.peak.regions
        calls = sum(WARM_S <= call.ended_s < PEAK_S for call in (*receives, *deletes)) if shared else 0
        used = calls * CALL_COST / (PEAK_S - WARM_S) / getattr(self.capacities, resource)
        sent, *bounds = self.figures["goodput"]
        return {
            "goodput": (sent + used, *bounds),
            "a region's share": (self.figures["a region's share"][0], 0.15, 1.1),  # its deletes go before its sends
            "drained": (goodput(receives, WARM_S, PEAK_S) / goodput(loud, WARM_S, PEAK_S), 0.9, inf),
            "quiet deliveries' p99": (percentile(deliveries[len(before) :], 0.99) / percentile(before, 0.99), 0, 3),
            "consumers' failed calls": (len(failed) + sum(call.status == "failed" for call in receives), 0, 0),
        }
