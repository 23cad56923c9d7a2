"""A manager without its sockets: what happened is passed in, what is to be done is taken out.

Model: one object per process. The driver sets the time with ``turn`` and passes in what has arrived: from links
to ``nodes`` and ``managers``, from etcd to ``directory``. At the end of a turn of the event loop, it calls ``flush``
and ``take_work``. So everything that arrived in one turn shares entries, frames and read-index rounds.
Invariant: nothing here waits, reads a clock or draws a random number. The same inputs give the same effects.
"""

from collections.abc import Callable

import msgspec

from distribution_manager.core.cleanup.replica_cleanup import ReplicaCleanup
from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import ManagerProcess, shard_record_key, shards_of
from distribution_manager.core.events import (
    OutboxRead,
    OwnerEvent,
    ReadabilityChanged,
    RecordChanged,
    RecordIdle,
    RecordRestored,
    ReplicaForgot,
    ReplicaUnusable,
    Serving,
    ShardLost,
    TombstoneMet,
)
from distribution_manager.core.failover.partition_detector import PartitionDetector
from distribution_manager.core.health.etcd_loss import EtcdLoss
from distribution_manager.core.health.health_reports import HealthReports
from distribution_manager.core.health.owner_search import OwnerSearch
from distribution_manager.core.health.queue_availability import Judge
from distribution_manager.core.limits import BALANCE_AFTER_MS_DEFAULT, HEAL_AFTER_MS_DEFAULT, SWEEP_INTERVAL_MS
from distribution_manager.core.link_health.heartbeats import Heartbeats
from distribution_manager.core.manager_messages import NO_ORIGIN, Origin
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.moves.handoff import Handoffs
from distribution_manager.core.moves.planner import MovePlanner
from distribution_manager.core.moves.promotion_config import PromotionConfig
from distribution_manager.core.moves.snapshot import Snapshot
from distribution_manager.core.outbox_delivery import deliver
from distribution_manager.core.overload.admission import Admission
from distribution_manager.core.overload.cpu_scheduler import CpuScheduler
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.peers.managers import ManagerPeers
from distribution_manager.core.peers.nodes import NodePeers
from distribution_manager.core.placement.latency_report import LatencyReport
from distribution_manager.core.placement.topology import Topology
from distribution_manager.core.recovery.recovery_isolation import Recoveries
from distribution_manager.core.recovery.rollback_detector import RollbackDetector
from distribution_manager.core.routing.router import OnAnswer, Router
from distribution_manager.core.shard.owner import ShardOwner
from distribution_manager.core.shard.read_index_rounds import ReadIndexRounds
from distribution_manager.core.sharding.autoscaler import ShardAutoscaler
from distribution_manager.core.sharding.queue_poll import QueuePoll
from distribution_manager.core.sharding.receive_dispatcher import Dispatchers
from distribution_manager.core.sharding.send_routing import SendRouter, may_refuse
from distribution_manager.core.sharding.shard_placement import ShardPlacer
from distribution_manager.core.upgrade import Upgrade
from distribution_manager.core.work import Work
from shadowq.now import Now
from shadowq.protocol.commands import UNNUMBERED, Command, Publish, Receive, Send, ShardKey, Submit

STAGED_SHARDS_MIN = 8
"""So many make their entries in one loop, and send them in another. Short loops take less CPU time."""


class CoreConfig(msgspec.Struct, frozen=True):
    manager: str
    process_id: int
    region: str
    promotion: PromotionConfig = PromotionConfig()
    heal_after_ms: int = HEAL_AFTER_MS_DEFAULT
    """How long a replica's node may be out of reach before another node takes its place; 0: for ever."""
    shares_port: bool = False
    balance_after_ms: int = BALANCE_AFTER_MS_DEFAULT
    """How long a region's nodes may be unevenly loaded before replicas move. 0: they never do, nor do owners."""


class ManagerCore:
    def __init__(self, config: CoreConfig, random_bits: Callable[[], int]) -> None:
        """Build and connect the manager's parts. ``random_bits`` must return SESSION_BITS random bits."""
        self.config = config
        self.directory = Directory()
        me = ManagerProcess(manager=config.manager, process_id=config.process_id)
        self.env = env = Environment(me, config.region, self.directory, random_bits)
        self.upgrade = Upgrade(env)
        self.ownership = Ownership(env, self.upgrade, self._retry)
        env.commit_notices.send = self._send_commit_notice
        self.reach = PartitionDetector(env)
        self.admission = Admission(env)
        self.cpu_scheduler = CpuScheduler(self.admission)
        self.router = Router(env, self.ownership, self.admission)
        self.router.refuses = self.reach.refuses
        self._heartbeats = Heartbeats(
            env.links,
            env.load,
            env.timers,
            to_node=env.send_pulse,
            to_manager=env.send_to_manager,
            assessed=self.router.forwarding.review_ways,
            take_pace_ms=env.pace.take_interval_ms,
        )
        self._owner_search = OwnerSearch(env, self.router, self.ownership)
        self.topology = Topology(env)
        self.handoffs = Handoffs(env, self.ownership)
        self.views = HealthReports(env, self.router, self.ownership)
        self.etcd_loss = EtcdLoss(env, self.views, self.router, self.ownership, self.handoffs)
        self.planner = MovePlanner(
            Snapshot(env, self.ownership, self.handoffs, self.topology, config.promotion),
            heal_after_ms=config.heal_after_ms,
            balance_after_ms=config.balance_after_ms,
            shares_port=config.shares_port,
        )
        self.shard_placer = ShardPlacer(env, self.topology, self.handoffs)
        self._autoscaler = ShardAutoscaler(env, self.router, self.ownership, self.shard_placer, config.promotion)
        self._near_shards = SendRouter(env, self.router)
        self._dispatchers = Dispatchers(env, self.router)
        self.recoveries = Recoveries(env, self.upgrade)
        self.etcd_split = self.recoveries.split
        self.rollback_detector = RollbackDetector(env)
        self.cleanup = ReplicaCleanup(env, self.ownership)
        self.records_restored = 0
        self._changes: dict[str, Callable[[str], None]] = {
            "shards": self._shard_changed,
            "meta": self._queue_changed,
            "graves": self._queue_deleted,
            "managers": self._manager_changed,
            "cluster": self._version_changed,
            "recovery": lambda _: self.recoveries.drop_former_if_due(),
            "ages": self.rollback_detector.learn_from_etcd,
            "snapshot": self._snapshot_read,
            "unreadable": self._readability_changed,
        }
        self._latency_report = LatencyReport(env)
        self._read_index = ReadIndexRounds(env, self.ownership.leader)
        self.managers = ManagerPeers(
            env,
            self.router,
            heartbeats=self._heartbeats,
            reach=self.reach,
            owner_search=self._owner_search,
            handoffs=self.handoffs,
            views=self.views,
            planner=self.planner,
        )
        self.nodes = NodePeers(
            env,
            self.router,
            self.ownership,
            self.managers,
            heartbeats=self._heartbeats,
            reach=self.reach,
            read_index=self._read_index,
            recoveries=self.recoveries,
            rollback_detector=self.rollback_detector,
            upgrade=self.upgrade,
            cleanup=self.cleanup,
        )
        self._swept_ms = 0

    # --- the driver's turn -----------------------------------------------------------------------------------------

    def turn(self, now: Now) -> None:
        """Begins a turn. The core's time stands still until the next one."""
        self.env.now = self.env.clock.now = now

    def flush(self) -> None:
        """Ends the turn: flushes every shard that has changed, then begins a read-index round."""
        timers, owners = self.env.timers, self.ownership.owners
        env, flow, forwarding = self.env, self.router.flow, self.router.forwarding
        if self.router.is_busy:
            self._heartbeats.quicken()
        while (
            timers.changed or flow.opened or env.reported or self.directory.changed or forwarding.managers_in_question
        ):
            changed, self.directory.changed = self.directory.changed, []
            if changed:
                self.nodes.follow_recovery()  # first: an etcd from before it must not have anything erased
            for kind, name in changed:
                self._changes[kind](name)
                if kind != "ages":  # a store grows older with any write
                    env.idleness.note_change()
            events, env.reported = env.reported, []
            for event in events:
                self._handle(event)
            if forwarding.shards_in_question or forwarding.managers_in_question:
                forwarding.review_owners()
            if flow.opened:
                flow.resume()
            shards, timers.changed = timers.changed, {}
            for changed_owner in filter(None, map(owners.get, shards)) if len(shards) >= STAGED_SHARDS_MIN else ():
                changed_owner.make_entries()
            for shard, sets_alarm in shards.items():
                owner = owners.get(shard)
                if owner is not None:
                    self.ownership.active[shard] = owner
                    if owner.flush(sets_alarm):
                        self._read_index.want(shard)
        self._read_index.begin()

    def take_work(self) -> Work:
        """Returns what is to be done now: messages, transactions, events for the log."""
        work, self.env.work = self.env.work, Work(self.env.work)
        return work

    def next_alarm_ms(self) -> int | None:
        """When ``alarm`` wants to be called, on the monotonic clock."""
        return self.env.timers.next_ms()

    def alarm(self) -> None:
        """Wakes the owners and runs the actions whose time has come."""
        for target in self.env.timers.take_due(self.env.now.monotonic_ms):
            if not isinstance(target, str):
                target()
            elif (owner := self.ownership.owners.get(target)) is not None:
                owner.due()

    def _send_commit_notice(self, shard: ShardKey) -> None:
        if (owner := self.ownership.owners.get(shard)) is not None:
            owner.send_commit_notice()

    def tick(self) -> None:
        """Sends heartbeats, drops silent nodes, ends late requests. To be called about every HEARTBEAT_INTERVAL_MS."""
        now_ms, failures = self.env.now.monotonic_ms, self.env.failures
        self.upgrade.tick(self.recoveries.parked)
        if self.upgrade.refusal:
            self.nodes.follow_recovery()
            self.recoveries.tick()
            return
        self.env.pace.tick(now_ms)
        self.etcd_split.tick()
        self.nodes.follow_recovery()
        self.env.links.etcd_report = self.etcd_split.report
        self.nodes.tick()
        self.managers.tick()
        self.reach.tick()
        self.views.tick()
        self.etcd_loss.tick()
        self._heartbeats.tick()
        # Our own links may be good enough by now.
        self.router.forwarding.managers_in_question.update(failures.impaired_managers())
        self.env.idleness.tick(has_requests=self._heartbeats.are_quick)
        self.topology.refresh()
        self._latency_report.tick()
        self.ownership.record_claims()
        self.ownership.tell_a_few()
        self.ownership.adopt_orphans()
        self._owner_search.tick()
        self.planner.tick()
        self._autoscaler.tick()
        self._near_shards.forget()
        self.recoveries.tick()
        self.rollback_detector.tick()
        self.cleanup.tick()
        if now_ms - self._swept_ms >= SWEEP_INTERVAL_MS:
            self._swept_ms = now_ms
            self.router.sweep(is_cut_off=self.reach.refuses_all or bool(self.reach.cut_off))
            self.admission.saturations.report([*self.cpu_scheduler.waits(), *self.router.flow.waits()])

    def judge(self) -> Judge:
        return Judge(self.env, self.views, self.recoveries)

    # --- clients ---------------------------------------------------------------------------------------------------

    def submit(
        self, shard: ShardKey, command: Command | None, answered: OnAnswer, *, key: str = "", origin: Origin = NO_ORIGIN
    ) -> None:
        """Carries out a client's command, exactly once. None asks for the counts; receives have a method of their own.

        ``answered`` is called when the outcome is known or given up. ``key``: the client's access key id.
        A send to a standard queue is addressed to its home shard. A nearer shard may take it.
        """
        if type(command) is not Send and type(command) is not Submit and type(command) is not Publish:
            self.router.send(shard, command, answered, key=key, origin=origin)
        elif command.attempt > 1:
            self._near_shards.retry(shard, command, answered, key, origin)
        elif command.attempt == UNNUMBERED:
            self._near_shards.send_unnumbered(shard, command, answered, key, origin)
        elif (queue := self.directory.metadata(shard)) and may_refuse(queue):
            self._near_shards.send(queue, command, answered, key, origin)
        else:
            self.router.send(shard, command, answered, key=key, origin=origin)

    def receive(
        self,
        shard: ShardKey,
        command: Receive,
        wait_ms: int,
        answered: OnAnswer,
        wanted: Callable[[], bool] = lambda: True,
        *,
        key: str = "",
        origin: Origin = NO_ORIGIN,
    ) -> QueuePoll:
        """As ``submit``, but waits up to ``wait_ms`` for messages, as long as they are ``wanted``.

        It is addressed to the home shard, and gets messages of any shard.
        """
        poll = QueuePoll(self._dispatchers, shard, command, wait_ms, answered, wanted, key, origin)
        poll.begin()
        return poll

    # --- what owners report ----------------------------------------------------------------------------------------

    def _handle(self, event: OwnerEvent) -> None:
        """The owner may have lost its shard in the meantime."""
        if isinstance(event, ShardLost):
            self._dismiss(event)
        elif (owner := self.ownership.owners.get(event.shard)) is not None:
            self._pass_on(event, owner)
            if not isinstance(event, RecordIdle | OutboxRead | TombstoneMet):
                self.env.log(event)

    def _pass_on(self, event: OwnerEvent, owner: ShardOwner) -> None:
        """Dispatch a shard owner's event to the parts that it concerns."""
        shard, leader = event.shard, owner.leader
        match event:
            case RecordIdle() if leader is not None:
                self.planner.advance(leader)
            case OutboxRead() if leader is not None:
                deliver(self.env, self.router, self.cleanup.unlisted, leader, event)
            case Serving():
                self.ownership.serving(shard)
                self.planner.repair.serving(shard, owner.record)
                self.cleanup.orphans.retire(shard)
                self._autoscaler.consider(shard)
                self.env.wake(shard, self.env.now.monotonic_ms)
            case RecordChanged():
                self.planner.repair.record_changed(shard, event.record)
                self.handoffs.record_changed(shard, event.record)
            case RecordRestored():
                self.records_restored += 1
            case ReplicaUnusable():
                self.planner.repair.unusable(shard, event.node)
            case ReplicaForgot():
                self.rollback_detector.forgot(event.node)
                self.nodes.down(event.node)
            case TombstoneMet():
                self.cleanup.orphans.ask(shard)

    def _dismiss(self, event: ShardLost) -> None:
        """Requests that the owner has handed back are routed to the new one."""
        owner = self.ownership.dismiss(event.shard)
        if owner is not None:
            self.env.log(event)
            self.planner.repair.lost(event.shard)
            self.router.peers.lost_ms[event.shard] = self.env.now.monotonic_ms
            if self.ownership.claimant(event.shard) is not None:
                self.router.send(event.shard, None, lambda *_: None)  # finds out whether that claim was given up
        self.router.forwarding.shards_in_question.add(event.shard)

    # --- what etcd says --------------------------------------------------------------------------------------------

    def _retry(self, shard: ShardKey) -> None:
        self.router.unrouted.reconsider(shard)

    def _shard_changed(self, shard: ShardKey) -> None:
        self.reach.shard_changed(shard)
        self.router.flow.reroute(shard)
        if shard_record_key(shard) in self.directory.unreadable:
            return  # it has come after the change: the last known owner goes on
        owner = self.ownership.owners.get(shard)
        known = self.directory.shards.get(shard)
        if owner is not None and not owner.taking:
            if known is None or known[0].epoch > owner.record.epoch:
                owner.lose()
            self.env.wake(shard, self.env.now.monotonic_ms)
        if known is None and not self.directory.is_deleted(shard):
            self.cleanup.suspect_restore()
        self.ownership.record_changed(shard)
        self.router.forwarding.shards_in_question.add(shard)

    def _manager_changed(self, manager: str) -> None:
        self.router.forwarding.managers_in_question.add(manager)

    def _snapshot_read(self, _: str) -> None:
        self.etcd_split.snapshot_read()
        self.cleanup.suspect_restore()

    def _queue_changed(self, queue_id: str) -> None:
        metadata = self.directory.queues.get(queue_id)
        if metadata is None:
            return
        if (dispatcher := self._dispatchers.by_queue.get(queue_id)) is not None:
            dispatcher.look_soon()
        for shard in metadata.shard_keys:
            self.router.flow.reroute(shard)
            owner = self.ownership.owners.get(shard)
            if owner is not None:
                if owner.leader is not None:
                    owner.leader.configuration.update()
                    self._autoscaler.consider(shard)
                self.env.wake(owner.shard, self.env.now.monotonic_ms)

    def _version_changed(self, _: str) -> None:
        if self.upgrade.learn(self.upgrade.version):
            self.nodes.spread_link_events()

    def _readability_changed(self, key: str) -> None:
        self.env.log(ReadabilityChanged(key, self.directory.unreadable.get(key)))

    def _queue_deleted(self, queue_id: str) -> None:
        tombstone = self.directory.tombstones.get(queue_id)
        if tombstone is None:
            return
        self.cleanup.deleted_queues.deleted(queue_id, tombstone)
        for shard in shards_of(queue_id, tombstone.shards):
            self.ownership.forget(shard)
            self.cleanup.orphans.forget(shard)
            self.handoffs.forget(shard)
            self.router.flow.receive_sizes.pop(shard, None)
            self.router.unrouted.reconsider(shard)
