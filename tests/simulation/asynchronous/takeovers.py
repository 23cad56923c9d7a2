"""P10: nobody takes an asynchronous queue from a serving owner that has not been without a quorum for 1.5 s.

Model: a node is *lost* to a manager from the last probe that it has answered until its next answer arrives, while a
write hangs, and if it cannot vote. A connection that is on trial does not count (peers/nodes.py).
The losses that leave an owner without a quorum must overlap for the whole time.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from distribution_manager.core.change_reasons import HANDOFF, NO_ETCD
from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import ReplicaId
from distribution_manager.core.failover.owner_replacement import Failure
from distribution_manager.core.queue_config.shard_layout import is_asynchronous
from distribution_manager.core.quorum import quorum
from shadowq.protocol.node_messages import Echo, Pong
from tests.simulation.checkers.takeovers import AFTERMATH_US
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.manager import Manager

if TYPE_CHECKING:
    from tests.simulation.world import World

PROMISED_US = 1_497 * MS
"""1.5 s, less what clocks may drift and round off."""


class PatientTakeovers:
    def __init__(self, world: World) -> None:
        self._world = world
        self._answered_us: dict[tuple[str, str], float] = defaultdict(float)
        """By manager and node: when the node last answered a probe, at the earliest, or began the write it reported."""
        self._losses: dict[tuple[str, str], list[tuple[float, int]]] = defaultdict(list)
        """By manager and node: from when to when. Short ones are left out."""
        self._hasty: dict[tuple[str, str], tuple[str, str]] = {}
        """By shard and manager: whom its latest takeover must not replace, and the text for that case."""
        self._judged: dict[tuple[str, str], str] = {}
        """By shard and manager: the owner when its latest takeover was judged."""

    def heard(self, manager: Manager, node: str, messages: list[object]) -> None:
        key, now_us = (manager.name, node), self._world.loop.now_us
        there_us = self._world.plan.latency_us[manager.region][self._world.nodes[node].region]
        for one in messages if manager.core.env.links.linked(node) else ():
            if isinstance(one, Pong | Echo) and one.sent_at is not None:
                answered_us = now_us - (manager.now().monotonic_ms - one.sent_at) * MS + there_us
                answered_us -= getattr(one, "write_ms", 0) * MS
                since_us = min(self._answered_us[key], answered_us)
                if now_us - since_us >= PROMISED_US:
                    self._losses[key].append((since_us, now_us))
                self._answered_us[key] = answered_us

    def _recent_losses(self, shard: str, manager: str, replica: ReplicaId) -> list[tuple[float, int]]:
        node, now_us = self._world.nodes[replica.node], self._world.loop.now_us
        held, key = node.core.replicas.get(shard), (manager, node.name)
        if node.incarnation != replica.incarnation or (held is not None and held.quarantined):
            return [(0, now_us)]
        return [(self._answered_us[key], now_us), *(one for one in self._losses[key] if one[1] > now_us - AFTERMATH_US)]

    def _had_quorum(self, shard: str, manager: str, replicas: tuple[ReplicaId, ...]) -> bool:
        losses = [self._recent_losses(shard, manager, one) for one in replicas]

        def voters(start_us: float) -> int:
            return sum(not any(since <= start_us <= until - PROMISED_US for since, until in some) for some in losses)

        return all(voters(start_us) >= quorum(len(replicas)) for some in losses for start_us, _ in some)

    def begins(self, env: Environment, shard: str, cause: str) -> None:
        """A manager begins a takeover. It is judged now, since it may take long, and reported if it succeeds."""
        world, queue = self._world, env.directory.metadata(shard)
        self._hasty.pop((shard, env.me.manager), None)
        self._judged[shard, env.me.manager] = world.owners.newest_of(shard)
        if cause == HANDOFF or queue is None or not is_asynchronous(queue):
            return
        owner = world.managers.get(world.owners.newest_of(shard))
        if owner is None or not owner.alive or (leader := owner.core.ownership.leader(shard)) is None:
            return
        if cause == NO_ETCD and leader.summary is not None and leader.summary.closed and not leader.is_ahead:
            return  # it takes no sends, and could not open without etcd: see sharding/autoscaler.py
        world.coverage.reach("an asynchronous queue is taken from a running owner")
        sets = leader.replication.voters.sets  # while the set changes, a commit needs a quorum of both
        if cause == Failure.SLOW or all(self._had_quorum(shard, owner.name, one) for one in sets):
            text = f"{owner.name} had a quorum when {env.me.manager} began at {world.loop.now_us / SECOND} s ({cause})"
            self._hasty[shard, env.me.manager] = owner.name, text

    def locks(self, env: Environment, shard: str, cause: str) -> None:
        """A takeover asks for the lock. It is judged again if the shard has got another owner since it began."""
        if self._judged.get((shard, env.me.manager)) != self._world.owners.newest_of(shard):
            self.begins(env, shard, cause)

    def taken(self, shard: str, manager: str, former: str) -> None:
        spared, text = self._hasty.pop((shard, manager), ("", ""))
        if spared == former:
            self._world.watch.violation("P10", f"the asynchronous {shard} has moved, but {text}")
