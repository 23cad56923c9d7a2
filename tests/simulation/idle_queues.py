"""Queues that get no request once the faults begin, not even when the others are drained. Some were never used.

Invariant checked here and in ``World._why_not``: after the faults, such a queue is as whole as any other. Each shard
has an owner that serves, and all its replicas vote, hold its messages and follow the rules of the cluster's version.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from distribution_manager.core.etcd.records import QueueMetadata
from shadowq.protocol.commands import Content, Send
from tests.simulation.backend import Backend
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.history import Op

if TYPE_CHECKING:
    from tests.simulation.world import World

ANSWER_US = 20 * SECOND


class IdleQueues:
    def __init__(self, world: World) -> None:
        self.messages: dict[str, int] = {queue["name"]: queue["messages"] for queue in world.plan.idle_queues}
        """By name."""
        self._world = world

    def create(self) -> None:
        """The calls are not in the history, whose checkers expect every message to be received."""
        for queue in self._world.plan.idle_queues:
            name, op = queue["name"], Op(0, "idle", "create", "", self._world.loop.now_us)
            self._call(partial(Backend.create, queue=queue, op=op))
            if queue["messages"]:
                group = "group" if name.endswith(".fifo") else ""
                send = Send(
                    [Content(f"{name}.{one}", b"", group, group and str(one)) for one in range(queue["messages"])]
                )
                self._call(partial(Backend.execute, name=name, op=op, command=send, wait_ms=0))

    def _call(self, work: Callable[..., None]) -> None:
        world, statuses = self._world, list[str]()
        manager, until_us = world.random.choice(world.manager_list), world.loop.now_us + ANSWER_US
        manager.step(partial(work, answer=lambda status, _: statuses.append(status)), Backend(manager, lambda: True))
        while not statuses and world.loop.now_us < until_us:
            world.loop.run(world.loop.now_us + 10 * MS)
        assert statuses == ["ok"], f"{work} has failed before any fault: {statuses}"

    def _queues(self) -> list[QueueMetadata]:
        return [queue for queue in self._world.metadata().values() if queue.name in self.messages]

    def unused_set_changes(self) -> int:
        records = self._world.records()
        return sum(records[queue.home].version - 1 for queue in self._queues() if not self.messages[queue.name])

    def unsettled(self) -> str:
        """Names what has not healed; "" if all has. Call this only when every member has its replica."""
        world, records = self._world, self._world.records()
        cores = [manager.core for manager in world.manager_list if manager.alive]
        version = max(core.env.version for core in cores)
        for queue in self._queues():
            messages = 0
            for shard in queue.shard_keys:
                record, leaders = records[shard], (core.ownership.leader(shard) for core in cores)
                if not any(leader and leader.record == record for leader in leaders):
                    return f"{queue.name}: nobody serves {shard} by {record}"
                machines = [world.nodes[node].core.replicas[shard].machine for node in record.nodes]
                if any(machine.version != version for machine in machines):
                    return f"{queue.name}: {shard} is not at version {version}"
                messages += min(machine.messages() for machine in machines)
            if messages != self.messages[queue.name]:
                return f"{queue.name} holds {messages} of its {self.messages[queue.name]} messages"
        return ""
