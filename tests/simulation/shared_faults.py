"""Faults that hit all replicas at once: they run the same program, with the same limits, on the same values in etcd.

Model: consensus does not help here. Owners must see the memory end before nodes are killed. Managers must go on with
what they knew before a value became unreadable. Nobody may forget an entry on which every state machine fails.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from distribution_manager.core.etcd.records import shard_record_key
from distribution_manager.core.etcd.transactions import Put, Transaction
from shadow_nodes.core.memory_budget import ROW_MEMORY_BYTES
from tests.simulation.cluster.loop import SECOND
from tests.simulation.healing_faults import HealingFaults
from tests.simulation.node_process import NodeProcess
from tests.simulation.plan import Fault

SEND_MESSAGES_MAX = 5
"""The most messages in one call of a client."""
HEARING_US = 1 * SECOND
"""Within this time managers hear that a node has no room."""
UPGRADE_US = 3 * SECOND
"""Within this time all nodes start again with another release."""
SLIP = b"{"
QUEUE_KINDS = ("queues/", "meta/", "shards/")
SPARE_KINDS = ("nodes/", "ages/", "cluster/")
"""Keys that no operation needs while all processes go on."""


class SharedFaults(HealingFaults):
    # --- one memory limit everywhere -------------------------------------------------------------------------------

    def _memory_limit(self, random: Random, fault: Fault) -> Callable[[], None] | bool | None:
        """All nodes get a limit slightly above what their queues take now. It may stay until clients empty them."""
        nodes, plan = self.world.node_list, self.world.plan
        if any(node.room.total_bytes for node in nodes):
            return False
        more = random.choice((0, 10, 50))
        reserve = plan.clients * SEND_MESSAGES_MAX * (1 + HEARING_US // plan.think_us // 2)
        for node in nodes:
            node.room.limit(more * ROW_MEMORY_BYTES, reserve * ROW_MEMORY_BYTES)
        if plan.memory_stays and random.random() < 0.5:
            return None

        def undo() -> None:
            for node in nodes:
                node.room.total_bytes = 0

        return undo

    def killed(self, node: NodeProcess) -> None:
        """The kernel has killed the node for want of memory. Its queues should have stopped growing before.

        A limit's reserve suffices only while all nodes hold the same, and are heard within HEARING_US. Among other
        faults, the kill is one more crash.
        """
        world = self.world
        world.traced("kernel", node.name, ["killed"])
        if world.plan.promises_success or "memory_limit" not in self.happened:
            world.watch.violation("memory", f"{node.name} has {node.room.used_bytes} of {node.room.total_bytes} bytes")

    # --- one bad value everywhere ----------------------------------------------------------------------------------

    def _failing_entry(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """The state machine of this release fails on an entry. Later all nodes start again with a repaired release."""
        watch = self.world.watch
        if watch.next_entry_fails or watch.failing_entries:
            return False
        self._reach(*self.world.nodes)
        watch.next_entry_fails = True

        def undo() -> None:
            watch.next_entry_fails = False
            watch.failing_entries.clear()
            for node in self.world.node_list:
                self.world.loop.later(random.uniform(0, UPGRADE_US), start_again, node)

        def start_again(node: NodeProcess) -> None:
            if node.alive:
                with self.noted():
                    self._crash(node)
                node.start()

        return undo

    def _slip(self, random: Random, fault: Fault) -> Callable[[], None] | bool:
        """Somebody overwrites a record in etcd with an unreadable value by mistake, and corrects it later."""
        cluster = self.world.cluster
        kinds: tuple[str, ...] = QUEUE_KINDS
        if self.world.plan.promises_success:
            # a shard's record is not needed either, once the shard has an owner
            owned = {shard_record_key(shard) for manager in self.world.manager_list for shard in manager.owners}
            kinds = (*SPARE_KINDS, *owned)
        keys = [key for key in sorted(cluster._items) if key.startswith(kinds) and key not in cluster.slips]
        if not keys or not cluster.available:
            return False
        key = random.choice(keys)
        right = cluster.slips[key] = cluster._items[key]
        cluster.transact(Transaction([], [Put(key, SLIP)]))

        def undo() -> None:
            if not cluster.available:
                self.world.loop.later(SECOND / 10, undo)
                return
            found = cluster._items.get(key)
            if found is None or found.value != SLIP:
                self.world.watch.violation("slip", f"{key} was changed by a process that could not read it")
            cluster.transact(Transaction([], [Put(key, right.value)]))
            del cluster.slips[key]

        return undo
