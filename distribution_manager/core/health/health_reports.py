"""What this manager knows of its nodes, its shards and etcd, and what the other managers know of theirs.

Model: a View travels with each answer to a manager's ping. So whoever judges a queue (queue_availability.py) asks
nobody.
Invariant: a view's size does not grow with the number of queues.
"""

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import ManagerProcess
from distribution_manager.core.link_health.link import NodeLink
from distribution_manager.core.manager_messages import NodeView, View
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.routing.router import Router
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.limits import NO_PROGRESS_MS, SILENCE_BOUND_MS, TROUBLED_SHARDS_MAX

LOOK_INTERVAL_MS = 1_000
"""How often the shards with open requests are checked for progress."""
UNANSWERED_MS = 2 * NO_PROGRESS_MS
"""A request of our own that has waited so long speaks against its shard. A single cause is reported sooner."""


class HealthReports:
    def __init__(self, env: Environment, router: Router, ownership: Ownership) -> None:
        self._env = env
        self._router = router
        self._ownership = ownership
        self._stalled: list[ShardKey] = []
        self._since_ms: dict[ShardKey, int] = {}
        """The last progress of each shard that waits. A takeover that begins anew is none."""
        self._looked_ms = 0

    def tick(self) -> None:
        now_ms, owners = self._env.now.monotonic_ms, self._ownership.owners
        if now_ms - self._looked_ms < LOOK_INTERVAL_MS:
            return
        self._looked_ms, before, self._since_ms = now_ms, self._since_ms, {}
        turning_away, self._ownership.turning_away = self._ownership.turning_away, {}
        for shard in dict.fromkeys([*before, *turning_away, *self._router.due_shards()]):
            if (owner := owners.get(shard)) is not None and (owner.leader is None or owner.stalled_ms()):
                since_ms = now_ms - owner.stalled_ms()
                self._since_ms[shard] = before.get(shard, since_ms) if owner.leader is None else since_ms
        stalled = [shard for shard, since_ms in self._since_ms.items() if now_ms - since_ms >= NO_PROGRESS_MS]
        self._stalled = stalled[:TROUBLED_SHARDS_MAX]

    def is_unanswered(self, shard: ShardKey) -> bool:
        return self._router.has_overdue(shard, UNANSWERED_MS)

    def serves(self, shard: ShardKey) -> bool:
        """Return whether this manager leads the shard and makes progress, whichever owner etcd names."""
        return self._ownership.leader(shard) is not None and shard not in self._stalled

    def is_relayed(self, shard: ShardKey) -> bool:
        """Return whether an answer has just come from a manager that is not known here as the shard's owner."""
        return shard in self._router.forwarding.relayed_ms

    def own(self) -> View:
        env, has_etcd = self._env, not self._env.directory.age_ms
        nodes = {node: _node_view(link, env.links.lags(node)) for node, link in env.links.nodes.items()}
        revision = env.directory.shards_revision
        return View(nodes, has_etcd, tuple(self._stalled), env.load.cpu, env.load.saturations, revision)

    def of_others(self) -> dict[ManagerProcess, View | None]:
        """Return the views of the managers that are heard. None: it has not answered a ping over this link yet."""
        since_ms = self._env.now.monotonic_ms - SILENCE_BOUND_MS
        return {link.process: link.view for link in self._env.links.managers.values() if link.heard_ms >= since_ms}


def _node_view(link: NodeLink, trails: bool) -> NodeView:
    return NodeView(link.welcome.incarnation, link.load.has_room, link.faults, link.round_trip.queued_ms, trails)
