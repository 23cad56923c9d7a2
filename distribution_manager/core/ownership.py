"""Which shards this process owns, and which it takes over.

Model: a shard is taken if its owner has failed, as failover/owner_replacement.py defines. A request for the shard leads
to this check, or a regular scan of all shards. Managers try one after the other: see failover/succession.py.
An owner that runs loses a shard, too, if its lease has ended and it turns requests down or cannot be reached.
Invariants:
- Whoever holds the lock in etcd owns the shard, or a successor until it has written the lock or met a later one. A
  wrong guess here costs time, never safety.
- Every shard with a quorum gets an owner that serves, without any request. Only such an owner heals a shard, and it can
  survive faults that leave no quorum for a takeover. So the scan does not wait for a use of the shard, or for a fault.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from distribution_manager.core import change_reasons
from distribution_manager.core.consensus.successor_check import SuccessorCheck
from distribution_manager.core.consensus.takeover import Takeover
from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import ManagerProcess, ShardRecord
from distribution_manager.core.failover.evidence import health_of, is_outdone, may_lose_sends
from distribution_manager.core.failover.owner_replacement import Failure
from distribution_manager.core.failover.succession import (
    can_be_claimed,
    failure_of,
    is_running_rival,
    may_be_taken_in_doubt,
    may_have_successor,
    must_spare_successor,
    running_managers,
    stands_aside,
    successors,
)
from distribution_manager.core.limits import (
    ADOPTION_SLOT_MS,
    ADOPTION_STAGGER_MS,
    ADOPTIONS_MAX,
    CLAIM_RECORDED_AFTER_MS,
    CLAIMS_RECORDED_MAX,
    IDLE_OWNERS_TOLD_MAX,
    SUCCESSOR_STAGGER_MS,
    TAKEOVER_STAGGER_MS,
    TIMEOUT_ROUND_TRIPS,
)
from distribution_manager.core.link_health.detours import has_detour
from distribution_manager.core.request import Request
from distribution_manager.core.shard.leader import Leader
from distribution_manager.core.shard.owner import ShardOwner
from distribution_manager.core.shard_scan import ShardScan
from distribution_manager.core.upgrade import Upgrade
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.node_messages import Token


class Ownership:
    """``reconsider`` is called when it is this process's turn to take a shard, after other managers had theirs."""

    def __init__(self, env: Environment, upgrade: Upgrade, reconsider: Callable[[ShardKey], None]) -> None:
        self.owners: dict[ShardKey, ShardOwner] = {}
        self.active: dict[ShardKey, ShardOwner] = {}
        """The owners that have done anything since the reader of the metrics took them out."""
        self.turning_away: dict[ShardKey, None] = {}
        """The shards whose stuck takeovers have sent a request elsewhere. health_reports.py empties it."""
        self.takeovers = 0
        self.losses = 0
        """Neither counts the creation or the deletion of a shard."""
        self.failovers = {failure.value: 0 for failure in Failure}
        self._env = env
        self._upgrade = upgrade
        self._reconsider = reconsider
        self._granted: dict[ShardKey, Token] = {}
        self._orphaned_since: dict[ShardKey, tuple[int, int, int]] = {}
        """The epoch of an owner that is gone, since when we wait for our turn, and how long each before us gets."""
        self._given_up: dict[ShardKey, int] = {}
        """The epoch of a hinted owner that does not serve the shard. Nodes would name it again: a claim goes above."""
        self._succeeded: dict[ShardKey, Token] = {}
        """The lock under which this process has lost a shard to a claim. A new snapshot of etcd drops the hint."""
        self._claimed: dict[ShardKey, int] = {}
        """The claimed shards whose records are not written yet, the oldest first, and from when they may be."""
        self._opening: set[ShardKey] = set()
        """The shards whose owners do not serve yet."""
        self._scan = ShardScan()
        self._adopting: dict[ShardKey, int] = {}
        """When each takeover of an orphan began, until its owner serves."""
        self._untold: list[ShardKey] = []
        """The shards whose owners may not have read the link events, the next one last."""
        self._told = 0
        """All other owners have read the link events up to this number."""

    def leader(self, shard: ShardKey) -> Leader | None:
        """None if this process does not serve the shard."""
        owner = self.owners.get(shard)
        return None if owner is None else owner.leader

    def leaders(self) -> list[Leader]:
        """The leaders of all shards that this process serves."""
        return [owner.leader for owner in self.owners.values() if owner.leader is not None]

    def some_leaders(self, scan: ShardScan, *, for_load: bool = False) -> Iterator[Leader]:
        """Those among the shards that the scan looks at in this tick."""
        return filter(
            None, map(self.leader, scan.take(self.owners, self._env.idleness.shards_per_tick(for_load=for_load)))
        )

    # --- link events -----------------------------------------------------------------------------------------------

    def tell(self, shards: Iterable[ShardKey]) -> None:
        """Has the owners of these shards read the link events."""
        for shard in shards:
            owner = self.owners.get(shard)
            if owner is not None:
                owner.read_link_events()

    def tell_a_few(self) -> None:
        """Events that come during a sweep through the owners begin another sweep after it. So each has its turn."""
        if not self._untold and self._told != self._env.links.events.last:
            self._untold, self._told = list(reversed(self.owners)), self._env.links.events.last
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
        if owner is None:
            return False
        if not (is_taken := owner.submit(request)):
            self.turning_away[request.shard] = None
        return is_taken

    def wait_ended(self, request: Request) -> None:
        """Tell our owner that the request is finished, or is not to wait for messages any longer."""
        owner = self.owners.get(request.shard)
        if owner is not None and isinstance(owner.state, Leader):
            owner.state.wait_ended(request)

    def take_if_due(self, shard: ShardKey, stagger_ms: int = SUCCESSOR_STAGGER_MS) -> ShardOwner | None:
        env, directory = self._env, self._env.directory
        known = directory.shards.get(shard)
        if known is None or directory.metadata(shard) is None or self._upgrade.refusal:
            return None
        record, revision = known
        holder = record.owner
        ours = holder is not None and holder.manager == env.me.manager
        is_others = holder is not None and not ours
        epoch, latest = directory.epoch_and_owner(shard)
        had_successor = ours and (epoch > record.epoch or self._succeeded.get(shard) == record.token)
        if self._follows_hint(shard, record) or is_running_rival(env, shard, record, holder):
            self._orphaned_since.pop(shard, None)
            return None
        waits = not self._my_turn(shard, record, stagger_ms) if is_others else ours and self._gives_way(shard, record)
        if waits or stands_aside(env, shard, record):
            return None
        failure = (latest and latest != env.me and failure_of(env, shard, record, latest)) or Failure.GONE
        replaces_one = is_others or had_successor or (ours and shard in self._given_up)
        granted = self._granted.pop(shard, None) == record.token and holder == env.me
        check = None if granted else self._successor_check(shard, record)
        must_claim = check is not None or self._may_hear_of_successor(record)
        if must_claim and not env.registered:
            return None  # It may not claim. Its lock could depose a successor, whereas replicas would refuse a claim.
        is_new = granted or (holder == env.me and record.epoch == 1 and not replaces_one)  # another has created it
        cause = change_reasons.CREATED if is_new else change_reasons.RESTARTED if ours else failure.value
        if (replaces_one or must_claim) and can_be_claimed(record) and env.registered:
            claim = self._replaced_epoch(shard, record), successors(env, record).index(env.me.manager)
            takeover = Takeover(env, shard, record, revision, claim=claim, check=check)
            return self._take(takeover, failure.value if replaces_one else cause)
        return self._take(Takeover(env, shard, record, revision, granted=granted), cause)

    def _gives_way(self, shard: ShardKey, record: ShardRecord) -> bool:
        """etcd still names this manager, but a better one has just displaced it. A new lock would undo that claim."""
        env = self._env
        is_displaced = env.failures.backoff.probation_is_new(shard, env.now.monotonic_ms)
        return is_displaced and is_outdone(env, record.nodes, running_managers(env))

    def _lacks_first_links(self, record: ShardRecord) -> bool:
        return any(self._env.links.expects(node, self._env.now.monotonic_ms) for node in record.nodes)

    def _may_hear_of_successor(self, record: ShardRecord) -> bool:
        """Return whether this process has just restarted, and has yet to hear if a successor serves (owner_search.py).

        After an outage of etcd, the registry may lack running managers. Then only the nodes name them.
        """
        env = self._env
        if not may_have_successor(env, record):
            return False
        others = {*env.directory.managers, *env.links.seen_running().values()} - {env.me.manager}
        lacks_answer = any(env.links.expects_answer(manager, env.now.monotonic_ms) for manager in others)
        return lacks_answer or self._lacks_first_links(record)

    def _replaced_epoch(self, shard: ShardKey, record: ShardRecord) -> int:
        return max(record.epoch, self._given_up.get(shard, 0))

    def _successor_check(self, shard: ShardKey, record: ShardRecord) -> SuccessorCheck | None:
        if not must_spare_successor(self._env, shard, record):
            return None
        return SuccessorCheck(self._env, shard, record, self._replaced_epoch(shard, record))

    def _follows_hint(self, shard: ShardKey, record: ShardRecord) -> bool:
        """Whether another manager has told us of a later owner than the record's.

        The hint may be from before a restore of etcd, and only the process that it names can refute it. So it is
        dropped here, unless that is another manager which runs.
        """
        env = self._env
        epoch, holder = env.directory.epoch_and_owner(shard)
        if epoch <= record.epoch:
            return False
        if not is_running_rival(env, shard, record, holder):
            env.directory.refute_hint(shard, holder)
            return False
        return True

    def take(self, shard: ShardKey, cause: str = change_reasons.HANDOFF, *, unless_registered: str = "") -> None:
        """Takes a shard over though its owner is alive. Usually the owner has asked for it.

        ``unless_registered``: an owner that has lost its lease, and perhaps the shard: see Takeover.
        """
        directory = self._env.directory
        known = directory.shards.get(shard)
        if known is not None and directory.metadata(shard) is not None and shard not in self.owners:
            check = self._successor_check(shard, known[0]) if unless_registered else None
            self._take(Takeover(self._env, shard, *known, unless_registered=unless_registered, check=check), cause)

    def disowned(self, shard: ShardKey, process: ManagerProcess) -> None:
        """The process says that it does not serve the shard. If its lease has ended, it cannot get the lock either."""
        if process == self.claimant(shard):
            self._given_up[shard] = self._env.directory.epoch_and_owner(shard)[0]
        self._take_if_lease_ended(shard, process)

    def unreached(self, shard: ShardKey) -> None:
        """Take the shard if its owner runs, but has lost its lease.

        Requests have found no way to the owner for UNREACHED_MS, except through a node.
        No link to such an owner will open, since etcd lacks its address.
        This manager must have a lease and a quorum itself. Otherwise two could depose each other again and again.

        An owner that only a hint names may have given its claim up, and nobody else could tell us. So the hint is
        dropped.

        Neither holds for an asynchronous queue, which may lose messages by a needless takeover. While its owner has a
        quorum, a third manager relays the requests, or a node.
        """
        env = self._env
        known, (epoch, holder) = env.directory.shards.get(shard), env.directory.epoch_and_owner(shard)
        if known is None or holder is None or holder.manager == env.me.manager or env.links.reachable(holder):
            return
        if may_lose_sends(env, shard) or not env.failures.hears_quorum(known[0], env.me, env.now.monotonic_ms):
            return
        is_unconfirmed = epoch > known[0].epoch and not has_detour(env.links, holder)
        if is_unconfirmed and env.registered and may_be_taken_in_doubt(env, shard, known[0]):
            self._given_up[shard] = epoch
            env.directory.refute_hint(shard, holder)
            return
        runs = env.links.is_seen_running(holder) and not env.failures.owner_gone(known[0], holder, env.now.monotonic_ms)
        if runs and env.registered and not is_outdone(env, known[0].nodes, [holder]):  # It would take the shard back.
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
        self._given_up.pop(shard, None)
        self._succeeded.pop(shard, None)
        self.takeovers += cause != change_reasons.CREATED
        owner = self.owners[shard] = ShardOwner(self._env, takeover, cause)
        self.active[shard] = owner
        self._opening.add(shard)
        return owner

    def serving(self, shard: ShardKey) -> None:
        leader, cause = self.leader(shard), self.owners[shard].cause
        self._opening.discard(shard)
        if cause in self.failovers:
            self.failovers[cause] += 1
            self._env.failures.backoff.failed_over(shard, self._env.now.monotonic_ms)
        if leader is not None and not leader.membership.recorded:
            wait_ms = CLAIM_RECORDED_AFTER_MS if len(self._opening) > CLAIMS_RECORDED_MAX else 0
            self._claimed[shard] = self._env.now.monotonic_ms + wait_ms
            if not wait_ms and len(self._claimed) <= CLAIMS_RECORDED_MAX:
                leader.record_claim()

    def record_claims(self) -> None:
        """Has a few claimed shards written into etcd."""
        for shard in list(islice(self._claimed, 2 * CLAIMS_RECORDED_MAX)):
            leader = self.leader(shard)
            if leader is None or leader.membership.recorded:
                del self._claimed[shard]
        for shard, due_ms in islice(self._claimed.items(), CLAIMS_RECORDED_MAX):
            if due_ms <= self._env.now.monotonic_ms and (leader := self.leader(shard)):
                leader.record_claim()

    def record_changed(self, shard: ShardKey) -> None:
        self._given_up.pop(shard, None)
        owner = self.owners.get(shard)
        if owner is not None and isinstance(owner.state, Leader):
            owner.state.name_owner()

    def granted(self, shard: ShardKey, token: Token) -> None:
        """A transaction of ours has created the shard with us as its owner: the lock need not be taken again."""
        self._granted[shard] = token

    def adopt_orphans(self) -> None:
        """Takes over orphans among a few shards: they have no owner, and no request has come for them.

        The owner may be gone, and an operator's decision after a restore leaves none at all
        (admin/disasters/rollbacks.py, recovery/logged_queues.py). A record that names this process does not make it
        the owner either: the shard may be new, or this process may have lost it to a rival that etcd does not name.
        """
        shards, now_ms = self._env.directory.shards, self._env.now.monotonic_ms
        self._adopting = {
            shard: began_ms
            for shard, began_ms in self._adopting.items()
            if shard in self.owners and self.leader(shard) is None
        }
        under_way = sum(now_ms - began_ms < ADOPTION_SLOT_MS for began_ms in self._adopting.values())
        scan = self._scan.take(shards, self._env.idleness.shards_per_tick())
        while under_way < ADOPTIONS_MAX and (shard := next(scan, None)) is not None:
            known = shards.get(shard)
            if known is None or shard in self.owners or self._leaves_alone(shard, known[0]):
                continue
            self._env.idleness.note_change()
            if self.take_if_due(shard, ADOPTION_STAGGER_MS):
                self._adopting[shard] = now_ms
                under_way += 1

    def _leaves_alone(self, shard: ShardKey, record: ShardRecord) -> bool:
        """Return whether to leave the shard alone: it is deleted, its manager has a quorum, perhaps after a restart, or
        a takeover would lack a quorum and only join many others.

        The same holds if this process has just started: it lacks its first links, or has not heard whether a successor
        of its former process serves already.
        """
        env = self._env
        if env.directory.is_deleted(shard) or self._lacks_first_links(record) or self._may_hear_of_successor(record):
            return True
        link = None if record.owner is None else env.links.managers.get(record.owner.manager)
        if link is not None and health_of(env, shard, record, link.process).has_quorum:
            return True
        return len(self._adopting) >= ADOPTIONS_MAX and not env.links.reaches_quorum(record)

    # --- taking turns ----------------------------------------------------------------------------------------------

    def _my_turn(self, shard: ShardKey, record: ShardRecord, stagger_ms: int) -> bool:
        """Competing managers try one after the other. A request's wait begins anew if only the scan has waited so far:
        an earlier successor may serve the shard already, and has not been asked."""
        env, now_ms = self._env, self._env.now.monotonic_ms
        each_ms = stagger_ms if can_be_claimed(record) else TAKEOVER_STAGGER_MS
        # over slow links, their takeovers are likely to be slow, too
        each_ms += TIMEOUT_ROUND_TRIPS * min(health_of(env, shard, record, env.me).delay_ms, SUCCESSOR_STAGGER_MS)
        turn_ms = len(self._before_us(shard, record)) * each_ms
        epoch, since_ms, former_stagger_ms = self._orphaned_since.get(shard, (0, now_ms, stagger_ms))
        if epoch != record.epoch or (stagger_ms < former_stagger_ms and can_be_claimed(record)):
            since_ms = now_ms
            self._orphaned_since[shard] = record.epoch, now_ms, stagger_ms
            if turn_ms:
                env.later(turn_ms, lambda: self._reconsider(shard))
        return now_ms - since_ms >= turn_ms

    def _before_us(self, shard: ShardKey, record: ShardRecord) -> list[ManagerProcess]:
        """The managers in reach that try first: the healthy before the impaired, in the order of succession."""
        env, names = self._env, successors(self._env, record)
        if not can_be_claimed(record):
            return [link.process for link in map(env.links.managers.get, names[: names.index(env.me.manager)]) if link]
        in_reach = [one for one in running_managers(env) if env.links.reachable(one) or has_detour(env.links, one)]
        health = {one: health_of(env, shard, record, one) for one in (env.me, *in_reach) if one.manager in names}
        order = sorted(
            health, key=lambda one: (not health[one].has_quorum, health[one].delay_ms > 0, names.index(one.manager))
        )
        return [one for one in order[: order.index(env.me)] if not health[one].suspected]

    def next_owner(self, shard: ShardKey) -> ManagerProcess | None:
        """The manager that is about to claim the shard, if ``own`` has just found that another's turn comes first."""
        known = self._env.directory.shards.get(shard) if shard in self._orphaned_since else None
        if known is None or not can_be_claimed(known[0]):
            return None
        return next(iter(self._before_us(shard, known[0])), None)

    # --- losing ----------------------------------------------------------------------------------------------------

    def dismiss(self, shard: ShardKey) -> ShardOwner | None:
        """Removes and returns the shard's owner, if it has lost the shard."""
        owner = self.owners.get(shard)
        if owner is None or not owner.lost:
            return None
        del self.owners[shard]
        self._opening.discard(shard)
        self.active.pop(shard, None)
        self._env.timers.forget(shard)
        self._env.sealed.discard(shard)
        self.losses += owner.has_led and not owner.state.sealed and shard in self._env.directory.shards
        if self.claimant(shard) not in (None, self._env.me):
            self._succeeded[shard] = self._env.directory.shards[shard][0].token
        if (winner := self.claimant(shard) or self._suspected_winner(owner)) is not None and winner != self._env.me:
            self._env.failures.backoff.lost_to(winner.manager, self._env.now.monotonic_ms)
        if shard in self._env.directory.shards and health_of(self._env, shard, owner.record, self._env.me).delay_ms:
            self._env.failures.backoff.begin_probation(shard, self._env.now.monotonic_ms)
        return owner

    def _suspected_winner(self, loser: ShardOwner) -> ManagerProcess | None:
        """An idle owner hears of a rival's claim only from etcd."""
        env, known = self._env, self._env.directory.shards.get(loser.shard)
        if known is None or known[0].token == loser.first_token or (holder := known[0].owner) is None:
            return None
        return holder if env.failures.suspected(known[0], holder, env.now.monotonic_ms) else None

    def claimant(self, shard: ShardKey) -> ManagerProcess | None:
        """The owner that only a hint names, not yet etcd."""
        known, (epoch, holder) = self._env.directory.shards.get(shard), self._env.directory.epoch_and_owner(shard)
        return holder if known is not None and epoch > known[0].epoch else None

    def forget(self, shard: ShardKey) -> None:
        """The queue is deleted."""
        owner = self.owners.get(shard)
        if owner is not None:
            owner.lose()
        self._orphaned_since.pop(shard, None)
        self._given_up.pop(shard, None)
        self._succeeded.pop(shard, None)
        self._granted.pop(shard, None)
        self._env.failures.backoff.forget(shard)
