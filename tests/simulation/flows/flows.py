"""The part of a run in which messages travel: starts its operator, empties whichever queues exist, and judges."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from distribution_manager.core.queue_config.queue_attributes import redrive_policy
from shadowq.protocol.commands import ShardKey
from tests.simulation.drain import Drainer
from tests.simulation.flows.clients import FlowDrainer
from tests.simulation.flows.operator import Operator
from tests.simulation.flows.queues import FlowPlan
from tests.simulation.flows.verdict import Life, Travels

if TYPE_CHECKING:
    from tests.simulation.world import World


class Flows:
    def __init__(self, world: World, plan: FlowPlan) -> None:
        self.operator = Operator(world, plan)
        self.happened = Counter[str]()
        self._world = world
        self._lives: dict[ShardKey, Life] = {}
        self._drainers: dict[ShardKey, Drainer] = {}
        world.cluster.listeners.append(self._look)

    def _look(self) -> None:
        queues = {queue.home: queue for queue in self._world.queues_in_use().values()}
        for shard, queue in queues.items():
            life = self._lives.setdefault(shard, Life(queue.name, self._world.loop.now_us))
            life.policies[queue.version] = (redrive_policy(queue.attributes.get("RedrivePolicy", "")) or ("", 0))[0]
        for shard, life in self._lives.items():
            life.deleted = shard not in queues

    def drainers(self, live_us: int) -> list[Drainer]:
        """One for each queue that exists now. All are started."""
        for shard, life in self._lives.items():
            if life.deleted and shard in self._drainers:
                self._drainers.pop(shard).stop()
            elif not life.deleted and shard not in self._drainers:
                self._drainers[shard] = FlowDrainer(self._world, life.name, live_us)
                self._drainers[shard].start()
        return list(self._drainers.values())

    def unsettled(self) -> str:
        if not all(restorer.done for restorer in self.operator.restorers):
            return "a restore has not ended"
        return "" if self.operator.at_rest else "the operator's last act has not ended"

    def judge(self) -> list[tuple[str, str]]:
        origins = {shard: one for restorer in self.operator.restorers for shard, one in restorer.origins.items()}
        origins = {shard: one for shard, one in origins.items() if shard in self._lives}  # a failed run ends early
        travels = Travels(self._lives, origins, self.operator.found, self._world.watch.log_of)
        self.happened = travels.happened
        return travels.judge(self._world.history)
