"""Moves a replica to another node of its region. node_balance.py decides which.

Model: the other node becomes the shard's learner, and then takes the replica's place, as in a repair. Only this manager
knows of the move. If it is given up, or the shard gets another owner, repair.py lets the learner go.
Invariants: the replica counts until the learner holds everything committed. A repair comes before any move.
"""

from collections import Counter
from typing import NamedTuple

from distribution_manager.core.consensus.membership_steps import AddLearner, PromoteLearner
from distribution_manager.core.events import MoveStage, ReplicaMove
from distribution_manager.core.limits import ADOPTION_SLOT_MS, LEARNER_SLOT_MS
from distribution_manager.core.moves.node_imbalance import Gap
from distribution_manager.core.moves.snapshot import Snapshot
from distribution_manager.core.placement.repair import Repair
from distribution_manager.core.placement.topology import forbidden
from distribution_manager.core.shard.leader import Leader
from shadowq.protocol.commands import ShardKey


class _Move(NamedTuple):
    gap: Gap
    began_ms: int


class ReplicaMoves:
    """``ended`` counts moves by cause and last stage."""

    def __init__(self, cluster: Snapshot, repair: Repair) -> None:
        self.under_way: dict[ShardKey, _Move] = {}
        self.ended = Counter[tuple[str, MoveStage]]()
        self._cluster = cluster
        self._env = cluster.env
        self._repair = repair

    def begin(self, shard: ShardKey, gap: Gap, why: str) -> None:
        if shard not in self._cluster.ownership.owners:
            self._cluster.ownership.take_if_due(shard)  # it is new
        self.under_way[shard] = _Move(gap, self._env.now.monotonic_ms)
        self._env.log(ReplicaMove(shard, gap.source, gap.target, gap.cause, why, MoveStage.BEGUN))

    def advance(self, leader: Leader) -> bool:
        """Gives the leader the next step of its move, if there is one now. False: the shard is left to repair.py."""
        move, membership = self.under_way.get(leader.shard), leader.membership
        if move is None or move.gap.target in leader.record.nodes or self._obstacle(leader, move):
            return False
        cause, source, target = move.gap
        if leader.record.learner == target:
            if target in membership.well:
                leader.change_set(PromoteLearner(source, cause))
        elif target not in membership.retirement.retiring:
            leader.change_set(AddLearner(target))
        return True

    def tick(self) -> None:
        now_ms = self._env.now.monotonic_ms
        for shard, move in list(self.under_way.items()):
            leader, passed_ms = self._cluster.ownership.leader(shard), now_ms - move.began_ms
            if leader is None:
                if shard not in self._cluster.ownership.owners or passed_ms >= ADOPTION_SLOT_MS:
                    self._end(shard, MoveStage.GIVEN_UP, "this manager does not serve the shard")
                continue
            self._env.wake(shard, now_ms)
            if move.gap.target in leader.record.nodes:
                self._end(shard, MoveStage.ARRIVED, f"it took {passed_ms} ms")
            elif passed_ms >= LEARNER_SLOT_MS:
                self._end(shard, MoveStage.GIVEN_UP, f"it has not arrived after {passed_ms} ms")
            elif not leader.membership.busy and (obstacle := self._obstacle(leader, move)):
                self._end(shard, MoveStage.GIVEN_UP, obstacle)

    def _obstacle(self, leader: Leader, move: _Move) -> str:
        """Why the move cannot go on; "" if it can."""
        shard, record, (_, source, target) = leader.shard, leader.record, move.gap
        if self._repair.is_wrong(shard, record) or record.learner not in {"", target} or source not in record.followers:
            return "a repair comes first"
        queue = self._env.directory.metadata(shard)
        if self._repair.barred(shard) == target or (queue is not None and forbidden(self._env, queue, [target])):
            return f"{target} cannot store the shard"
        unfit = self._cluster.topology.site(target).unfit if target in self._env.directory.nodes else "forgotten"
        return unfit and f"{target}: {unfit}"

    def _end(self, shard: ShardKey, stage: MoveStage, why: str) -> None:
        cause, source, target = self.under_way.pop(shard).gap
        self.ended[cause, stage] += 1
        self._cluster.rates.measure(shard)
        self._env.log(ReplicaMove(shard, source, target, cause, why, stage))
