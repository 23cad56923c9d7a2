"""Which shards this process owns, and which it takes over.

Model: a shard is taken if a quorum of its nodes sees its owner gone. A request for the shard leads to this check, or a
regular scan of all shards. Managers try one after the other, the nearest to the primary first.
An owner that runs loses a shard, too, if its lease has ended and it turns requests down or cannot be reached.
Invariant: whoever holds the lock in etcd owns the shard. A wrong guess here costs time, never safety.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from distribution_manager.core.cluster.records import ManagerProcess, ShardRecord
from distribution_manager.core.environment import Environment
from distribution_manager.core.limits import ADOPTION_SLOT_MS, ADOPTIONS_MAX, IDLE_OWNERS_TOLD_MAX, TAKEOVER_STAGGER_MS
from distribution_manager.core.routing.request import Request
from distribution_manager.core.shard import change_reasons
from distribution_manager.core.shard.leader import Leader
from distribution_manager.core.shard.owner import ShardOwner
from distribution_manager.core.shard.takeover import Takeover
from distribution_manager.core.shard_scan import ShardScan
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.node_messages import Token


class Ownership:
    """``reconsider`` is called when it is this process's turn to take a shard, after other managers had theirs."""

    def __init__(self, env: Environment, reconsider: Callable[[ShardKey], None]) -> None:
        self.owners: dict[ShardKey, ShardOwner] = {}
        self.active: dict[ShardKey, ShardOwner] = {}
        """The owners that have done anything since the reader of the metrics took them out."""
        self.takeovers = 0
        self.losses = 0
        self._env = env
        self._reconsider = reconsider
        self._granted: dict[ShardKey, Token] = {}
        self._orphaned_since: dict[ShardKey, tuple[int, int]] = {}
        """The epoch of an owner that is gone, and since when that is known."""
        self._scan = ShardScan()
        self._adopting: dict[ShardKey, int] = {}
        """When each takeover of an orphan began, until its owner serves."""
        self._untold: list[ShardKey] = []
        """The shards whose owners may not have read the news, the next one last."""
        self._told = 0
        """All other owners have read the news up to this number."""

    def leader(self, shard: ShardKey) -> Leader | None:
        """None if this process does not serve the shard."""
        owner = self.owners.get(shard)
        return None if owner is None else owner.leader

    def leaders(self) -> list[Leader]:
        """The leaders of all shards that this process serves."""
        return [owner.leader for owner in self.owners.values() if owner.leader is not None]

    # --- news ------------------------------------------------------------------------------------------------------

    def tell(self, shards: Iterable[ShardKey]) -> None:
        """Has the owners of these shards read the news (news.py)."""
        for shard in shards:
            owner = self.owners.get(shard)
            if owner is not None:
                owner.read_news()

    def tell_a_few(self) -> None:
        """News that come during a round through the owners begin another round after it. So each has its turn."""
        if not self._untold and self._told != self._env.news.last:
            self._untold, self._told = list(reversed(self.owners)), self._env.news.last
        count = max(1, IDLE_OWNERS_TOLD_MAX - self._env.transactions_under_way)
        self.tell(self._untold.pop() for _ in range(min(count, len(self._untold))))

    # --- taking ----------------------------------------------------------------------------------------------------

    def own(self, request: Request) -> bool:
        """Hands the request to our owner of the shard, after taking the shard over if that is due.

        Returns False if this process neither owns the shard nor may take it.
        """
        owner = self.owners.get(request.shard)
        if owner is None:
            owner = self.take_if_due(request.shard)
        return owner is not None and owner.submit(request)

    def take_if_due(self, shard: ShardKey) -> ShardOwner | None:
        env, directory = self._env, self._env.directory
        known = directory.shards.get(shard)
        if known is None or directory.metadata(shard) is None:
            return None
        record, revision = known
        if self._follows_hint(shard, record):
            return None
        holder = record.owner
        ours = holder is not None and holder.manager == env.me.manager
        if holder is not None and not ours:
            if not env.links.owner_gone(record, holder, env.now.monotonic_ms):
                self._orphaned_since.pop(shard, None)
                return None
            if not self._my_turn(shard, record, holder):
                return None
        granted = self._granted.pop(shard, None) == record.token and holder == env.me
        is_new = granted or (holder == env.me and record.token == Token(1, 0))  # see Planner.first_record
        cause = change_reasons.CREATED if is_new else change_reasons.RESTARTED if ours else change_reasons.GONE
        return self._take(Takeover(env, shard, record, revision, granted=granted), cause)

    def _follows_hint(self, shard: ShardKey, record: ShardRecord) -> bool:
        """Whether another manager has told us of a later owner than the record's.

        The hint may be from before a restore of etcd, and only the process that it names can refute it. So it is
        dropped here, unless that is another manager which runs.
        """
        env = self._env
        epoch, holder = env.directory.epoch_and_owner(shard)
        if epoch <= record.epoch:
            return False
        now_ms = env.now.monotonic_ms
        if holder is None or holder.manager == env.me.manager or env.links.owner_gone(record, holder, now_ms):
            env.directory.refute_hint(shard, holder)
            return False
        return True

    def take(self, shard: ShardKey, cause: str = change_reasons.HANDOFF, *, unless_registered: str = "") -> None:
        """Takes a shard over though its owner is alive. Usually the owner has asked for it.

        ``unless_registered``: see Takeover.
        """
        directory = self._env.directory
        known = directory.shards.get(shard)
        if known is not None and directory.metadata(shard) is not None and shard not in self.owners:
            self._take(Takeover(self._env, shard, *known, granted=False, unless_registered=unless_registered), cause)

    def disowned(self, shard: ShardKey, process: ManagerProcess) -> None:
        """The process says that it does not serve the shard. If its lease has ended, it cannot get the lock either."""
        self._take_if_lease_ended(shard, process)

    def unreached(self, shard: ShardKey) -> None:
        """A request has found no way to the owner. The shard is taken if the owner runs, but has lost its lease.

        No link to such an owner will open, since etcd lacks its address. Any other owner is left to ``take_if_due``.
        This manager must have a lease itself. Otherwise two could take the shard from each other again and again.
        """
        env = self._env
        known, (_, holder) = env.directory.shards.get(shard), env.directory.epoch_and_owner(shard)
        if known is None or holder is None or holder.manager == env.me.manager or env.links.reachable(holder):
            return
        runs = env.links.is_seen_running(holder) and not env.links.owner_gone(known[0], holder, env.now.monotonic_ms)
        if runs and env.registered:
            self._take_if_lease_ended(shard, holder)

    def _take_if_lease_ended(self, shard: ShardKey, process: ManagerProcess) -> None:
        directory = self._env.directory
        known = directory.shards.get(shard)
        if known is None or process.manager in directory.managers:
            return
        holder = directory.epoch_and_owner(shard)[1] if self._follows_hint(shard, known[0]) else known[0].owner
        if holder == process:
            self.take(shard, change_reasons.NO_ETCD, unless_registered=process.manager)

    def _take(self, takeover: Takeover, cause: str) -> ShardOwner:
        shard = takeover.shard
        self._orphaned_since.pop(shard, None)
        self.takeovers += 1
        owner = self.owners[shard] = ShardOwner(self._env, takeover, cause)
        self.active[shard] = owner
        return owner

    def granted(self, shard: ShardKey, token: Token) -> None:
        """A transaction of ours has created the shard with us as its owner: the lock need not be taken again."""
        self._granted[shard] = token

    def adopt_orphans(self, needs_owner: Callable[[ShardKey, ShardRecord], bool]) -> None:
        """Takes over orphans among a few shards: their owner is gone, and no request has come for them since.

        An operator's decision after a restore leaves no owner at all (admin/restored.py, restored/logged_queues.py).

        Without an owner, nobody would replace their lost replicas, deliver their outbox or expire their messages. If
        the record names this process, but the shard was never used, it is taken only if it ``needs_owner``.
        """
        shards, now_ms = self._env.directory.shards, self._env.now.monotonic_ms
        self._adopting = {
            shard: began_ms
            for shard, began_ms in self._adopting.items()
            if shard in self.owners and self.leader(shard) is None
        }
        under_way = sum(now_ms - began_ms < ADOPTION_SLOT_MS for began_ms in self._adopting.values())
        scan = self._scan.take(shards)
        while under_way < ADOPTIONS_MAX and (shard := next(scan, None)) is not None:
            known = shards.get(shard)
            if known is None or shard in self.owners or self._leaves_alone(known[0]):
                continue
            if (known[0].owner != self._env.me or needs_owner(shard, known[0])) and self.take_if_due(shard):
                self._adopting[shard] = now_ms
                under_way += 1

    def _leaves_alone(self, record: ShardRecord) -> bool:
        """Whether the shard's manager runs, perhaps after a restart, or a takeover would only join many that wait."""
        env = self._env
        if record.owner is not None and (link := env.links.managers.get(record.owner.manager)) is not None:
            process = ManagerProcess(manager=record.owner.manager, process_id=link.process_id)
            if not env.links.owner_gone(record, process, env.now.monotonic_ms):
                return True
        return len(self._adopting) >= ADOPTIONS_MAX and not env.reaches_quorum(record)

    # --- taking turns ----------------------------------------------------------------------------------------------

    def _my_turn(self, shard: ShardKey, record: ShardRecord, holder: ManagerProcess) -> bool:
        """Competing managers try one after the other, the nearest to the primary first."""
        now_ms = self._env.now.monotonic_ms
        epoch, since_ms = self._orphaned_since.get(shard, (0, now_ms))
        if epoch != record.epoch:
            since_ms = now_ms
            self._orphaned_since[shard] = record.epoch, now_ms
        wait_ms = self._rank(record, holder) * TAKEOVER_STAGGER_MS - (now_ms - since_ms)
        if wait_ms > 0:
            self._env.later(wait_ms, lambda: self._reconsider(shard))
        return wait_ms <= 0

    def _rank(self, record: ShardRecord, holder: ManagerProcess) -> int:
        """How many living managers try before us: first the primary's region, then the shadows' regions, then by name.

        Managers of a drained region come last. They take only shards that no other manager can take.
        """
        env = self._env
        regions = [env.directory.region_of(node) for node in (record.primary, *record.shadows)]

        def place(manager: str, region: str) -> tuple[bool, int, str]:
            distance = regions.index(region) if region in regions else len(regions)
            return (env.directory.region_draining(region), distance, manager)

        mine = place(env.me.manager, env.region)
        return sum(
            1
            for name, item in env.directory.managers.items()
            if name in env.links.managers and name != holder.manager and place(name, item.region) < mine
        )

    # --- losing ----------------------------------------------------------------------------------------------------

    def dismiss(self, shard: ShardKey) -> ShardOwner | None:
        """Removes and returns the shard's owner, if it has lost the shard."""
        owner = self.owners.get(shard)
        if owner is None or not owner.lost:
            return None
        del self.owners[shard]
        self.active.pop(shard, None)
        self._env.timers.forget(shard)
        self._env.sealed.discard(shard)
        self.losses += 1
        return owner

    def forget(self, shard: ShardKey) -> None:
        """The queue is deleted."""
        owner = self.owners.get(shard)
        if owner is not None:
            owner.lose()
        self._orphaned_since.pop(shard, None)
        self._granted.pop(shard, None)
