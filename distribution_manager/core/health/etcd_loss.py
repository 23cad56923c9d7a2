"""A manager that has lost etcd, while others have it, gives its shards to them.

Model: such a manager would hear of no changed attribute, no new dead-letter queue and no deletion, and could replace no
replica. It stays ready and forwards its clients' requests, since no message operation needs etcd.
Invariants:
- An outage or an election of etcd itself moves no shard.
- No shard goes to a manager that would lose it again for slowness. If the region of etcd's leader is slow, its manager
  may be the only one that has etcd.
"""

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import ManagerProcess, ShardRecord
from distribution_manager.core.failover.evidence import health_of
from distribution_manager.core.failover.owner_replacement import would_be_replaced
from distribution_manager.core.failover.succession import may_be_taken_in_doubt
from distribution_manager.core.health.health_reports import HealthReports
from distribution_manager.core.health.queue_availability import voters_in
from distribution_manager.core.limits import ETCD_ELECTION_MS
from distribution_manager.core.manager_messages import View
from distribution_manager.core.moves.handoff import Handoffs
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.quorum import quorum
from distribution_manager.core.routing.router import Router
from distribution_manager.core.shard_scan import ShardScan
from shadowq.protocol.commands import ShardKey

HANDOFFS_PER_TICK_MAX = 20
"""Each costs a transaction in etcd."""
SWEEP_INTERVAL_MS = 2_000
"""A shard is not offered again sooner."""


class EtcdLoss:
    def __init__(
        self, env: Environment, views: HealthReports, router: Router, ownership: Ownership, handoffs: Handoffs
    ) -> None:
        self._env = env
        self._views = views
        self._router = router
        self._ownership = ownership
        self._handoffs = handoffs
        self._ahead_since_ms: dict[ManagerProcess, int] = {}
        self._scan = ShardScan()
        self._sweep_began_ms = 0

    def tick(self) -> None:
        ahead, now_ms = self._managers_ahead(), self._env.now.monotonic_ms
        if not ahead or (self._scan.at_start and now_ms - self._sweep_began_ms < SWEEP_INTERVAL_MS):
            return
        if self._scan.at_start:
            self._sweep_began_ms = now_ms
        for shard in self._scan.take(self._ownership.owners, HANDOFFS_PER_TICK_MAX):
            self._offer(shard, ahead)

    def _managers_ahead(self) -> dict[ManagerProcess, View]:
        """Those that have had etcd for ETCD_ELECTION_MS, while this one has not."""
        now_ms, others = self._env.now.monotonic_ms, self._views.of_others() if self._env.directory.age_ms else {}
        views = {process: view for process, view in others.items() if view is not None and view.has_etcd}
        since_ms = self._ahead_since_ms = {process: self._ahead_since_ms.get(process, now_ms) for process in views}
        return {process: view for process, view in views.items() if now_ms - since_ms[process] >= ETCD_ELECTION_MS}

    def _offer(self, shard: ShardKey, ahead: dict[ManagerProcess, View]) -> None:
        env, leader = self._env, self._ownership.leader(shard)
        if leader is None:
            return
        needed = quorum(len(leader.record.replicas))
        able = [
            manager
            for manager in self._handoffs.managers_in(None)
            if (view := ahead.get(manager.process))
            and len(voters_in(shard, leader.record, view)) >= needed
            and not self._would_come_back(shard, leader.record, manager.process)
        ]
        home = env.directory.region_of(leader.record.primary)
        if self._handoffs.give(shard, [manager for manager in able if manager.region == home] or able):
            self._router.send(shard, None, lambda *_: None)  # only its replicas can tell an idle owner of the next one

    def _would_come_back(self, shard: ShardKey, record: ShardRecord, taker: ManagerProcess) -> bool:
        env = self._env
        taker_ms, own_ms = (health_of(env, shard, record, one).delay_ms for one in (taker, env.me))
        return may_be_taken_in_doubt(env, shard, record) and would_be_replaced(taker_ms, own_ms)
