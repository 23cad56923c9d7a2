"""Faults that make managers or logs fall behind the layouts in etcd."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.fault_base import FaultBase
from tests.simulation.plan import Fault
from tests.simulation.shards.clients import ShardsClient

HASTY_CHANGE_US = 300 * MS


class ShardFaults(FaultBase):
    def _bystander_cut(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """Cuts a manager off from etcd that has no steps to take. So shards go on changing.

        Meanwhile all consumers use it: the messages of a shard that it overlooks stay where checkers see them.
        """
        records, queues = self.world.records(), self.world.metadata().values()
        owners = (records[queue.home].owner for queue in queues if queue.name.startswith("s"))
        others = sorted(self.world.managers.keys() - {owner.manager for owner in owners if owner})
        if not others:
            return False
        self.world.consumers_manager = self.world.managers[random.choice(others)]
        restore = self._cut_from_etcd(self.world.consumers_manager.name)

        def undo() -> None:
            self.world.consumers_manager = None
            restore()

        return undo

    def _hasty_changes(self, random: Random, fault: Fault) -> Callable[[], None]:
        """An operator keeps changing the number of shards, while all disks take a second for each write."""
        world = self.world
        operator = ShardsClient(world, "operator")
        name = next(name for name in world.names if not name.endswith(".fifo"))
        for after_us in range(0, fault.lasts_us, HASTY_CHANGE_US):
            world.loop.later(after_us, lambda: world.working and operator.reshard(name, lambda: None))

        def slow_down(factor: float) -> None:
            for node in world.node_list:
                node.fsync_factor = factor

        self._reach(*world.nodes)
        slow_down(SECOND / world.plan.fsync_us)
        return lambda: slow_down(1.0)
