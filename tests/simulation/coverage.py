"""What a green campaign has shown: which rare paths it has reached, and which checks were switched off.

Invariant: a campaign of the swarm fails if it is long enough for a path or a check, and has never met it.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from tests.simulation.swarm import OPERATOR_KINDS

if TYPE_CHECKING:
    from tests.simulation.world import World

ACTS = OPERATOR_KINDS | {"evacuation", "finish_upgrade", "etcd_restore", "disk_set_back"}
COMMON, RARE = 250, 1_000
"""So many seeds miss a path by chance about once in 20,000 campaigns, if 4 % or 1 % of all seeds reach it."""
PATHS = {
    "a call is refused for overload": COMMON,
    "a failover meets refusals": COMMON,
    "a send is repeated": COMMON,
    "a repeated send waits for a full path": COMMON,
    "a send finds no room": RARE,
    "a send finds its queue full": RARE,
    "a node relays a call": COMMON,
    "a manager relays a call": COMMON,
    "a successor claims a shard without etcd": COMMON,
    "a running owner is replaced": COMMON,
    "an owner hands a shard over": COMMON,
    "a replica commits before its owner": COMMON,
    "a replica set changes": COMMON,
    "the replica set of an unused queue changes": COMMON,
    "a replica is copied from a snapshot": COMMON,
    "a client's retry finds its first attempt": COMMON,
    "a message is delivered again": COMMON,
    "a receive meets a pause": RARE,
    "a publish goes by an outdated record": RARE,
    "a copy goes to its fallback": RARE,
    "all nodes lose power": RARE,
    "a stored copy is damaged": RARE,
    "etcd or a disk is restored": COMMON,
    "an operator's promotion is refused": RARE,
    "an asynchronous queue is taken from a running owner": RARE,
    "an asynchronous queue loses sends": RARE,
}
"""For each rare path: a campaign of how many seeds has to reach it."""


class Coverage:
    """Of one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._paths = dict.fromkeys(PATHS, 0)

    def reach(self, path: str, times: int = 1) -> None:
        self._paths[path] += times

    def paths(self, happened: dict[str, int]) -> dict[str, int]:
        """At the end of the run. ``happened``: the counts of its faults and of their effects."""
        world, history, counts = self._world, self._world.history, Counter(happened)
        sends = [op for op in history.of("send") if op.status == "ok" and op.call]
        return self._paths | {
            "a send finds its queue full": sum(op.full for op in history.ops),
            "a successor claims a shard without etcd": counts["claims"],
            "a running owner is replaced": sum(one.former_runs and not one.offered for one in history.takeovers),
            "an owner hands a shard over": sum(one.offered for one in history.takeovers),
            "a replica set changes": sum(record.version - 1 for record in world.records().values()),
            "the replica set of an unused queue changes": world.idle.unused_set_changes(),
            "a replica is copied from a snapshot": world.snapshots,
            "a client's retry finds its first attempt": sum(op.sent[0].message_id[:2] != op.id for op in sends),
            "a message is delivered again": sum(one.delivery > 1 for op in history.ops for one in op.got),
            "a receive meets a pause": len(world.pauser.paused_receives()) if world.pauser else 0,
            "a publish goes by an outdated record": counts["outdated publishes"],
            "a copy goes to its fallback": counts["copies for fallbacks"],
            "a stored copy is damaged": counts["bit_rot"] + counts["node_damage"],
            "etcd or a disk is restored": counts["etcd_restore"] + counts["disk_set_back"],
            "an asynchronous queue loses sends": counts["messages lost"],
        }

    def checks(self) -> dict[str, bool]:
        """Whether each check that some runs lack was on. All others always are."""
        world, plan, history = self._world, self._world.plan, self._world.history
        is_plain = not plan.is_judged_by_logs
        is_cleared = history.of("purge") or history.of("drop") or any(one.retention_ms for one in history.queues)
        calm_kinds = {one.kind for one in plan.faults if plan.promises_success}
        return {
            "P1: no loss, with no purge, deletion or expiry to excuse one": history.drained and not is_cleared,
            "P1, P10: the losses and takeovers of asynchronous queues": history.drained and plan.asynchronous,
            "P2: one consumer, with no allowance for clock skew": is_plain and not plan.skew_ms,
            "P2, P3, P5: by the clients' history, and not by a model of the log": is_plain,
            "P4: FIFO order and deduplication": any(one.fifo for one in history.queues),
            "P5: an SDK's retry is stored once": any(op.call for op in history.of("send")),
            "P6: the loss of a minority fails no call": any("node" in one or "crash" in one for one in calm_kinds),
            "P6: idle and unused queues heal without a request": history.drained and bool(plan.idle_queues),
            "P7: the loss of etcd fails no call": "etcd_down" in calm_kinds,
            "P8: no wrong empty receive": not history.may_fall_short,
            "P8: one owner in each epoch": not world.cluster.generation,
            "P9: an operator's acts lose nothing": history.drained and any(one.kind in ACTS for one in plan.faults),
            "P10: calls succeed while gray failures last": hasattr(world, "matrix"),
        }


class Campaign:
    """The sums over many runs."""

    def __init__(self) -> None:
        self._seeds = 0
        self._times, self._reaching, self._off = Counter[str](), Counter[str](), Counter[str]()

    def add(self, paths: dict[str, int], checks: dict[str, bool]) -> None:
        self._seeds += 1
        self._times.update(paths)
        self._reaching.update(path for path, times in paths.items() if times)
        self._off.update({check: int(not is_on) for check, is_on in checks.items()})

    def table(self) -> str:
        paths = (f"{self._reaching[path]:7,} {self._times[path]:9,}  {path}" for path in PATHS)
        checks = (f"{self._seeds - off:7,} {off:9,}  {check}" for check, off in self._off.items())
        return "\n".join(["  seeds     times  rare path", *paths, "     on       off  check", *checks])

    def gaps(self) -> list[str]:
        paths = [f"never reached: {one}" for one, due in PATHS.items() if self._seeds >= due and not self._times[one]]
        return paths + [f"always off: {check}" for check, off in self._off.items() if off == self._seeds >= COMMON]
