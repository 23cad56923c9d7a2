"""The planner: which moves there are, in which order they are considered, and what holds them back.

Model: rules read one Snapshot of the load, and return a move with its reason. At each tick, in this order:

    what moves   rule              asked for           held back by
    primary      relieve_owner     the busiest shards  cool-down (not after a failover); one slot for all
    primary      leave_drained     a few shards        nothing
    primary      leave_cut_link    the same            a slot
    primary      PATIENT_RULES     the same            cool-down; a slot; a like move that has failed
    replica      Repair, Growth    a few shards        the bytes that are being copied
    replica      NodeBalance       uneven nodes        a repair; cool-down; the cluster's one slot for replicas
    owner        OwnerBalancer     uneven managers     two uneven sweeps in a row

The owner follows its primary (primary_moves.py). A shard's record takes one change at a time: whenever it is idle,
``advance`` asks for the next step.
Invariants: a shard has one move of its primary at a time, and the first rule that applies decides it. A failed primary
is replaced at once. A shard is left to the repair only if no move that balances the nodes has a step for it.
"""

from distribution_manager.core.change_reasons import DISTANCE, FAILURE
from distribution_manager.core.etcd.records import ShardRecord
from distribution_manager.core.events import PrimaryMove
from distribution_manager.core.manager_messages import ManagerLoad
from distribution_manager.core.moves import primary_rules
from distribution_manager.core.moves.node_balance import NodeBalance
from distribution_manager.core.moves.owner_balancer import OwnerBalancer
from distribution_manager.core.moves.owner_relief import relieve_owner
from distribution_manager.core.moves.primary_moves import ShardMoves
from distribution_manager.core.moves.snapshot import ShardView, Snapshot
from distribution_manager.core.placement.default_shadow_factor import Growth
from distribution_manager.core.placement.repair import Repair
from distribution_manager.core.shard.leader import Leader
from distribution_manager.core.shard_scan import ShardScan

PATIENT_RULES = (primary_rules.fail_back, primary_rules.relieve_primary, primary_rules.follow_clients)
RELIEF_SWEEP_MS = 5_000
"""How often a saturated owner chooses the shards that it gives away."""


class MovePlanner:
    """The settings are those of CoreConfig."""

    def __init__(self, snapshot: Snapshot, *, heal_after_ms: int, balance_after_ms: int, shares_port: bool) -> None:
        self._env = env = snapshot.env
        self._ownership = ownership = snapshot.ownership
        self.snapshot = snapshot
        self.primary_moves = ShardMoves(env, ownership, snapshot.handoffs, snapshot.config.move_slots)
        self.repair = Repair(env, ownership, snapshot.topology, heal_after_ms)
        self.growth = Growth(env, ownership, snapshot.topology)
        self.node_balance = NodeBalance(snapshot, self.repair, balance_after_ms)
        self._owner_balancer = OwnerBalancer(snapshot, shares_port=shares_port, moves=balance_after_ms > 0)
        self._scan = ShardScan()
        self._relief: list[PrimaryMove] = []
        """The moves of this sweep of relief that have not begun yet."""
        self._relief_sweep_ms = 0

    def tick(self) -> None:
        self.primary_moves.tick()
        self.snapshot.measure()
        self._relieve_owner()
        self._check_primaries()
        self.repair.tick()
        self.growth.tick()
        self.node_balance.tick()
        self._owner_balancer.tick()

    def advance(self, leader: Leader) -> None:
        """Replace a failed primary, and advance the shard's replica move or else its repair.
        Call this when no change of the shard's record is under way."""
        failed = leader.results.next_primary()
        if failed is not None and not self.primary_moves.is_moving(leader.shard):
            self._replace_primary(leader, *failed)
        if not self.node_balance.moves.advance(leader):
            self.repair.advance(leader)

    def load(self) -> ManagerLoad:
        """What other managers need to know of this one to balance owners and nodes."""
        return ManagerLoad(self._owner_balancer.load, dict(self.snapshot.rates.own))

    # --- primaries -------------------------------------------------------------------------------------------------

    def _replace_primary(self, leader: Leader, nearest: str, cause: str) -> None:
        """Makes ``nearest`` primary at once, with the same owner, unless the shard moves to a better replica."""
        view = self.snapshot.view(leader) if cause == FAILURE else None
        move = None if view is None else primary_rules.leave_failed(view, nearest)
        if move is None or not self.primary_moves.begin(move):
            leader.replace_primary(nearest, cause)

    def _relieve_owner(self) -> None:
        now_ms = self._env.now.monotonic_ms
        if now_ms - self._relief_sweep_ms >= RELIEF_SWEEP_MS:
            self._relief_sweep_ms, self._relief = now_ms, relieve_owner(self.snapshot, self._stays_despite_owner)
        for move in list(self._relief):
            leader = self._ownership.leader(move.shard)
            may_move = leader is not None and not self._stays_despite_owner(leader.record)
            if may_move and self.primary_moves.begin(move, shares_slot=True):
                self._relief.remove(move)

    def _check_primaries(self) -> None:
        now_ms, snapshot, owners = self._env.now.monotonic_ms, self.snapshot, self._ownership.owners
        if self._scan.at_start:
            snapshot.shards = {shard: view for shard, view in snapshot.shards.items() if shard in owners}
        for leader in self._ownership.some_leaders(self._scan, for_load=True):
            view = None if leader.sealed else snapshot.view(leader)
            move = self._next_move(view, now_ms) if view is not None and view.check(now_ms) else None
            if move is not None and self.primary_moves.begin(move):
                self._env.failures.backoff.moved(move.shard, move.node, now_ms)

    def _next_move(self, view: ShardView, now_ms: int) -> PrimaryMove | None:
        urgent = primary_rules.leave_drained(view) or primary_rules.leave_cut_link(view)
        if urgent is not None or self._is_cooling_down(view.leader.record):
            return urgent
        for rule in PATIENT_RULES:
            if (move := rule(view)) and not self._env.failures.backoff.is_barred(move.shard, move.node, now_ms):
                return move
        return None

    def _is_cooling_down(self, record: ShardRecord) -> bool:
        """Another manager's clock has set ``promoted_ms``. If it is wrong, the cool-down is longer or shorter."""
        passed_ms = self._env.now.clock_ms - record.promoted_ms
        return record.promoted_ms > 0 and abs(passed_ms) < self.snapshot.config.cooldown_ms

    def _stays_despite_owner(self, record: ShardRecord) -> bool:
        """Nobody has chosen where a failover put the shard, and that is when owners saturate."""
        return record.promoted_for not in {FAILURE, DISTANCE} and self._is_cooling_down(record)
