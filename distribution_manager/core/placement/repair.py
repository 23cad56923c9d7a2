"""Repair: gives each shard of this manager the right number of replicas, on nodes that are in reach and may hold them.

Model: every tick checks a few shards and wakes the owners of those whose replica set is wrong. An owner reports when
its shard's record may change (events.RecordIdle). It then gets the next step from repair_plan.py.
A step may add a learner: a node that copies the shard and then joins the replica set.
Invariant: a manager adds a learner only while those that began less than LEARNER_SLOT_MS ago have fewer bytes to copy
than LEARNERS_MAX deep shards count for. So it copies a few deep shards at a time, or many small ones.
"""

from distribution_manager.core.consensus.membership_steps import AddLearner, MembershipStep
from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import QueueMetadata, ShardRecord
from distribution_manager.core.events import ReplicasMissing
from distribution_manager.core.limits import (
    LEARNER_BYTES_MAX,
    LEARNER_BYTES_MIN,
    LEARNER_SLOT_MS,
    LEARNER_TIMEOUT_MS,
    LEARNERS_MAX,
)
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.placement.placement import Site
from distribution_manager.core.placement.queue_preferences import for_shard, preferences_of
from distribution_manager.core.placement.repair_plan import Situation, next_step
from distribution_manager.core.placement.topology import Topology, forbidden
from distribution_manager.core.shard.leader import Leader
from distribution_manager.core.shard_scan import ShardScan
from shadowq.protocol.commands import ShardKey
from shadowq.protocol.limits import MESSAGE_BYTES_MAX, MESSAGE_WEIGHT_BYTES


class Repair:
    """``heal_after_ms``: for how long a replica's node may be out of reach before it is replaced; 0: for ever.

    ``begun`` and ``finished`` count learners since the process started.
    """

    def __init__(self, env: Environment, ownership: Ownership, topology: Topology, heal_after_ms: int) -> None:
        self.begun = 0
        self.finished = 0
        self.learners: dict[ShardKey, str] = {}
        """The learner of each shard; "" while the record in etcd does not name it yet."""
        self._begun_ms: dict[ShardKey, int] = {}
        """When each learner began."""
        self._unusable: dict[ShardKey, tuple[str, int]] = {}
        """The last learner of each shard that could not store the shard, and when it said so."""
        self._env = env
        self._ownership = ownership
        self._topology = topology
        self._heal_after_ms = heal_after_ms
        self._last_usable_ms: dict[str, int] = {}
        """When each node was last usable. For a node that never was: when this manager first looked for it."""
        self._scan = ShardScan()
        self._sites: list[Site] = []
        self._sites_ms = -1
        self._reported: dict[ShardKey, int] = {}
        """The number of missing replicas that was reported last, because no node in reach could take them."""

    # --- nodes out of reach ----------------------------------------------------------------------------------------

    def _note_links(self) -> None:
        now_ms = self._env.now.monotonic_ms
        for node in self._env.directory.nodes:
            self._last_usable_ms.setdefault(node, now_ms)
        for node in filter(self._is_usable, self._env.links.nodes):
            self._last_usable_ms[node] = now_ms

    def _is_usable(self, node: str) -> bool:
        return self._env.links.linked(node) and not self._env.failures.is_sick(node)

    def _away_ms(self, node: str) -> int:
        """For how long this manager has had no link to the node, or has found it sick."""
        now_ms = self._env.now.monotonic_ms
        return 0 if self._is_usable(node) else now_ms - self._last_usable_ms.setdefault(node, now_ms)

    def _gone(self, record: ShardRecord) -> frozenset[str]:
        """The shard's nodes that have been out of reach for too long.

        Only this manager's own links count: an owner has no use for a replica that only others can reach.
        """
        if self._heal_after_ms <= 0:
            return frozenset()
        gone = {node for node in record.nodes if self._away_ms(node) >= self._heal_after_ms}
        if record.learner and self._away_ms(record.learner) >= LEARNER_TIMEOUT_MS:
            gone.add(record.learner)
        return frozenset(gone)

    def unusable(self, shard: ShardKey, node: str) -> None:
        """The node's replica is quarantined. A learner is then replaced; a member is left to the operator."""
        owner = self._ownership.owners.get(shard)
        if owner is not None and owner.record.learner == node:
            self._unusable[shard] = node, self._env.now.monotonic_ms
            self._env.wake(shard, self._env.now.monotonic_ms)

    def barred(self, shard: ShardKey) -> str:
        """The node that must not become the shard's learner for now, or "". A restart may have repaired it."""
        node, since_ms = self._unusable.get(shard, ("", 0))
        if (link := self._env.links.nodes.get(node)) is not None and link.up_since_ms > since_ms:
            return ""
        return node if self._env.now.monotonic_ms - since_ms < LEARNER_SLOT_MS else ""

    # --- finding shards to repair ----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Checks a few shards, and wakes the owners of those that need a repair, or another entry because clocks were
        set. To be called at every tick."""
        env = self._env
        self._note_links()
        for leader in self._ownership.some_leaders(self._scan):
            if self._has_work(leader) or leader.sequencer.unix_time_was_set:
                env.idleness.note_change()  # other shards are likely to need the same
                env.wake(leader.shard, env.now.monotonic_ms)

    def _has_work(self, leader: Leader) -> bool:
        """A shard whose former replicas have all retired is idle again."""
        record, retirement = leader.record, leader.membership.retirement
        return self.is_wrong(leader.shard, record) or bool(
            record.outside and (record.learner or retirement.to_retire(record))
        )

    def is_wrong(self, shard: ShardKey, record: ShardRecord) -> bool:
        """Whether the replica set has to change."""
        metadata = self._env.directory.metadata(shard)
        if metadata is None:
            return False
        wrong_size = len(record.replicas) != 1 + metadata.shadow_factor
        return wrong_size or bool(self._gone(record)) or bool(self._evacuated(metadata, record.nodes))

    def _evacuated(self, queue: QueueMetadata, nodes: list[str]) -> frozenset[str]:
        """Returns the nodes that the queue has to leave: an operator evacuates them, or the queue forbids them."""
        directory = self._env.directory
        evacuated = filter(directory.is_evacuated, nodes) if directory.drains else ()
        return frozenset((*evacuated, *forbidden(self._env, queue, nodes)))

    def missing(self, shard: ShardKey, record: ShardRecord) -> int:
        """How many replicas in reach the shard lacks."""
        metadata = self._env.directory.metadata(shard)
        if metadata is None:
            return 0
        return max(0, 1 + metadata.shadow_factor - sum(self._is_usable(one.node) for one in record.replicas))

    # --- the next step ---------------------------------------------------------------------------------------------

    def advance(self, leader: Leader) -> None:
        """Gives the shard's leader the next step of its repair, if there is one now."""
        step = self._next_step(leader)
        if step is not None and leader.change_set(step) and isinstance(step, AddLearner):
            self._set_learner(leader.shard, self.learners.get(leader.shard, ""))

    def _next_step(self, leader: Leader) -> MembershipStep | None:
        shard, record = leader.shard, leader.record
        if self.learners.get(shard) == "":
            self._forget(shard)
        metadata = self._env.directory.metadata(shard)
        if metadata is None or not (record.learner or self.is_wrong(shard, record)):
            self._reported.pop(shard, None)
            return None
        evacuated = self._evacuated(metadata, record.nodes)
        count = 1 + metadata.shadow_factor
        if record.primary in evacuated:
            count = max(count, 2)  # there must be another replica that can become primary
        barred = self.barred(shard)
        gone = self._gone(record)
        if record.learner and (barred == record.learner or self._evacuated(metadata, [record.learner])):
            gone |= {record.learner}
        sites = [site for site in self._sites_now() if site.node != barred]
        well = leader.membership.well - (gone & {record.learner})
        situation = Situation(record, count, gone, well, leader.membership.retirement.retiring, sites, evacuated)
        preferences = preferences_of(for_shard(metadata, leader.shard))
        step = next_step(situation, self._topology, {self._env.region: 1.0}, preferences)
        self._report_missing(leader, 0 if step is not None or record.learner else situation.missing)
        if isinstance(step, AddLearner) and shard not in self.learners and not self._has_room():
            return None
        return step

    def _has_room(self) -> bool:
        now_ms = self._env.now.monotonic_ms
        copying = (shard for shard in self.learners if now_ms - self._begun_ms[shard] < LEARNER_SLOT_MS)
        return sum(map(self._counted_bytes, copying)) < LEARNERS_MAX * LEARNER_BYTES_MAX

    def _counted_bytes(self, shard: ShardKey) -> int:
        """A shard of unknown size counts as deep. The sizes of messages in an outbox are not reported."""
        leader = self._ownership.leader(shard)
        summary = None if leader is None else leader.summary
        if summary is None:
            return LEARNER_BYTES_MAX
        size_bytes = summary.held_bytes + summary.held * MESSAGE_WEIGHT_BYTES + summary.outbox * MESSAGE_BYTES_MAX
        return min(LEARNER_BYTES_MIN + size_bytes, LEARNER_BYTES_MAX)

    def _set_learner(self, shard: ShardKey, learner: str) -> None:
        if self.learners.get(shard) != learner:
            self._begun_ms[shard] = self._env.now.monotonic_ms
        self.learners[shard] = learner

    def _report_missing(self, leader: Leader, missing: int) -> None:
        """Reports a shard when no node can take its missing replicas, and again when their number changes."""
        shard = leader.shard
        if missing != self._reported.get(shard, 0):
            self._reported[shard] = missing
            if missing:
                self._env.log(ReplicasMissing(shard, leader.record))

    def _sites_now(self) -> list[Site]:
        """Computed once per turn: many shards may ask in the same one."""
        now_ms = self._env.now.monotonic_ms
        if self._sites_ms != now_ms:
            self._sites, self._sites_ms = self._topology.sites(), now_ms
        return self._sites

    # --- reports of owners -----------------------------------------------------------------------------------------

    def serving(self, shard: ShardKey, record: ShardRecord) -> None:
        """A learner that the previous owner has chosen goes on, and counts towards LEARNERS_MAX here."""
        if record.learner:
            self._set_learner(shard, record.learner)

    def record_changed(self, shard: ShardKey, record: ShardRecord) -> None:
        before = self.learners.get(shard, "")
        if record.learner:
            self._set_learner(shard, record.learner)
            self.begun += record.learner != before
            return
        self._forget(shard)
        if before:
            self.finished += any(replica.node == before for replica in record.replicas)

    def lost(self, shard: ShardKey) -> None:
        self._forget(shard)
        self._unusable.pop(shard, None)
        self._reported.pop(shard, None)

    def _forget(self, shard: ShardKey) -> None:
        self.learners.pop(shard, None)
        self._begun_ms.pop(shard, None)
