"""The part of a run that has a topic: starts its operators, notes what etcd says, empties the queues, and judges."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from shadowq.protocol.topics import is_topic
from tests.simulation.drain import Drainer
from tests.simulation.topics.clients import NeglectfulClient, Subscriber, TopicDrainer
from tests.simulation.topics.queues import TopicPlan
from tests.simulation.topics.verdict import Deliveries, Facts, Life

if TYPE_CHECKING:
    from tests.simulation.world import World

OPERATORS = 2


class Topics:
    def __init__(self, world: World, plan: TopicPlan) -> None:
        self.happened = Counter[str]()
        self._world, self._plan = world, plan
        self._facts = Facts()
        self._operators = [
            Subscriber(world, f"operator{one}", plan, self._facts.acknowledged) for one in range(OPERATORS)
        ]
        self._drainers: dict[str, Drainer] = {}
        world.cluster.listeners.append(self._look)

    def start(self) -> None:
        for client in *self._operators, NeglectfulClient(self._world, "neglectful"):
            client.start()

    def _look(self) -> None:
        queues, facts, now_us = self._world.queues_in_use(), self._facts, self._world.loop.now_us
        for queue_id, queue in queues.items():
            facts.lives.setdefault(queue_id, Life(queue.name, tuple(queue.shard_keys), now_us))
            if is_topic(queue.name) and not (facts.written and facts.written[-1][1] == queue):
                facts.written.append((now_us, queue))
        for queue_id, life in facts.lives.items():
            life.deleted = queue_id not in queues

    def drainers(self, live_us: int) -> list[Drainer]:
        """One for each queue that exists now. All are started."""
        for queue_id, life in self._facts.lives.items():
            if life.deleted and queue_id in self._drainers:
                self._drainers.pop(queue_id).stop()
            elif not (life.deleted or is_topic(life.name) or queue_id in self._drainers):
                self._drainers[queue_id] = TopicDrainer(self._world, life.name, live_us)
                self._drainers[queue_id].start()
        return list(self._drainers.values())

    def unsettled(self) -> str:
        return "" if all(one.at_rest for one in self._operators) else "an operator's last act has not ended"

    def judge(self) -> list[tuple[str, str]]:
        watch = self._world.watch
        deliveries = Deliveries(self._plan, self._facts, watch.log_of, watch.results.values())
        self.happened = deliveries.happened
        return deliveries.judge(self._world.history)
