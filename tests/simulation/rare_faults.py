"""Faults that need a coincidence, which would be too rare by chance. Some profiles produce them on purpose.

Model: each fault begins as an ordinary partition, stall or slow disk. Some time later it becomes worse, if that is
still possible. Each fault decides how long it lasts. Lost replicas stay a minority, as with all faults.
"""

from __future__ import annotations

from random import Random

from distribution_manager.core.etcd.records import ShardRecord, queue_id_of
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.network import TcpConnection
from tests.simulation.node_process import NodeProcess
from tests.simulation.plan import Fault
from tests.simulation.shared_faults import SharedFaults


class RareFaults(SharedFaults):
    def _owned(self, random: Random) -> tuple[ManagerProcess, str, ShardRecord] | None:
        """(manager, shard, record) of a random shard that has an owner and several replicas."""
        records = self.world.records()
        found = [
            (manager, shard, records[shard])
            for manager in self.world.manager_list
            if manager.alive and not manager.paused
            for shard in sorted(manager.owners)
            if shard in records and len(records[shard].replicas) > 1
        ]
        return random.choice(found) if found else None

    def _follower(self, random: Random) -> tuple[str, NodeProcess, TcpConnection] | None:
        """(shard, node, link): a replica that is not the primary, and the owner's link to it."""
        found = self._owned(random)
        if found is None:
            return None
        manager, shard, record = found
        node = random.choice([replica.node for replica in record.replicas if replica.node != record.primary])
        link = manager.links.get(node)
        return None if link is None or not link.welcomed else (shard, self.world.nodes[node], link)

    # --- an owner and one replica on their own ---------------------------------------------------------------------

    def _minority(self, random: Random, fault: Fault) -> bool | None:
        """An owner and one replica are cut off together, and go on writing. The others get a new owner meanwhile."""
        found = self._owned(random)
        if found is None:
            return False
        manager, _, record = found
        small = {manager.name, random.choice(record.replicas).node}
        self._lasting(random.uniform(1.5, 6) * SECOND, self._cut_apart(small))
        return None

    def _deserter(self, random: Random, fault: Fault) -> bool | None:
        """As ``_minority``. Then a replica on the new owner's side loses its store, and changes sides.

        The old owner must not count the new, empty store as the replica that it knew.
        """
        found = self._owned(random)
        if found is None or len(found[2].replicas) < 3:
            return False
        manager, shard, record = found
        small = {manager.name, random.choice(record.replicas).node}
        undo = self._cut_apart(small)
        victim = self.world.nodes[random.choice([item.node for item in record.replicas if item.node not in small])]

        def desert() -> None:
            undo()
            now = self.world.records().get(shard)
            replaced = now is not None and now.owner is not None and now.owner.manager != manager.name
            if self.world.working and replaced and victim.alive and self.can_lose(victim):
                self._count("deserted")
                victim.lost = True
                with self.noted():
                    self._crash(victim)
                    self._lasting(random.uniform(1, 4) * SECOND, self._cut_apart({*small, victim.name}))
                victim.replace_store()
                victim.start()

        self._lasting(random.uniform(2.5, 5) * SECOND, desert)
        return None

    # --- a replica that leaves its set and joins it again ----------------------------------------------------------

    def _late_retire(self, random: Random, fault: Fault) -> bool | None:
        """A replica is removed while its link to the owner stalls. When the stall ends, it has already joined again.

        A node keeps a silent link for longer than a manager does, so the manager has dialled again by then: see
        network.py.
        """
        found = self._follower(random)
        if found is None:
            return False
        shard, _, link = found
        self._reach_ways([(link.dialler.name, link.listener.name)])
        link.stalled = True
        self.world.loop.later(400 * MS, self._resize, shard, -1)
        self.world.loop.later(random.uniform(4.8, 5.8) * SECOND, self._resize, shard, 1)

        self._lasting(random.uniform(6.2, 7.2) * SECOND, lambda: _go_on(link))
        return None

    def _slow_retire(self, random: Random, fault: Fault) -> bool | None:
        """A replica on a slow disk loses its link and gets a new Fence. It is removed before it has answered.

        Half the time the owner's other links stall meanwhile, so that nothing is committed.
        """
        found = self._follower(random)
        if found is None:
            return False
        shard, node, link = found
        node.fsync_factor = 1_000
        stalled = [
            connection
            for connection in self.world.network.connections.values()
            if connection.dialler is link.dialler
            and isinstance(connection.listener, NodeProcess)
            and connection.listener not in {node, self.world.nodes[self.world.records()[shard].primary]}
        ]
        if random.random() < 0.5:
            stalled = []
        self._reach(node.name)
        for connection in stalled:
            self._reach_ways([(connection.dialler.name, connection.listener.name)])
            connection.stalled = True
        self.world.loop.later(random.uniform(50, 400) * MS, link.reset)
        self.world.loop.later(random.uniform(400, 700) * MS, self._resize, shard, -1)
        self.world.loop.later(random.uniform(700, 1_500) * MS, self._resize, shard, 1)

        def undo() -> None:
            node.fsync_factor = 1.0
            for connection in stalled:
                _go_on(connection)

        self._lasting(random.uniform(2.5, 4.2) * SECOND, undo)
        return None

    def _wavering(self, random: Random, fault: Fault) -> bool | None:
        """An operator changes the shadow factor down and up, twice, while a learner still copies."""
        found = self._owned(random)
        if found is None:
            return False
        at_us = 0.0
        for by in (-1, 1, -1, 1):
            self.world.loop.later(at_us, self._resize, found[1], by)
            at_us += random.uniform(550, 1_500) * MS
        return None

    def _resize(self, shard: str, by: int) -> None:
        """An operator changes the shadow factor by this number."""
        world = self.world
        queue = world.metadata().get(queue_id_of(shard))
        managers = [manager for manager in world.manager_list if manager.alive and not manager.paused]
        if queue is None or not managers or not world.working:
            return
        factor = queue.shadow_factor + by
        if by < 0 and not self._whole(queue):
            return
        if 0 <= factor < self._regions_left():
            self.set_factor(managers[0], queue, factor)


def _go_on(link: TcpConnection) -> None:
    link.stalled = False
    link.to_listener.release()
    link.to_dialler.release()
