"""Faults that make replica sets change: nodes that are away for long, and changes of the shadow factor.

Invariant: lost replicas are a minority of each replica set, both before and after a change that is under way.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from distribution_manager.core.consensus.logged_members import as_logged, corrected
from distribution_manager.core.etcd.records import QueueMetadata, ShardRecord, queue_id_of
from distribution_manager.core.metadata import queue_transactions
from tests.simulation.cluster.faulty_store import FaultyStore
from tests.simulation.cluster.loop import SECOND
from tests.simulation.fault_base import FaultBase
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.node_process import NodeProcess
from tests.simulation.plan import Fault

if TYPE_CHECKING:
    from tests.simulation.world import World

SET_BACK_US = 12 * SECOND
"""How old a disk's copy is at least when it is put back: a store grows older every 5 s."""
FACTORS = (0, 1, 2, 3, 4, 6)
FACTORS_AVAILABLE = (2, 3, 4, 6)
"""With these factors no operation fails while one process is away."""


class HealingFaults(FaultBase):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._changing = 0
        """The number of changes of a shadow factor that may still be carried out."""
        self.before_restore: dict[str, ShardRecord] = {}
        """The shard records as they were before etcd was last restored to an older state."""
        self.planned_before_restores: list[tuple[str, ShardRecord]] = []
        """Shards that had no record yet when etcd was restored. A log may bring their layout back."""

    # --- nodes -----------------------------------------------------------------------------------------------------

    def _node_gone(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """A node is away for so long that its replicas may be replaced.

        It comes back with its old store, with an empty store, or never.
        """
        node = random.choice(self.world.node_list)
        after = random.choice(("as it was", "empty", "never"))
        if not node.alive:
            return False
        if after != "as it was":
            if not self.can_lose(node):
                return False
            node.lost = True
        if after == "never" and self.world.plan.heal_after_ms and self._spare():
            node.dead = True
        self._crash(node)

        def undo() -> None:
            if node.alive or node.dead:
                return
            if node.lost:
                node.replace_store()
            node.start()

        return undo

    def _disk_set_back(self, random: Random, fault: Fault) -> bool | None:
        """A copy of a node's disk is made, and put back much later."""
        node = random.choice(self.world.node_list)
        if not node.alive or node.corrupted:
            return False
        copy = node.store.disk_image()
        self.world.loop.later(SET_BACK_US + fault.lasts_us, self._put_back, node, copy)
        return None

    def _put_back(self, node: NodeProcess, copy: FaultyStore) -> None:
        if not self.world.working or not node.alive or node.incarnation != copy.identity.incarnation:
            return
        if self.can_lose(node):
            self._count("set_back")
            with self.noted():
                self._crash(node)
                node.lost = True
                self._lasting(SET_BACK_US / 2, lambda: node.set_back(copy))

    def _spare(self) -> bool:
        """Whether every queue can still have all its replicas with one node less."""
        left = self._regions_left() - 1
        wanted = [queue["factor"] for queue in self.world.plan.queues]
        return left > max([*wanted, *(queue.shadow_factor for queue in self.world.metadata().values())])

    def _regions_left(self) -> int:
        return len({node.region for node in self.world.node_list if not node.dead})

    def can_lose(self, node: NodeProcess, unnoticed: bool = False) -> bool:
        """Whether every shard can bear the loss of this node's store. False while a queue is being created or changed.

        ``unnoticed``: the damage may be noticed only later, when the node has joined other replica sets.
        """
        if node.lost or node.corrupted or self._changing or self.world.creating() or self.etcd_is_outdated():
            return False
        queues = self.world.metadata()
        if self.world.plan.shards and not self._new_shards_bear_a_loss():
            return False
        records = self.world.records()
        planned = [
            (shard, record)
            for shard, record in (*self.first_records().items(), *self.planned_before_restores)
            if shard not in records and queue_id_of(shard) in queues
        ]
        for shard, record in (*planned, *records.items()):
            outside = node.name != record.learner and all(replica.node != node.name for replica in record.replicas)
            if outside and not unnoticed:
                continue
            queue = queues.get(queue_id_of(shard))
            if queue is None or len(record.replicas) != 1 + queue.shadow_factor:
                return False
            lost = self._lost(record) | self._damaged()
            if node.name in lost or len(lost) + 1 > queue.shadow_factor // 2:
                return False
        return True

    def first_records(self) -> dict[str, ShardRecord]:
        """By the layouts in etcd: what an autoscaler writes for each shard that has no record."""
        return {
            shard: ShardRecord(primary=place.replicas[0].node, replicas=place.replicas)
            for queue in self.world.metadata().values()
            for shard, place in zip(queue.shard_keys, queue.layout, strict=False)
        }

    def _new_shards_bear_a_loss(self) -> bool:
        """An autoscaler may place a shard on any nodes, also on those whose loss it has not noticed yet."""
        lost = sum(node.lost or node.corrupted or node.seems_set_back for node in self.world.node_list)
        return all(lost + 1 <= queue.shadow_factor // 2 for queue in self.world.metadata().values())

    def _damaged(self) -> set[str]:
        """Nodes with damage. They may join any replica set before the damage is noticed."""
        return {node.name for node in self.world.node_list if node.corrupted or node.seems_set_back}

    def etcd_is_outdated(self) -> bool:
        """Whether a restored etcd still has an older replica set than before the restore."""
        records = self.world.records()
        known = {shard: record for shard, record in self.before_restore.items() if shard in records}
        lacks_shards = self.world.plan.shards and len(known) < len(self.before_restore)
        return lacks_shards or any(
            corrected(records[shard], as_logged(record)) is not records[shard] for shard, record in known.items()
        )

    def _lost(self, record: ShardRecord) -> set[str]:
        holders = {replica.node: self.world.nodes[replica.node] for replica in record.replicas}
        return {
            replica.node
            for replica in record.replicas
            if (holder := holders[replica.node]).lost
            or holder.corrupted
            or holder.dead
            or holder.incarnation != replica.incarnation
        }

    # --- factors ---------------------------------------------------------------------------------------------------

    def _factor(self, random: Random, fault: Fault) -> bool | None:
        """An operator changes a shadow factor, and sometimes changes it again before the first change is complete."""
        if not self._change_factor(random):
            return False
        if random.random() < 0.4:
            self.world.loop.later(random.uniform(0.05, 2) * SECOND, self._change_factor, random)
        return None

    def _change_factor(self, random: Random) -> bool:
        world = self.world
        if world.plan.shards and self.before_restore:
            return False  # the queue service would first compare the record with the log
        managers = [manager for manager in world.manager_list if manager.alive and not manager.paused]
        queues = sorted(world.metadata().values(), key=lambda queue: queue.queue_id)
        if not managers or not queues or not world.working:
            return False
        queue = random.choice(queues)
        left = self._regions_left()
        wanted = FACTORS_AVAILABLE if world.plan.promises_success else FACTORS
        factor = random.choice([factor for factor in wanted if factor < left])
        if factor < queue.shadow_factor and not self._whole(queue):
            return False
        self.set_factor(random.choice(managers), queue, factor)
        return True

    def set_factor(self, manager: ManagerProcess, queue: QueueMetadata, factor: int) -> None:
        """Changes the shadow factor. A change without an answer counts as under way for good."""
        self._changing += 1

        def ended(status: str, value: object) -> None:
            if status != "unknown":
                self._changing -= 1

        logged = self.world.paused_version(queue.queue_id)
        manager.run(
            lambda: queue_transactions.change_queue(
                queue.queue_id, {}, {}, factor, manager.now().clock_ms, logged_version=logged
            ),
            ended,
        )

    def _whole(self, queue: QueueMetadata) -> bool:
        """Whether no replica of this queue is lost. Otherwise a smaller set might have a majority of lost replicas."""
        if self.etcd_is_outdated():
            return False
        records = self.world.records()
        return not self._damaged() and not any(
            self._lost(records[shard]) for shard in records if shard.startswith(queue.queue_id)
        )
