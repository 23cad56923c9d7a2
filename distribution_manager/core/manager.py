"""A manager without its sockets: what happened is passed in, what is to be done is taken out.

Model: one object per process. The driver sets the time with ``turn`` and passes in what has arrived. At the end of a
turn of the event loop, it calls ``flush`` and ``take_work``. So everything that arrived in one turn shares entries,
frames and read-index rounds.
Invariant: nothing here waits, reads a clock or draws a random number. The same inputs give the same effects.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import get_args

import msgspec

from distribution_manager.core.cluster.failure_detector import NodeLink
from distribution_manager.core.cluster.link_credit import DISK_POLL_MS
from distribution_manager.core.cluster.manager_messages import (
    NO_ORIGIN,
    Forward,
    Greeting,
    Handoff,
    ManagerLoad,
    ManagerMessage,
    ManagerPing,
    ManagerPong,
    ManagerPulse,
    Origin,
    Owners,
    Reply,
    WhoOwns,
    Withdraw,
    decode_manager_frame,
)
from distribution_manager.core.cluster.records import ManagerProcess, ShardRecord, shard_record_key, shards_of
from distribution_manager.core.environment import Environment, NodeRoute, ReplyTo, Work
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
from distribution_manager.core.failover.heartbeats import Heartbeats
from distribution_manager.core.failover.link_trials import LinkTrials
from distribution_manager.core.failover.partition_detector import PartitionDetector
from distribution_manager.core.health.etcd_loss import EtcdLoss
from distribution_manager.core.health.health_reports import HealthReports
from distribution_manager.core.health.owner_search import OwnerSearch
from distribution_manager.core.health.queue_availability import Judge
from distribution_manager.core.limits import BALANCE_AFTER_MS_DEFAULT, HEAL_AFTER_MS_DEFAULT, SWEEP_INTERVAL_MS
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.outbox_delivery import deliver
from distribution_manager.core.overload.admission import Admission
from distribution_manager.core.overload.cpu_scheduler import CpuScheduler
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.placement.automatic_promotion import Promoter, PromotionConfig
from distribution_manager.core.placement.default_shadow_factor import Growth
from distribution_manager.core.placement.handoff import Handoffs
from distribution_manager.core.placement.latency_report import LatencyReport
from distribution_manager.core.placement.node_balance import NodeBalance
from distribution_manager.core.placement.owner_balancer import OwnerBalancer
from distribution_manager.core.placement.repair import Repair
from distribution_manager.core.placement.topology import Topology
from distribution_manager.core.queue_config.schedule_attributes import SCHEDULE_PREFIX
from distribution_manager.core.recovery.recovery_fencing import Recoveries
from distribution_manager.core.recovery.replica_cleanup import ReplicaCleanup
from distribution_manager.core.recovery.rollback_detector import RollbackDetector
from distribution_manager.core.rerouting import Rerouting
from distribution_manager.core.routing.router import OnAnswer, Router
from distribution_manager.core.shard.owner import ShardOwner
from distribution_manager.core.shard.read_index_rounds import ReadIndexRounds
from distribution_manager.core.sharding.autoscaler import ShardAutoscaler
from distribution_manager.core.sharding.queue_poll import QueuePoll
from distribution_manager.core.sharding.receive_dispatcher import Dispatchers
from distribution_manager.core.sharding.send_routing import SendRouter, may_refuse
from distribution_manager.core.sharding.shard_placement import Planner
from distribution_manager.core.upgrade import Upgrade
from shadowq.now import Now
from shadowq.protocol import versions
from shadowq.protocol.commands import UNNUMBERED, Command, Receive, Send, ShardKey, Submit
from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, SILENCE_BOUND_MS
from shadowq.protocol.node_messages import (
    Appended,
    Applied,
    Completed,
    Confirmed,
    Echo,
    FromReplica,
    LinkState,
    Peers,
    Pong,
    Relay,
    Sightings,
    ToManager,
    Welcome,
)

FROM_REPLICA = (Appended, Applied, *get_args(FromReplica))
"""The most frequent first."""
STAGED_SHARDS_MIN = 8
"""So many make their entries in one loop, and send them in another. Short loops take less CPU time."""
UNASKED = frozenset({Sightings, Relay, Completed})
"""These do not show that the node hears this manager."""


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
    __slots__ = (  # without them, CPython is slow to read more than 30 attributes
        "__dict__",
        "__weakref__",
        "_autoscaler",
        "_changes",
        "_dispatchers",
        "_heartbeats",
        "_latency_report",
        "_near_shards",
        "_owner_balancer",
        "_owner_search",
        "_read_index",
        "_rerouting",
        "_swept_ms",
        "_ticked_ms",
        "_trials",
        "admission",
        "cleanup",
        "config",
        "cpu_scheduler",
        "directory",
        "env",
        "etcd_loss",
        "etcd_split",
        "growth",
        "handoffs",
        "node_balance",
        "ownership",
        "planner",
        "promoter",
        "reach",
        "records_restored",
        "recoveries",
        "repair",
        "rollback_detector",
        "router",
        "topology",
        "upgrade",
        "views",
    )  # fmt: skip

    def __init__(self, config: CoreConfig, random_bits: Callable[[], int]) -> None:
        """``random_bits``: returns SESSION_BITS random bits."""
        self.config = config
        self.directory = Directory()
        me = ManagerProcess(manager=config.manager, process_id=config.process_id)
        self.env = env = Environment(me, config.region, self.directory, random_bits)
        self.ownership = Ownership(env, self._retry)
        env.commit_notices.send = self._send_commit_notice
        self.reach = PartitionDetector(env)
        self.admission = Admission(env)
        self.cpu_scheduler = CpuScheduler(self.admission)
        ownership = self.ownership
        self.router = Router(
            env, ownership.own, ownership.disowned, ownership.unreached, ownership.next_owner, admission=self.admission
        )
        self.router.refuses = self.reach.refuses
        self._rerouting = Rerouting(env, self.router)
        self._heartbeats = Heartbeats(env, self.router.review_ways)
        self._trials = LinkTrials(env, self._heartbeats)
        self._owner_search = OwnerSearch(env, self.router, self.ownership)
        self.topology = Topology(env)
        self.handoffs = Handoffs(env, self.ownership)
        self.views = HealthReports(env, self.router, self.ownership)
        self.etcd_loss = EtcdLoss(env, self.views, self.router, self.ownership, self.handoffs)
        self.promoter = Promoter(env, self.ownership, self.handoffs, self.topology, config.promotion)
        self.repair = Repair(env, self.ownership, self.topology, config.heal_after_ms)
        self.growth = Growth(env, self.ownership, self.topology)
        self.node_balance = NodeBalance(
            env,
            self.ownership,
            self.topology,
            self.repair,
            after_ms=config.balance_after_ms,
            rest_ms=config.promotion.cooldown_ms,
        )
        self._owner_balancer = OwnerBalancer(
            env, self.ownership, self.handoffs, shares_port=config.shares_port, moves=config.balance_after_ms > 0
        )
        self.planner = Planner(env, self.topology, self.handoffs)
        self._autoscaler = ShardAutoscaler(env, self.router, self.ownership, self.planner, config.promotion)
        self._near_shards = SendRouter(env, self.router)
        self._dispatchers = Dispatchers(env, self.router)
        self.upgrade = Upgrade(env)
        self.recoveries = Recoveries(env)
        self.etcd_split = self.recoveries.split
        self.rollback_detector = RollbackDetector(env)
        self.cleanup = ReplicaCleanup(env, self.ownership)
        self.records_restored = 0
        self._changes: dict[str, Callable[[str], None]] = {
            "shards": self._shard_changed,
            "meta": self._queue_changed,
            "graves": self._queue_deleted,
            "managers": self._rerouting.question_manager,
            "cluster": self._version_changed,
            "recovery": lambda _: self.recoveries.drop_former_if_due(),
            "ages": self.rollback_detector.learn_from_etcd,
            "snapshot": self._snapshot_read,
            "unreadable": self._readability_changed,
        }
        self._latency_report = LatencyReport(env)
        self._read_index = ReadIndexRounds(env, self.ownership.leader)
        self._swept_ms = 0
        self._ticked_ms: int | None = None

    # --- the driver's turn -----------------------------------------------------------------------------------------

    def turn(self, now: Now) -> None:
        """Begins a turn. The core's time stands still until the next one."""
        self.env.now = now

    def flush(self) -> None:
        """Ends the turn: flushes every shard that has changed, then begins a read-index round."""
        timers, owners = self.env.timers, self.ownership.owners
        env, flow, rerouting = self.env, self.router.flow, self._rerouting
        if self.router.is_busy:
            self._heartbeats.quicken()
        while timers.changed or flow.opened or env.reported or self.directory.changed or rerouting.managers:
            changed, self.directory.changed = self.directory.changed, []
            if changed:
                self._follow_recovery()  # first: an etcd from before it must not have anything erased
            for kind, name in changed:
                self._changes[kind](name)
                if kind != "ages":  # a store grows older with any write
                    env.idleness.note_change()
            events, env.reported = env.reported, []
            for event in events:
                self._handle(event)
            if rerouting.shards or rerouting.managers:
                rerouting.run()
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
        work, self.env.work = self.env.work, Work()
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
        now_ms, links = self.env.now.monotonic_ms, self.env.links
        late = self._ticked_ms is not None and now_ms - self._ticked_ms > 2 * HEARTBEAT_INTERVAL_MS
        self._ticked_ms = now_ms
        self.etcd_split.tick()
        self._follow_recovery()
        self.env.etcd_report = self.etcd_split.report
        for node, link in list(links.nodes.items()):
            if late:
                link.heard_ms = max(link.heard_ms, now_ms - SILENCE_BOUND_MS // 2)
            elif now_ms - link.heard_ms > SILENCE_BOUND_MS:
                self._drop_link(node)
                continue
            link.round_trip.under_way += 1
            self.env.ping(node, is_heartbeat=True)
        for node in self._trials.failed():
            self._drop_link(node)
        for manager, other in links.managers.items():
            other.round_trip.under_way += 1
            self.env.send_to_manager(manager, ManagerPing(now_ms))
        self.reach.tick()
        self.views.tick()
        self.etcd_loss.tick()
        self._heartbeats.tick()
        self._rerouting.managers.update(links.impaired_managers())  # our own links may be good enough by now
        self.env.idleness.tick(has_requests=self._heartbeats.are_quick)
        self.topology.refresh()
        self._latency_report.tick()
        self.ownership.record_claims()
        self.ownership.tell_a_few()
        self.ownership.adopt_orphans(self._needs_owner)
        self._owner_search.tick()
        self.promoter.tick()
        self.repair.tick()
        self.growth.tick()
        self.node_balance.tick()
        self._owner_balancer.tick()
        self._autoscaler.tick()
        self._near_shards.forget()
        self.upgrade.tick()
        self.recoveries.tick()
        self.rollback_detector.tick()
        self.cleanup.tick()
        if now_ms - self._swept_ms >= SWEEP_INTERVAL_MS:
            self._swept_ms = now_ms
            self.router.sweep()
            self.admission.saturations.report([*self.cpu_scheduler.waits(), *self.router.flow.waits()])

    def _needs_owner(self, shard: ShardKey, record: ShardRecord) -> bool:
        drained = self.directory.region_draining(self.env.region)  # only an owner that serves can hand a shard over
        drained = drained or self.directory.is_draining(record.primary)
        queue = self.directory.metadata(shard)
        if queue is not None and queue.shards > 1:
            return True
        has_schedule = queue is not None and any(name.startswith(SCHEDULE_PREFIX) for name in queue.attributes)
        return drained or has_schedule or self.repair.is_needed(shard, record) or self.growth.is_due(shard, record)

    @property
    def registered(self) -> bool:
        return self.env.registered

    def judge(self) -> Judge:
        return Judge(self.env, self.views, self.recoveries)

    # --- nodes -----------------------------------------------------------------------------------------------------

    def node_up(self, node: str, welcome: Welcome) -> None:
        fits = self.recoveries.accepts(node, welcome)
        self._follow_recovery()
        if not fits or not self.rollback_detector.accepts(node, welcome):
            return
        self._heartbeats.node_up(node, is_needed=self.reach.needs(node))
        if self.env.links.node_probes[node].is_on_trial:
            self._trials.begin(node, welcome)
        else:
            self._use_link(node, welcome)

    def _drop_link(self, node: str) -> None:
        self.node_down(node)
        self.env.work.silent_nodes.append(node)

    def _use_link(self, node: str, welcome: Welcome) -> None:
        self.env.links.node_up(node, welcome, self.env.now.monotonic_ms)
        self.reach.node_up()
        self.cleanup.node_up(node)
        self.upgrade.learn(welcome.shards_version)
        self.env.link_events.link_up(node)
        self._spread_link_events()
        self.cleanup.deleted_queues.node_up(node)

    def _follow_recovery(self) -> None:
        """No link and no owner outlives a recovery, or the fence of a split. Their requests are retried."""
        if self.recoveries.has_changed():
            self.reach.refuses_all = bool(self.recoveries.outdated_etcd)
            for node in [*self.env.links.nodes, *self.recoveries.parked, *self._trials.nodes]:
                self._drop_link(node)
            for shard in self.ownership.owners:
                self.ownership.forget(shard)

    def node_down(self, node: str) -> None:
        self.recoveries.parked.pop(node, None)
        self._trials.nodes.pop(node, None)
        self._heartbeats.link_ended(self.env.links.node_probes[node])
        if self.env.links.node_down(node):
            self.router.askers_gone(lambda way: isinstance(way, NodeRoute) and way.node == node)
            self.env.link_events.link_down(node)
            self._spread_link_events()

    def _spread_link_events(self) -> None:
        self.env.idleness.note_change()
        self.ownership.tell_a_few()
        self.ownership.tell(self.router.busy_shards())

    def node_messages(self, node: str, messages: list[ToManager]) -> None:
        env = self.env
        link = env.links.nodes.get(node)
        if link is None:
            self._from_unused_link(node, messages)
            return
        if not messages or type(messages[0]) is Appended or not UNASKED.issuperset(map(type, messages)):
            link.heard_ms = env.now.monotonic_ms
        owners = self.ownership.owners
        for message in messages:
            if isinstance(message, FROM_REPLICA):
                owner = owners.get(message.shard)
                if owner is not None:
                    owner.receive(node, message)
            elif isinstance(message, Pong):
                if env.links.credits[node].answered(message, env.now.monotonic_ms, env.cpu):
                    link.round_trip.add(env.now.monotonic_ms - message.sent_at)
                    env.hear_clock(node, message.clock_ms, message.sent_at)
                env.links.hear_load(node, message.load)
                link.confirmed_ms = message.sent_at
                self._rerouting.managers |= link.absent_since_ms.keys() & env.links.managers.keys()
                link.faults, link.etcd_reports = message.faults, message.etcd_reports
                if not self.rollback_detector.hear(node, link.welcome.incarnation, message):
                    self.node_down(node)
                    return
                self._share_credit(node)
                self._name_peers(node, message.damaged)
            elif isinstance(message, Echo):
                self._heartbeats.node_answered(node, message)
            elif isinstance(message, Confirmed):
                self._read_index.confirmed(node, message)
            elif isinstance(message, Welcome):
                self._greeted_again(node, messages)
                return
            else:
                self._reported(node, message)

    def _name_peers(self, node: str, shards: tuple[ShardKey, ...]) -> None:
        for shard in shards:
            if known := self.directory.shards.get(shard):
                others = [replica.node for replica in known[0].replicas if replica.node != node]
                self.env.send(node, Peers(shard, {other: self.env.address(other) or "" for other in others}))

    def _from_unused_link(self, node: str, messages: list[ToManager]) -> None:
        if node in self._trials.nodes and (passed := self._trials.hear(node, messages)):
            self._use_link(node, passed.welcome)
            self._reported(node, Sightings(list(passed.sightings.values())))
        self.recoveries.hear(node, messages)
        self._greeted_again(node, messages)

    def _relayed(self, node: str, relay: Relay) -> None:
        try:
            messages = decode_manager_frame(relay.frame)
        except ProtocolError:
            self.env.work.silent_nodes.append(node)
            return
        if relay.is_answer:
            for message in messages:
                self._answered(message)
        else:
            self.manager_asks(NodeRoute(node, relay.manager, relay.process_id), messages)

    def _share_credit(self, node: str) -> None:
        env, credit = self.env, self.env.links.credits[node]
        if credit.ping_is_due:
            env.ping(node)
        for shard in credit.turns():
            if (owner := self.ownership.owners.get(shard)) is not None:
                owner.use_credit(node)
        if credit.is_stuck:
            env.later(DISK_POLL_MS, lambda: env.ping(node) if credit.is_stuck else None)

    def _reported(self, node: str, message: ToManager) -> None:
        """The node says what it holds, or what it has heard of other managers."""
        if isinstance(message, Completed):
            self.router.completed(message)
        elif isinstance(message, Sightings):
            self._sighted(self.env.links.nodes[node], message)
        elif isinstance(message, Relay):
            self._relayed(node, message)
        else:
            self.cleanup.hear(node, message)

    def _greeted_again(self, node: str, messages: list[ToManager]) -> None:
        """After a second Welcome, the node's store has another incarnation: it counts as another store."""
        for place, message in enumerate(messages):
            if isinstance(message, Welcome):
                self.node_down(node)
                self.node_up(node, message)
                self.node_messages(node, messages[place + 1 :])
                return

    def _sighted(self, link: NodeLink, message: Sightings) -> None:
        for sighting in message.sightings:
            self.env.links.sighted(link, sighting, self.env.now.monotonic_ms)
            self._rerouting.question_manager(sighting.manager)
            if sighting.state in {LinkState.SILENT, LinkState.CLOSED}:
                self.env.idleness.note_change()
            if sighting.state is LinkState.CLOSED:
                self.manager_hung_up(NodeRoute(link.welcome.node, sighting.manager, sighting.process_id))
        self.router.review_ways()

    # --- managers --------------------------------------------------------------------------------------------------

    def manager_up(self, greeting: Greeting) -> None:
        """The link to a manager that we have dialled is up."""
        self.env.links.manager_up(greeting, self.env.now.monotonic_ms)
        self.router.recall(greeting.manager)
        self._owner_search.manager_up(greeting.manager)

    def manager_down(self, manager: str) -> None:
        if self.env.links.manager_down(manager):
            self._heartbeats.link_ended(self.env.links.manager_probes[manager])
            self.router.recall(manager)

    def manager_messages(self, manager: str, messages: list[ManagerMessage]) -> None:
        """Answers of a manager that we have dialled."""
        link = self.env.links.managers.get(manager)
        if link is None:
            return
        link.heard_ms, link.lapsed = self.env.now.monotonic_ms, False
        for message in messages:
            if isinstance(message, ManagerPulse):
                self._heartbeats.manager_answered(manager, message)
            elif isinstance(message, ManagerPong):
                link.load, link.view = message.load, message.view
                self.reach.hear(manager, None if message.view is None else message.view.nodes)
                link.round_trip.add(self.env.now.monotonic_ms - message.sent_at)
            else:
                self._answered(message)

    def _answered(self, message: ManagerMessage) -> None:
        if isinstance(message, Reply):
            self.router.replied(message)
        elif isinstance(message, Owners):
            self._owner_search.answered(message)

    def manager_asks(self, connection: ReplyTo, messages: list[ManagerMessage]) -> None:
        """Questions of a manager that has dialled us. No messages: a part of a large frame has come."""
        if not messages and self.env.version >= versions.CLAIMS:
            self.env.reply(connection, ManagerPulse())
        for message in messages:
            if isinstance(message, Forward):
                self.router.asked(connection, message)
            elif isinstance(message, ManagerPulse):
                self.env.reply(connection, message)
            elif isinstance(message, Handoff):
                self.handoffs.offered(message)
            elif isinstance(message, Withdraw):
                self.router.withdrawn(connection, message.request)
            elif isinstance(message, WhoOwns):
                self._owner_search.asked(connection, message)
            elif isinstance(message, ManagerPing):
                load = ManagerLoad(self._owner_balancer.load, dict(self.node_balance.rates.own))
                self.env.reply(connection, ManagerPong(message.sent_at, load, self.views.own()))

    def manager_hung_up(self, connection: ReplyTo) -> None:
        """A connection has ended over which another manager asked."""
        self.router.askers_gone(lambda way: way == connection)

    # --- clients ---------------------------------------------------------------------------------------------------

    def submit(
        self, shard: ShardKey, command: Command | None, answered: OnAnswer, *, key: str = "", origin: Origin = NO_ORIGIN
    ) -> None:
        """Carries out a client's command, exactly once. None asks for the counts; receives have a method of their own.

        ``answered`` is called when the outcome is known or given up. ``key``: the client's access key id.
        A send to a standard queue is addressed to its home shard. A nearer shard may take it.
        """
        if type(command) is not Send and type(command) is not Submit:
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
        """To the parts that it concerns."""
        shard, leader = event.shard, owner.leader
        match event:
            case RecordIdle() if leader is not None:
                failed = leader.failed_primary
                if failed is not None:
                    self.promoter.replace_primary(leader, *failed)
                if not self.node_balance.moves.advance(leader):
                    self.repair.advance(leader)
            case OutboxRead() if leader is not None:
                deliver(self.env, self.router, self.cleanup.unlisted, leader, event)
            case Serving():
                self.ownership.serving(shard)
                self.repair.serving(shard, owner.record)
                self.cleanup.orphans.retire(shard)
                self._autoscaler.consider(shard)
                self.env.wake(shard, self.env.now.monotonic_ms)
            case RecordChanged():
                self.repair.record_changed(shard, event.record)
                self.handoffs.record_changed(shard, event.record)
            case RecordRestored():
                self.records_restored += 1
            case ReplicaUnusable():
                self.repair.unusable(shard, event.node)
            case ReplicaForgot():
                self.rollback_detector.forgot(event.node)
                self.node_down(event.node)
            case TombstoneMet():
                self.cleanup.orphans.ask(shard)

    def _dismiss(self, event: ShardLost) -> None:
        """Requests that the owner has handed back are routed to the new one."""
        owner = self.ownership.dismiss(event.shard)
        if owner is not None:
            self.env.log(event)
            self.repair.lost(event.shard)
            self.router.lost_ms[event.shard] = self.env.now.monotonic_ms
            if self.ownership.claimant(event.shard) is not None:
                self.router.send(event.shard, None, lambda *_: None)  # finds out whether that claim was given up
        self._rerouting.shards.add(event.shard)

    # --- what etcd says --------------------------------------------------------------------------------------------

    def _retry(self, shard: ShardKey) -> None:
        self.router.reconsider(shard)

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
        self._rerouting.shards.add(shard)

    def _snapshot_read(self, _: str) -> None:
        self.etcd_split.snapshot_read()
        self.cleanup.suspect_restore()

    def _queue_changed(self, queue_id: str) -> None:
        metadata = self.directory.queues.get(queue_id)
        if metadata is None:
            return
        for shard in metadata.shard_keys:
            self.router.flow.reroute(shard)
            owner = self.ownership.owners.get(shard)
            if owner is not None:
                if owner.leader is not None:
                    owner.leader.configuration.update()
                    self._autoscaler.consider(shard)
                self.env.wake(owner.shard, self.env.now.monotonic_ms)

    def _version_changed(self, _: str) -> None:
        if self.upgrade.learn_from_etcd():
            self._spread_link_events()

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
            self.router.reconsider(shard)
