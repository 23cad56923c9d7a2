"""Asks the other managers who owns a shard, when etcd does not tell.

Model: a request may wait for a shard whose record this manager lacks, or for a lock or lease that etcd does not give.
At each tick, all linked managers are asked about such shards. They answer from their copies of etcd or their claims.
When a link opens, that manager is asked about the shards that etcd still gives to our process from before a restart.
A manager with impaired links asks about the shards that its requests wait for: no replica may tell it of a successor.
A scan sends a request to each owner that may not serve its shard, since an idle shard has no client to find that out.
Invariant: an answer is only a hint where to send requests. No healthy owner gives a shard up because of it.
"""

from distribution_manager.core.environment import Environment
from distribution_manager.core.failover.evidence import health_of
from distribution_manager.core.failover.succession import may_have_successor, must_spare_successor, running_managers
from distribution_manager.core.manager_messages import Owners, WhoOwns
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.routing.router import Router
from distribution_manager.core.shard_scan import ShardScan
from distribution_manager.core.work import ReplyTo
from shadowq.protocol.commands import ShardKey

PROBE_INTERVAL_MS = 2_000
"""The scan asks no owner again sooner."""


class OwnerSearch:
    def __init__(self, env: Environment, router: Router, ownership: Ownership) -> None:
        self._env = env
        self._router = router
        self._ownership = ownership
        self._scan = ShardScan()
        self._sweep_began_ms = 0

    def tick(self) -> None:
        self._probe_owners()
        is_impaired = bool(self._env.links.report_of(self._env.me).impaired)
        shards = self._router.busy_shards() if is_impaired else self._router.due_shards()
        wanted = dict.fromkeys([*shards, *sorted(self._router.peers.turned_down)])
        self._router.peers.turned_down.clear()
        self._ask(WhoOwns(list(filter(self._is_in_doubt, wanted))))
        if is_impaired:
            self._ask(WhoOwns(list(filter(self._is_impaired, wanted)), are_stuck=True))

    def _probe_owners(self) -> None:
        """An owner that turns the request down is replaced: see Ownership.disowned."""
        env, now_ms = self._env, self._env.now.monotonic_ms
        if env.directory.age_ms or (self._scan.at_start and now_ms - self._sweep_began_ms < PROBE_INTERVAL_MS):
            return
        if self._scan.at_start:
            self._sweep_began_ms = now_ms
        for shard in filter(
            self._may_be_unserved, self._scan.take(env.directory.shards, env.idleness.shards_per_tick())
        ):
            self._router.send(shard, None, lambda *_: None)

    def _may_be_unserved(self, shard: ShardKey) -> bool:
        """A claim that etcd lacks may have been given up. A manager without a lease cannot lock a new shard."""
        env, (epoch, owner) = self._env, self._env.directory.epoch_and_owner(shard)
        if owner is None or shard in self._ownership.owners:
            return False
        if self._ownership.claimant(shard) is not None:
            return owner in running_managers(env)
        # without a link, the request could depose an owner that serves: see Ownership.unreached
        lacks_lease = env.registered and owner.manager not in env.directory.managers
        return epoch <= 1 and lacks_lease and env.links.reachable(owner)

    def _ask(self, question: WhoOwns) -> None:
        if question.shards:
            for other in running_managers(self._env):
                if (route := self._router.forwarding.detours.route_to(other)) or self._env.links.reachable(other):
                    self._env.send_to_manager(route or other.manager, question)

    def _is_impaired(self, shard: ShardKey) -> bool:
        known = self._env.directory.shards.get(shard)
        return known is not None and health_of(self._env, shard, known[0], self._env.me).delay_ms > 0

    def manager_up(self, manager: str) -> None:
        """Taking the lock of a shard that a successor serves would make its clients wait a second time."""
        env = self._env
        shards = [shard for shard, (record, _) in env.directory.shards.items() if may_have_successor(env, record)]
        if shards:
            env.send_to_manager(manager, WhoOwns(shards))

    def _is_in_doubt(self, shard: ShardKey) -> bool:
        owner = self._ownership.owners.get(shard)
        if owner is not None:
            return owner.waits_for_etcd
        env, known = self._env, self._env.directory.shards.get(shard)
        return known is None or (not env.registered and must_spare_successor(env, shard, known[0]))

    def _is_wanted(self, shard: ShardKey) -> bool:
        known = self._env.directory.shards.get(shard)
        return self._is_in_doubt(shard) or (known is not None and may_have_successor(self._env, known[0]))

    def asked(self, connection: ReplyTo, message: WhoOwns) -> None:
        """Hints are not passed on: one from before a restore of etcd would never die out."""
        known = self._env.directory.shards
        for shard in message.shards if message.are_stuck else ():
            if shard not in self._ownership.owners:
                self._ownership.take_if_due(shard)
        records = [
            (shard, known[shard][0] if (leader := self._ownership.leader(shard)) is None else leader.record)
            for shard in message.shards
            if shard in known
        ]
        self._env.reply(connection, Owners([(shard, record.epoch, record.owner) for shard, record in records]))

    def answered(self, message: Owners) -> None:
        hint = self._env.directory.hint
        news = {
            shard: owner
            for shard, epoch, owner in message.owners
            if (self._is_wanted(shard) or self._is_impaired(shard)) and hint(shard, epoch, owner)
        }
        for shard, epoch, holder in message.owners:
            ours = self._ownership.owners.get(shard)
            if ours and holder != self._env.me and epoch > ours.record.epoch and self._is_impaired(shard):
                ours.lose()
        if news:
            self._router.forwarding.recall_from(lambda shard, asked: news.get(shard, asked) != asked)
