"""Writes into the history each change of a shard's lock in etcd, for checkers/takeovers.py."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distribution_manager.core.cluster.records import ShardRecord, decode_record
from tests.simulation.history import Takeover

if TYPE_CHECKING:
    from tests.simulation.world import World


class Owners:
    def __init__(self, world: World) -> None:
        self._world = world
        self._known: dict[str, tuple[bytes, ShardRecord]] = {}
        self._offers: set[tuple[str, int]] = set()
        """(shard, attempt) of each owner that has asked to be replaced."""
        world.cluster.listeners.append(self._look)

    def offered(self, shard: str, record: ShardRecord) -> None:
        self._offers.add((shard, record.attempt))

    def _look(self) -> None:
        for item in self._world.cluster.list_prefix_always("shards/"):
            shard = item.key.removeprefix("shards/")
            value, before = self._known.get(shard, (b"", None))
            if item.value != value:
                record = decode_record(ShardRecord, item.key, item.value)
                self._known[shard] = item.value, record
                if before is not None and record.epoch > before.epoch:
                    self._taken(shard, before, record)

    def _taken(self, shard: str, before: ShardRecord, record: ShardRecord) -> None:
        if before.owner is None or record.owner is None:
            return
        if before.epoch == 1 and before.owner == record.owner:
            return  # a new shard's record names its first owner, which may still have to take the lock
        world = self._world
        former = world.managers[before.owner.manager]
        runs = former.alive and former.core.env.me == before.owner
        offered = (shard, before.attempt) in self._offers
        takeover = Takeover(world.loop.now_us, shard, record.owner.manager, former.name, runs, offered)
        world.history.takeovers.append(takeover)
