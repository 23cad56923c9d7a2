"""Checks each layout that etcd gets against the logs: S2 and S3 of docs/design/scale.md. Counts the steps."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.shard_layout import most_shards, wanted_shards
from shadow_nodes.core.machine import Machine
from shadowq.protocol.commands import NO_QUEUE_RECORD, Configure, QueueRecord, ShardKey

if TYPE_CHECKING:
    from tests.simulation.world import World


class Layouts:
    def __init__(self, world: World) -> None:
        self.steps: Counter[str] = Counter()
        self._world = world
        self._known: dict[str, QueueMetadata] = {}
        self._was_restored = False
        world.cluster.listeners.append(self._look)

    def _look(self) -> None:
        known, self._known = self._known, self._world.metadata()
        for queue_id, queue in self._known.items():
            before = known.get(queue_id, queue)
            self._was_restored |= queue.version < before.version  # then records are put back, which are no steps
            if queue.layout_number > before.layout_number and not self._was_restored:
                self._check(before, queue)

    def _check(self, before: QueueMetadata, queue: QueueMetadata) -> None:
        violation = self._world.watch.violation
        if self._logged(queue.home).layout != before.layout_number:
            violation("layout", f"{queue.name}: layout {queue.layout_number} came before the last one was logged")
        self.steps["shard_added"] += queue.shards - before.shards
        for shard, old, new in zip(queue.shard_keys, before.layout, queue.layout, strict=False):
            if old.state == new.state:
                continue
            self.steps[f"shard_{old.state}_to_{new.state}"] += 1
            if "closed" not in {old.state, new.state}:
                violation("layout", f"{shard} went from {old.state} to {new.state}")
            if new.state == "idle" and not self._logged(shard).closed:
                violation("layout", f"{shard} is idle, but its log takes sends")
            if new.state == "idle" and any(machine.messages() for machine in self._newest(shard)):
                violation("layout", f"{shard} is idle, but holds messages")

    def _logged(self, shard: ShardKey) -> QueueRecord:
        entries = self._world.watch.applied.get(shard, {}).values()
        records = (one.command.queue for entry in entries for one in entry.operations if type(one.command) is Configure)
        return max(records, key=lambda record: record.version, default=NO_QUEUE_RECORD)

    def _newest(self, shard: ShardKey) -> list[Machine]:
        seq = max(self._world.watch.applied.get(shard, {}), default=0)
        replicas = (node.core.replicas.get(shard) for node in self._world.node_list if node.alive)
        return [replica.machine for replica in replicas if replica is not None and replica.machine.applied.seq == seq]

    def unsettled(self) -> str:
        """Names a queue that has other shards than it wants; "" if there is none."""
        for queue in self._world.metadata().values():
            if not wanted_shards(queue) <= len(queue.shards_in("open")) == len(queue.live_shards) <= most_shards(queue):
                return (
                    f"{queue.name} wants {wanted_shards(queue)} shards, and has {[one.state for one in queue.layout]}"
                )
        return ""
