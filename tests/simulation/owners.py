"""Follows who owns each shard: by its lock in etcd, or by a claim that etcd hears of later.

Writes each change into the history, for checkers/takeovers.py.
Invariants checked here, as long as etcd was not restored:
- In one epoch, only one process appends, with one token.
- An owner that etcd has not named yet changes neither the record nor the layout.
- etcd names the newest owner soon after that can reach it.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from distribution_manager.core.consensus.takeover import EPOCHS_SKIPPED
from distribution_manager.core.etcd.records import (
    ManagerProcess,
    ShardRecord,
    decode_record,
    manager_key,
    queue_id_of,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Put, Transaction
from shadowq.protocol.limits import CLOCK_SKEW_MAX_MS
from shadowq.protocol.node_messages import Token
from tests.simulation.cluster.loop import SECOND
from tests.simulation.history import Takeover

if TYPE_CHECKING:
    from tests.simulation.world import World

RECORDED_US = 5 * SECOND
"""An owner needs no longer to write its record: a call that was under way may time out, and the next may be refused."""


class Holder(NamedTuple):
    token: Token
    process: ManagerProcess | None


class Owners:
    def __init__(self, world: World) -> None:
        self.happened = Counter[str]()
        self._world = world
        self._known: dict[str, tuple[bytes, ShardRecord]] = {}
        self._holders: dict[str, Holder] = {}
        self._recorded: set[tuple[str, Token]] = set()
        """Each token that etcd has ever had."""
        self._appending: dict[tuple[str, int], Holder] = {}
        """By shard and epoch."""
        self._unrecorded_us: dict[tuple[str, Token], int] = {}
        """Since when each owner could have written its record."""
        self._offers: set[tuple[str, int]] = set()
        """(shard, attempt) of each owner that has asked to be replaced."""
        self._doubted: set[tuple[str, Token]] = set()
        """Each owner whose time a node with a wrong clock has refused."""
        self._unanswered: set[Token] = set()
        """Of each record whose writer has got no answer from etcd."""
        world.cluster.listeners.append(self._look)

    def newest(self) -> list[str]:
        """The manager of each shard."""
        return [holder.process.manager for holder in self._holders.values() if holder.process is not None]

    def newest_of(self, shard: str) -> str:
        holder = self._holders.get(shard)
        return holder.process.manager if holder and holder.process else ""

    def offered(self, shard: str, record: ShardRecord) -> None:
        self._offers.add((shard, record.attempt))

    def time_refused(self, shard: str, token: Token, node: str) -> None:
        """A node rightly refuses the owner's time if either of its own clocks is further behind than they may be."""
        clock = self._world.nodes[node].clock
        if max(-clock.offset_ms, clock.stood_ms) > CLOCK_SKEW_MAX_MS:
            self._doubted.add((shard, token))

    def outcome_unknown(self, transaction: Transaction) -> None:
        for change in transaction.changes:
            if isinstance(change, Put) and change.key.startswith("shards/"):
                self._unanswered.add(decode_record(ShardRecord, change.key, change.value).token)

    def is_ahead(self, token: Token, record: ShardRecord) -> bool:
        """Whether the token is that of a claim which etcd has yet to hear of."""
        return token.epoch > record.epoch and not self._world.cluster.generation

    def appends(self, shard: str, token: Token, process: ManagerProcess) -> None:
        first = self._appending.get((shard, token.epoch))
        if first == (token, process) or self._world.is_deleted(shard):
            return
        self._appending[shard, token.epoch] = Holder(token, process)
        if first is not None and not self._world.cluster.generation:
            self._world.watch.violation("epoch", f"{shard}: epoch {token.epoch} is used twice, first by {first}")
        if (shard, token) not in self._recorded:
            self.happened["claims"] += 1
            self._unrecorded_us[shard, token] = self._world.loop.now_us
            if token.epoch > self._holders[shard].token.epoch:
                self._taken(shard, Holder(token, process))

    def changes(self, shard: str, token: Token, what: str) -> None:
        """The owner with this token asks etcd for a change."""
        if (shard, token) not in self._recorded:
            self._world.watch.violation("unrecorded", f"{shard}: {token} changes the {what} before etcd names it")

    def check_recorded(self) -> None:
        world, now_us = self._world, self._world.loop.now_us
        for (shard, token), since_us in list(self._unrecorded_us.items()):
            holder = self._holders[shard]
            if (shard, token) in self._recorded or holder.token != token or world.is_deleted(shard):
                del self._unrecorded_us[shard, token]
            elif not self._can_record(shard, holder):
                self._unrecorded_us[shard, token] = now_us
            elif now_us - since_us > RECORDED_US:
                del self._unrecorded_us[shard, token]
                world.watch.violation("unrecorded", f"{shard}: {token} serves, but etcd does not name it")

    def _can_record(self, shard: str, holder: Holder) -> bool:
        world = self._world
        assert holder.process is not None
        manager = world.managers[holder.process.manager]
        serves = manager.alive and not manager.paused and manager.core.ownership.leader(shard) is not None
        is_troubled = world.etcd_loss or world.etcd_factor > 1 or shard_record_key(shard) in world.cluster.slips
        reaches = world.cluster.available and not is_troubled and not manager.etcd.cut() and not manager.etcd.is_lossy()
        return serves and reaches and manager.core.env.me == holder.process

    def _look(self) -> None:
        for item in self._world.cluster.list_prefix_always("shards/"):
            shard = item.key.removeprefix("shards/")
            value, before = self._known.get(shard, (b"", None))
            if item.value == value:
                continue
            record = decode_record(ShardRecord, item.key, item.value)
            self._known[shard] = item.value, record
            is_rewritten = (shard, record.token) in self._recorded
            self._recorded.add((shard, record.token))
            holder = Holder(record.token, record.owner)
            if before is None or record.epoch < before.epoch or record.token == self._holders[shard].token:
                self._holders[shard] = holder
            elif is_rewritten and record.epoch > self._holders[shard].token.epoch:
                self._holders[shard] = holder  # Its owner has outlasted a restore. A takeover would have a new token.
            elif record.epoch > self._holders[shard].token.epoch:
                self._taken(shard, holder)
            elif before.token == self._holders[shard].token:
                self._holders[shard] = holder  # a restored etcd has the same epoch with another attempt

    def _taken(self, shard: str, holder: Holder) -> None:
        before, self._holders[shard] = self._holders[shard], holder
        if before.process is None or holder.process is None:
            return
        if before.token.epoch == 1 and before.process == holder.process:
            return  # a new shard's record names its first owner, which may still have to take the lock
        world = self._world
        former = world.managers[before.process.manager]
        runs = former.alive and former.core.env.me == before.process
        offered = (shard, before.token.attempt) in self._offers
        doubted = (shard, before.token) in self._doubted
        unused = (shard, before.token.epoch) not in self._appending
        skips = unused and holder.token.epoch > before.token.epoch + EPOCHS_SKIPPED
        replicas = (node.core.replicas.get(shard) for node in world.node_list if node.alive)
        outbid = any(one and before.token.epoch < one.promised.epoch < holder.token.epoch for one in replicas)
        retries = unused and (before.token in self._unanswered or outbid)
        nodes = tuple(record.nodes) if (record := world.records().get(shard)) else ()
        facts = runs, offered, doubted, skips, retries, manager_key(former.name) not in world.cluster._items, nodes
        stays = (region := world.managers[holder.process.manager].region) == former.region
        joins_primary = record is not None and world.nodes[record.primary].region == region and not stays
        queue = world.metadata().get(queue_id_of(shard))
        moves = world.plan.quick_promotion and joins_primary, stays and queue is not None and queue.shards > 1
        takeover = Takeover(world.loop.now_us, shard, holder.process.manager, former.name, *facts, *moves)
        world.history.takeovers.append(takeover)
        if world.patience and not offered:
            world.patience.taken(shard, takeover.manager, former.name)
