"""A whole cluster in one process: builds it from a plan, runs it under faults, and checks the outcome.

Model: clients and faults run for ``plan.load_us``. Then all faults end, the queues are read until they are empty, and
the replicas must agree. The same plan gives the same trace.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import cached_property, partial

import msgspec

from distribution_manager.core.etcd.records import (
    CLUSTER_VERSION_KEY,
    ClusterVersion,
    NodeRecord,
    QueueMetadata,
    ShardRecord,
    decode_record,
    encode_record,
    queue_id_of,
)
from distribution_manager.core.etcd.transactions import KeyValue, Put, Transaction
from distribution_manager.core.queue_config.keeper_queues import keeper_attributes
from tests.simulation.asynchronous.losses import AllowedLosses
from tests.simulation.asynchronous.takeovers import PatientTakeovers
from tests.simulation.bounds import bounds
from tests.simulation.chance import Chance
from tests.simulation.checkers import check_all
from tests.simulation.checkers.takeovers import AFTERMATH_US, check_takeovers
from tests.simulation.claims import Claims
from tests.simulation.clients import Client
from tests.simulation.cluster.faulty_etcd import FaultyEtcd
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.process import Process
from tests.simulation.coverage import Coverage
from tests.simulation.drain import Drainer
from tests.simulation.faults import Faults
from tests.simulation.flows.clients import FlowClient
from tests.simulation.flows.flows import Flows
from tests.simulation.flows.payloads import scaled_bounds
from tests.simulation.history import ETCD, History, Op, QueueFacts
from tests.simulation.idle_queues import IdleQueues
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.node_process import NodeProcess
from tests.simulation.outages.members import Members
from tests.simulation.owners import Owners
from tests.simulation.pauses import Pauser
from tests.simulation.plan import Plan
from tests.simulation.refusals import Refusals
from tests.simulation.shards.clients import ShardsClient, ShardsDrainer, ShardsTaskClient
from tests.simulation.shards.layouts import Layouts
from tests.simulation.tasks.clients import Closer, TaskClient
from tests.simulation.tasks.redrives import Redriver
from tests.simulation.tasks.verdict import check_tasks
from tests.simulation.topics.clients import TopicClient
from tests.simulation.topics.topics import Topics
from tests.simulation.verdicts import Verdicts
from tests.simulation.watch import Watch, watching

SETTLE_US = 12 * SECOND
"""For this long after the last fault operations may still fail: OPERATION_HOLD_MS and a little more."""
DRAIN_US = 75 * SECOND
"""Within this time after the last fault the queues must be empty and the replicas equal."""
LEASE_TICK_US = 500 * MS


class SimulatedEtcd(FaultyEtcd):
    def __init__(self) -> None:
        super().__init__()
        self.slips: dict[str, KeyValue] = {}
        """The correct values of the keys that the simulation has overwritten with unreadable ones."""

    def list_prefix_always(self, prefix: str) -> list[KeyValue]:
        """Reads for the simulation itself: works while etcd is unavailable, and returns the correct values."""
        return [self.slips.get(key, self._items[key]) for key in sorted(self._items) if key.startswith(prefix)]


class Report(msgspec.Struct):
    """``verdict``: valid, invalid or unknown. ``violations``: (check, text). The last two: see coverage.py."""

    seed: int
    verdict: str
    violations: list[tuple[str, str]]
    simulated_s: float
    operations: int
    acknowledged: int
    entries: int
    takeovers: int
    changes: int
    snapshots: int
    digests: int
    faults: dict[str, int]
    steps: int
    paths: dict[str, int] = {}
    checks: dict[str, bool] = {}


class World(Chance):
    def __init__(self, plan: Plan, tracing: bool = False) -> None:
        super().__init__(plan, tracing)
        self.cluster = SimulatedEtcd()
        self.members = Members(self, plan.etcd_leader) if plan.etcd_leader else None
        self.watch = Watch(self)
        self.leftovers = ExitStack()
        self.losses = AllowedLosses(self) if plan.asynchronous else None
        self.patience = PatientTakeovers(self) if plan.asynchronous else None
        self.refusals = Refusals(self)
        self.coverage = Coverage(self)
        run_ms = (plan.load_us + SETTLE_US + DRAIN_US) // MS
        apart_ms = 2 * plan.skew_ms + int(2 * plan.drift * run_ms)
        self.history = History(skew_ms=apart_ms, window_ms=plan.bounds.get("window_ms", 300_000))
        removes = any({"RedrivePolicy", "MessageRetentionPeriod"} & queue["attributes"].keys() for queue in plan.queues)
        self.history.may_fall_short = removes and plan.bounds.get("expire_per_entry", 1_000) < 1_000
        self.history.may_fall_short |= plan.tasks is not None
        self.history.sharded = plan.shards
        self.history.calm = plan.promises_success
        self.owners = Owners(self)
        self.claims = Claims(self)
        self.verdicts = Verdicts(self)
        self.nodes = {name: NodeProcess(self, name, region) for name, region in plan.nodes.items()}
        self.managers = {name: ManagerProcess(self, name, region) for name, region in plan.managers.items()}
        self.processes: dict[str, Process] = {**self.nodes, **self.managers}
        self.node_list = list(self.nodes.values())
        self.manager_list = list(self.managers.values())
        self.names: list[str] = []
        self.working = True
        self.consumers_manager: ManagerProcess | None = None
        """The manager that all receives go to. None: any."""
        self.etcd_factor = 1.0
        self.etcd_loss = 0.0
        self.idle = IdleQueues(self)
        self._closer = None if plan.tasks is None else Closer(self, plan.tasks)
        self._reached: dict[str, int] = {}
        self._flows = None if plan.flows is None else Flows(self, plan.flows)
        self._topics = None if plan.topics is None else Topics(self, plan.topics)
        self._travels = self._flows or self._topics
        """The part that empties the queues and judges, if messages travel between queues that come and go."""
        self.history.may_fall_short |= self._travels is not None
        self.pauser = Pauser(self) if plan.pauses else None
        self._layouts = Layouts(self) if plan.shards else None
        self.history.may_fall_short |= plan.shards and not plan.promises_success  # a shard may be silent

    # --- queues ----------------------------------------------------------------------------------------------------

    def creating(self) -> bool:
        return any(op.kind == "create" and op.completed_us is None for op in self.history.ops)

    def created(self, name: str, metadata: QueueMetadata | None) -> None:
        if metadata is None or any(item.queue == metadata.queue_id for item in self.history.queues):
            return
        policy = metadata.attributes.get("RedrivePolicy")
        dead_letter, max_receives = "", 0
        if policy:
            parsed = msgspec.json.decode(policy)
            target = parsed["deadLetterTargetArn"].rpartition(":")[2]
            dead_letter = next(item.queue for item in self.history.queues if item.name == target)
            max_receives = parsed["maxReceiveCount"]
        self.history.queues.append(
            QueueFacts(
                metadata.queue_id,
                name,
                name.endswith(".fifo"),
                max_receives,
                dead_letter,
                metadata.attributes.get("DelaySeconds", "0") != "0",
                1_000 * int(metadata.attributes.get("MessageRetentionPeriod", "0")),
                metadata.shards > 1,
            )
        )

    def is_deleted(self, shard: str) -> bool:
        """Whether the shard's queue is deleted. Nodes then forget the shard and their promises for it."""
        return f"graves/{shard.partition('/')[0]}" in self.cluster._items

    def etcd_is_outdated(self) -> bool:
        """A queue with a schedule has a log before any fault begins."""
        return hasattr(self, "faults") and self.faults.etcd_is_outdated()

    def paused_version(self, queue_id: str) -> int:
        """The version of the queue's newest acknowledged pause. Its log has at least that one.

        It stands for the answer that ``QueueService.change_queue`` gets from the log, in callers that do not ask.
        """
        spans = self.pauser.spans if self.pauser else []
        return max((span.version for span in spans if span.queue == queue_id), default=0)

    def metadata(self) -> dict[str, QueueMetadata]:
        """By queue id."""
        return {
            item.key.removeprefix("meta/"): decode_record(QueueMetadata, item.key, item.value)
            for item in self.cluster.list_prefix_always("meta/")
        }

    def queues_in_use(self) -> dict[str, QueueMetadata]:
        """By queue id: all but the plan's idle queues, which clients leave alone."""
        return {key: queue for key, queue in self.metadata().items() if queue.name not in self.idle.messages}

    def records(self) -> dict[str, ShardRecord]:
        return {
            item.key.removeprefix("shards/"): decode_record(ShardRecord, item.key, item.value)
            for item in self.cluster.list_prefix_always("shards/")
        }

    # --- running ---------------------------------------------------------------------------------------------------

    def run(self) -> Report:
        scale = scaled_bounds() if self.plan.flows and self.plan.flows.large else nullcontext()
        with scale, bounds(self.plan.bounds), watching(self.watch), self.leftovers:
            try:
                self._run()
            except Exception as error:
                self.watch.violation("exception", repr(error))
                if self.trace is not None:
                    import traceback

                    self.trace.append(traceback.format_exc())
        return self._report()

    def start_cluster(self) -> None:
        self._lease_tick()
        for process in self.processes.values():
            if self.plan.skew_ms:
                process.clock.offset_ms = self.random.randint(-self.plan.skew_ms, self.plan.skew_ms)
            process.clock.rate = 1 + self.random.uniform(-self.plan.drift, self.plan.drift)
        for node in self.node_list:
            record = NodeRecord(node=node.name, region=node.region, address=node.name, incarnation=node.incarnation)
            self.cluster.transact(Transaction([], [Put(f"nodes/{node.name}", encode_record(record))]))
        version = encode_record(ClusterVersion(version=self.plan.version))
        self.cluster.transact(Transaction([], [Put(CLUSTER_VERSION_KEY, version)]))
        for process in self.processes.values():
            process.start()
        self.loop.run(2 * SECOND)

    def _run(self) -> None:
        self.start_cluster()
        plain = ShardsClient if self.plan.shards else Client
        self._create_queues(plain)
        while len(self.history.queues) < len(self.plan.queues) and self.loop.now_us < 60 * SECOND:
            self.loop.run(self.loop.now_us + 100 * MS)
        self.names = [queue["name"] for queue in self.plan.queues if not queue["name"].startswith("d")]
        self.names += [queue["name"] for queue in self.plan.queues if queue["name"].startswith("d")][:1]
        self.idle.create()
        self._start_clients(plain)
        faults = self.faults = Faults(self)
        self.loop.run(self.loop.now_us + self.plan.load_us)
        self.working = False
        faults.end_all()
        if self._closer is not None:
            self._closer.start()
        self._drain()

    def _create_queues(self, kind: Callable[[World, str], Client]) -> None:
        creator = kind(self, "creator")
        waiting = list(self.plan.queues)

        def create_next() -> None:
            if waiting:
                creator.create(waiting.pop(0), create_next)

        create_next()

    def _create_keepers(self) -> None:
        """As service/keepers.py does."""
        for manager in self.manager_list:
            while manager.alive and manager.core.env.wanted_keepers:
                name, source = manager.core.env.wanted_keepers.popitem()
                queue = {"name": name, "factor": source.shadow_factor, "attributes": keeper_attributes(source)}
                self._keeper_maker.create(queue, lambda: None)

    @cached_property
    def _keeper_maker(self) -> Client:
        return Client(self, "keeper-maker")

    def _start_clients(self, kind: Callable[[World, str], Client]) -> None:
        tasks, flows = self.plan.tasks, self.plan.flows
        if tasks is not None:
            self.names, kind = [tasks.queue], partial(ShardsTaskClient if self.plan.shards else TaskClient, tasks=tasks)
        if flows is not None:
            self.names, kind = [*6 * [flows.queue], *flows.dead_letter_queues], partial(FlowClient, flows=flows)
        if (topics := self.plan.topics) is not None:
            self.names, kind = list(topics.subscribers), partial(TopicClient, topics=topics)
        self.client_kind = kind
        for number in range(self.plan.clients):
            kind(self, f"c{number}").start()
        if self._flows is not None:
            self._flows.operator.start()
        if self._topics is not None:
            self._topics.start()
        if self.pauser is not None:
            self.pauser.start()
        if tasks is not None and "redrives" in tasks.features:
            Redriver(self, tasks).start()

    def _drain(self) -> None:
        faults_ended_us = self.loop.now_us
        kind = ShardsDrainer if self.plan.shards else Drainer
        live_us = faults_ended_us + SETTLE_US
        drainers = [] if self._travels else [kind(self, queue["name"], live_us) for queue in self.plan.queues]
        for drainer in drainers:
            drainer.start()
        until_us = faults_ended_us + DRAIN_US
        calm = 0
        while self.loop.now_us < until_us and calm < 3:
            self.loop.run(self.loop.now_us + 1 * SECOND)
            now_us = self.loop.now_us
            drainers = self._travels.drainers(live_us) if self._travels else drainers
            answering = all(
                now_us - drainer.answered_us < 3 * SECOND
                and now_us - drainer.sent_us > 1 * SECOND
                and not drainer.short_of_room
                for drainer in drainers
            )
            calm = calm + 1 if answering and not self._why_not() else 0
        self.history.drained = calm >= 3
        if not self.history.drained:
            refused = any(drainer.short_of_room for drainer in drainers)
            self.watch.violation("liveness", self._why_not() or ("sends are refused" if refused else "no answers"))
        for drainer in drainers:
            drainer.stop()
        for shard, record in self.records().items():
            for replica in record.replicas:
                held = self.nodes[replica.node].core.replicas.get(shard)
                if held is not None and not held.installing:
                    self.watch.check_digest(held)

    def _why_not(self) -> str:
        """Why the cluster has not recovered yet. "" when it has."""
        queues = self.metadata()
        for shard, record in self.records().items():
            wrong = self._wrong_set(shard, record, queues[queue_id_of(shard)])
            if wrong:
                return wrong
            ends = {}
            for replica in record.replicas:
                node = self.nodes[replica.node]
                held = node.core.replicas.get(shard) if node.alive else None
                if held is None or node.incarnation != replica.incarnation:
                    return f"{shard}: no replica of {replica} on {node.name} ({node.incarnation})"
                if held.quarantined:
                    return f"{shard}: {held.quarantined}"
                ends[node.name] = held.committed.seq
                if held.machine.messages() and queues[queue_id_of(shard)].name not in self.idle.messages:
                    return f"{shard}: {held.machine.messages()} messages left on {node.name}"
            if len(set(ends.values())) != 1:
                return f"{shard}: replicas end at {ends}"
        parts = (part for part in (self._layouts, self._travels, self.idle, self.verdicts) if part)
        return next(filter(None, (part.unsettled() for part in parts)), "")

    def _wrong_set(self, shard: str, record: ShardRecord, queue: QueueMetadata) -> str:
        if len(record.replicas) != 1 + queue.shadow_factor or record.learner:
            return f"{shard}: {len(record.replicas)} replicas for a factor of {queue.shadow_factor}: {record}"
        members = {replica.node for replica in record.replicas}
        if len({self.nodes[node].region for node in members}) < len(members) or record.primary not in members:
            return f"{shard}: replicas share a region, or none is the primary: {record}"
        for node in self.node_list:
            held = node.core.replicas.get(shard) if node.alive else None
            if held is not None and not held.blank and node.name not in members:
                return f"{shard}: {node.name} still holds data, but is no member of the set {sorted(members)}"
        return ""

    # --- the verdict -----------------------------------------------------------------------------------------------

    def _report(self) -> Report:
        self.history.hold_ups, self.history.lapses = self.network.hold_ups, self.network.lapses
        if self.losses:
            self.losses.judge()
        self.refusals.judge()
        violations = list(self.watch.violations)
        violations += self._check_history() + check_takeovers(self.history)
        violations += self.pauser.judge() if self.pauser else []
        if self.plan.promises_success:
            dropped = {op.queue for op in self.history.of("drop")}
            violations += [
                ("availability", f"{op.kind} {op.number} of {op.client} by {op.manager} {op.status} after {us / 1e6} s")
                for op in self.history.ops
                if (us := (op.completed_us or 0) - op.invoked_us) > 0
                and (op.status == "unknown" or self._wrongly_refused(op))
                and op.queue not in dropped
                and not op.abandoned
                and not self._was_cut_off(op, ETCD, *self.nodes)
                and op.kind != "pause"  # it needs etcd, and a restored one refuses it for a while
                and not (op.kind == "configure" and self._was_cut_off(op, ETCD))
            ][:5]
        faults = self.faults.happened if hasattr(self, "faults") else {}
        faults |= self._layouts.steps if self._layouts else {}
        faults |= self.watch.replica_moves
        faults |= self.owners.happened
        faults |= {"etcd_elections": self.members.elections} if self.members else {}
        faults |= self._travels.happened if self._travels else {}
        faults |= self._reached
        faults |= self.losses.happened if self.losses else {}
        return Report(
            self.plan.seed,
            "invalid" if violations else "valid" if self.history.drained else "unknown",
            violations,
            self.loop.now_us / SECOND,
            len(self.history.ops),
            sum(op.status == "ok" for op in self.history.ops),
            self.watch.entries,
            sum(len({e.epoch for e in entries.values()}) for entries in self.watch.applied.values()),
            sum(record.version - 1 for record in self.records().values()),
            self.snapshots,
            self.watch.digests_checked,
            dict(sorted(faults.items())),
            self.loop.steps,
            self.coverage.paths(faults),
            self.coverage.checks(),
        )

    def _check_history(self) -> list[tuple[str, str]]:
        if self._travels is not None:
            return self._travels.judge()
        if self._closer is None:
            return check_all(self.history)
        queues = self.metadata()
        logs = {one.queue: list(map(self.watch.log_of, queues[one.queue].shard_keys)) for one in self.history.queues}
        findings, reached = check_tasks(self.history, logs, self.plan, self._closer.calm_us)
        self._reached = reached if self.plan.workflows else {}
        return findings

    def _was_cut_off(self, op: Op, *peers: str) -> bool:
        """Whether one fault has reached the links of the call's manager to all these peers, at the time of the call."""
        return any(
            fault.began_us <= op.completed_us and op.invoked_us <= fault.ended_us + AFTERMATH_US
            for fault in self.history.faults
            if not fault.harmless and all((op.manager, peer) in fault.links for peer in peers)
        )

    def _wrongly_refused(self, op: Op) -> bool:
        """Only a queue that is created now or anew may be missing, and only sends may lack room."""
        if op.status != "refused" or op.full or op.kind == "create" or self.plan.weights["recreate"]:
            return False
        return op.kind != "send" or "memory_limit" not in self.faults.happened

    def _lease_tick(self) -> None:
        self.cluster.tick(self.loop.now_us // MS)
        self.owners.check_recorded()
        self.verdicts.look()
        self._create_keepers()
        self.loop.later(LEASE_TICK_US, self._lease_tick)
