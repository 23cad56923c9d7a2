"""Restores queues under new names from their logs so far, in the steps of ``shadowq restore``.

Model: the cut, the new records and the last entry come from the code of production. Its HTTP routes are replaced: each
look at a node does what the node needs next. So a node that has crashed gets again what it has lost.
"""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace

from distribution_manager.admin.backup_messages import LoadAnswer
from distribution_manager.core.etcd import records
from distribution_manager.core.etcd.records import QueueMetadata, Reservation, ShardRecord, encode_record
from distribution_manager.core.etcd.transactions import Put, Remove, Transaction
from distribution_manager.core.queue_config.queue_attributes import dead_letter_queue
from shadow_nodes.core.memory_budget import needed_bytes
from shadow_nodes.core.replica import Replica
from shadow_nodes.core.store_interface import Row
from shadow_nodes.transfer.restore_routes import SNAPSHOT_NUMBER, _loaded
from shadowq.protocol.commands import Accept, Restore, Settle, ShardKey, encode
from shadowq.protocol.copies import LogEntry
from shadowq.protocol.errors import DamagedError
from shadowq.protocol.ids import SESSION_BITS
from shadowq.protocol.node_messages import Position
from shadowq_tools.backup import restore
from shadowq_tools.backup.consistent_cut import consistent_cut
from shadowq_tools.backup.new_records import renamed
from tests.simulation.cluster.loop import MS
from tests.simulation.node_process import NodeProcess

if TYPE_CHECKING:
    from tests.simulation.world import World

STEP_US = 50 * MS
ENTRIES_PER_STEP = 10


class Origin(NamedTuple):
    """A restored shard has the log of ``shard`` through ``end_seq``. ``twins``: all of its restore, by origin."""

    shard: ShardKey
    end_seq: int
    twins: dict[ShardKey, ShardKey]


class Restorer:
    def __init__(self, world: World, queues: list[QueueMetadata]) -> None:
        """Reserves the names. etcd must be available."""
        self._world = world
        suffix, ends = f"r{world.number()}", _cut(world)
        names = {queue.name: f"{suffix}-{queue.name}" for queue in queues}
        self._left = [_QueueRestore(world, queue, names, ends[queue.home], suffix) for queue in queues]
        twins = {one.former.home: one.queue.home for one in self._left}
        self.origins = {shard: Origin(origin, ends[origin], twins) for origin, shard in twins.items()}
        world.loop.later(STEP_US, self._step)

    @property
    def done(self) -> bool:
        return not self._left

    def _step(self) -> None:
        self._left = [one for one in self._left if not one.step()]
        if self._left:
            self._world.loop.later(STEP_US, self._step)


def _cut(world: World) -> dict[ShardKey, int]:
    """The copies of a backup end at different times."""
    logs = {shard: world.watch.applied.get(shard, {}) for shard in world.records()}
    effects = {
        shard: [
            (seq, cause)
            for seq, entry in log.items()
            for operation in entry.operations
            if isinstance(operation.command, Accept | Settle)
            for cause in operation.command.causes
        ]
        for shard, log in logs.items()
    }
    ends = {shard: max(0, len(log) - world.random.choice((0, 0, 1, 3))) for shard, log in logs.items()}
    for shard, log in logs.items() if world.random.random() < 0.5 else ():  # targets have what is not settled yet
        settles = [seq for seq, entry in log.items() if any(type(one.command) is Settle for one in entry.operations)]
        ends[shard] = max(settles) - 1 if settles else ends[shard]
    return consistent_cut(ends, effects)


class _QueueRestore:
    def __init__(self, world: World, former: QueueMetadata, names: dict[str, str], end_seq: int, cut: str) -> None:
        self.former = former
        self.queue = replace(renamed(former, names), queue_id=f"{world.random.getrandbits(SESSION_BITS):016x}")
        self._world, self._names, self._end_seq, self._cut = world, names, end_seq, cut
        self._replicas = world.records()[former.home].replicas
        self._nodes = [world.nodes[replica.node] for replica in self._replicas]
        entries = [world.watch.applied[former.home][seq] for seq in range(1, end_seq + 1)]
        self._log = [LogEntry(one.epoch, one.seq, encode(one), one.attempt) for one in entries]
        self._then_ms = entries[-1].unix_ms if entries else 0
        self._snapshot = self._find_snapshot()
        world.watch.commits[self.queue.home] = end_seq + 1
        reservation = Reservation(queue_id=self.queue.queue_id, shards=1, replicas=self._replicas)
        put = Put(records.reservation_key(self.queue.name), encode_record(reservation))
        world.cluster.transact(Transaction([], [put]))

    def _find_snapshot(self) -> tuple[Position, list[list[Row]]] | None:
        for node in self._nodes:
            if node.alive and self.former.home in node.store._shards:
                record, chunks = node.core.checked.snapshot(self.former.home, node.chunk_bytes)
                if 0 < record.checkpoint.seq <= self._end_seq:
                    with suppress(DamagedError):
                        return record.checkpoint, list(chunks)
        return None

    def step(self) -> bool:
        """Returns whether the queue is published."""
        loaded = [self._load(node) for node in self._nodes]
        if not (all(loaded) and self._world.cluster.available):
            return False
        queue = self.queue
        record = ShardRecord(epoch=self._log[-1].epoch, primary=self._replicas[0].node, replicas=self._replicas)
        puts = [
            Put(records.queue_key(queue.name), queue.queue_id.encode()),
            Put(records.meta_key(queue.queue_id), encode_record(queue)),
            Put(records.shard_record_key(queue.home), encode_record(record)),
        ]
        self._world.cluster.transact(Transaction([], [*puts, Remove(records.reservation_key(queue.name))]))
        return True

    def _load(self, node: NodeProcess) -> bool:
        """Returns whether the node has all on its disk."""
        if not node.alive or node.paused or not node.core.room.load.has_room:
            return False
        replica = node.core.restorable(self.queue.home)
        assert replica is not None, "no owner fences a shard that is not published"
        node.wake()
        if not replica.is_durable:
            return False
        seq = replica.committed.seq
        if replica.blank and self._snapshot is not None:
            self._install(node, replica, *self._snapshot)
        elif seq <= self._end_seq:
            if seq == len(self._log):
                self._log.append(self._last_entry(node, replica))
            node.core.restore_entries(replica, self._log[seq : seq + ENTRIES_PER_STEP])
        return seq > self._end_seq

    @staticmethod
    def _install(node: NodeProcess, replica: Replica, checkpoint: Position, chunks: list[list[Row]]) -> None:
        if node.core.room.reserve_memory(replica.shard, sum(map(needed_bytes, chunks))):
            for chunk in chunks:
                node.store.stage(replica.shard, SNAPSHOT_NUMBER, checkpoint, chunk)
            node.core.restore_snapshot(replica, SNAPSHOT_NUMBER, checkpoint)

    def _last_entry(self, node: NodeProcess, replica: Replica) -> LogEntry:
        answer, name = LoadAnswer(node.now().clock_ms, _loaded(replica)), self.queue.name
        targets = {one: self._names[one] for one in answer.loaded.targets if one in self._names}
        own = {dead_letter_queue(self.former): name} if dead_letter_queue(self.queue) == name else {}
        command = Restore(self.former.home, self._cut, own | targets, name)
        with patch.object(restore, "secrets", SimpleNamespace(randbits=self._world.random.getrandbits)):
            return restore.restore_entry(answer, command, self._then_ms)
