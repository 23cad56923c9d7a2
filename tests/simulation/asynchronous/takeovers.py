"""P10: nobody takes an asynchronous queue from a serving owner that has not been without a quorum for 1.5 s.

Model: this sees every frame between a manager and a node. A node is *lost* to a manager once either has heard nothing
from the other for that long, if a write has hung for that long, or if it cannot vote.
A new connection counts from its proof on (link_probe.py).
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from distribution_manager.core.cluster.quorum import quorum
from distribution_manager.core.cluster.records import ReplicaId
from distribution_manager.core.environment import Environment
from distribution_manager.core.queue_config.shard_layout import is_asynchronous
from distribution_manager.core.shard.change_reasons import HANDOFF
from tests.cluster.connection import Connection
from tests.cluster.loop import MS, SECOND
from tests.cluster.process import Process
from tests.simulation.checkers.takeovers import AFTERMATH_US

if TYPE_CHECKING:
    from tests.simulation.world import World

PROMISED_US = 1_500 * MS


class PatientTakeovers:
    def __init__(self, world: World) -> None:
        self._world = world
        self._heard_us: dict[tuple[str, str], int] = {}
        self._lost_until_us: dict[tuple[str, str], int] = {}
        """Both by (sender, receiver)."""
        self._hasty: dict[tuple[str, str], tuple[str, str]] = {}
        """By shard and manager: whom its latest takeover must not replace, and the text for that case."""
        world.network.at_arrival = self._arrived

    def _arrived(self, link: Connection, target: Process) -> None:
        if link.listener.name not in self._world.nodes:
            return
        probe = target.core.env.links.node_probes.get(link.listener.name) if target is link.dialler else None
        if probe is None or probe.is_proven:
            way, now_us = (link.other(target).name, target.name), self._world.loop.now_us
            if self._is_silent(way) or (probe and probe._write_ms * MS >= PROMISED_US):
                self._lost_until_us[way] = now_us
            self._heard_us[way] = now_us

    def _is_silent(self, way: tuple[str, str]) -> bool:
        """A manager counts from its oldest unanswered pulse, which has left a round trip before the last arrival."""
        world, plan = self._world, self._world.plan
        one, other = (world.processes[name].region for name in way)
        trip_us = 2 * plan.latency_us[one][other] * (1 + plan.jitter)
        return (world.loop.now_us - self._heard_us.get(way, 0)) * (1 + plan.drift) + trip_us >= PROMISED_US

    def _was_lost(self, shard: str, manager: str, replica: ReplicaId) -> bool:
        node, since_us = self._world.nodes[replica.node], self._world.loop.now_us - AFTERMATH_US
        held = node.core.replicas.get(shard)
        if node.incarnation != replica.incarnation or (held is not None and held.quarantined):
            return True
        ways = (manager, node.name), (node.name, manager)
        return any(self._is_silent(way) or self._lost_until_us.get(way, -inf) > since_us for way in ways)

    def begins(self, env: Environment, shard: str, cause: str) -> None:
        """A manager begins a takeover. It is judged now, since it may take long, and reported if it succeeds."""
        world, queue = self._world, env.directory.metadata(shard)
        self._hasty.pop((shard, env.me.manager), None)
        if cause == HANDOFF or queue is None or not is_asynchronous(queue):
            return
        owner = world.managers.get(world.owners.newest_of(shard))
        if owner is None or not owner.alive or (leader := owner.core.ownership.leader(shard)) is None:
            return
        world.coverage.reach("an asynchronous queue is taken from a running owner")
        replicas = leader.record.replicas
        if sum(not self._was_lost(shard, owner.name, one) for one in replicas) >= quorum(len(replicas)):
            text = f"{owner.name} had a quorum when {env.me.manager} began at {world.loop.now_us / SECOND} s ({cause})"
            self._hasty[shard, env.me.manager] = owner.name, text

    def taken(self, shard: str, manager: str, former: str) -> None:
        spared, text = self._hasty.pop((shard, manager), ("", ""))
        if spared == former:
            self._world.watch.violation("P10", f"the asynchronous {shard} has moved, but {text}")
