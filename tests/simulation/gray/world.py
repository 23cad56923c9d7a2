"""A run in which a matrix of faults is held. Region ``a`` owns all queues at first.

Besides all other checks: every call at a manager that P10 covers succeeds in time, while the faults last. And after
the last of them has begun, a shard moves at most MOVES_MAX times.
"""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

from msgspec.structs import replace

from tests.simulation.cluster.environment import Action
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.process import Process
from tests.simulation.gray.matrix import SLOWING, Gray, covered, draw_matrix
from tests.simulation.history import Op, SentMessage
from tests.simulation.node_process import NodeProcess
from tests.simulation.outages.script import BEGIN_US, LocalClient, Script, fault, line_plan
from tests.simulation.world import Report, World

CALL_US_MAX = 5 * SECOND
SLOWED_CALL_US_MAX = 10 * SECOND
"""If the only way that works may be a slow one."""
MOVES_MAX = 2
RUNS_US = 20 * MS
"""Between the pauses of a throttled process."""
FAR_US = {"ab": 35 * MS, "bc": 85 * MS, "ac": 110 * MS}


class SizedClient(LocalClient):
    batches, takes = (1,), (1, 3)

    def _message(self, fifo: bool) -> SentMessage:
        message = super()._message(fifo)
        return replace(message, body=message.body.ljust(self.world.body_bytes, "x"))


class DrawnClient(SizedClient):
    tidies_up = False


class GrayWorld(World):
    client = SizedClient

    def __init__(
        self,
        *matrix: Gray,
        clients_in: str = "bc",
        body_bytes: int = 0,
        held_s: int = 8,
        tracing: bool = False,
        **plan: Any,
    ) -> None:
        """``plan``: as for ``line_plan``."""
        self.matrix, self.body_bytes = list(matrix), body_bytes
        self._clients_in, self._held_us = clients_in, held_s * SECOND
        self._amounts: dict[tuple[str, str], int] = {}
        fixed = {"load_us": BEGIN_US + self._held_us, "think_us": 200 * MS, "codec": True, "visible_ms_min": 10_000}
        super().__init__(line_plan(**fixed | plan), tracing)

    _create_queues = Script._create_queues

    def _start_clients(self, kind: object) -> None:
        self.began_us, self._sets = self.loop.now_us + BEGIN_US, self.records()
        for region in self._clients_in:
            for number in range(max(2, len(self.names))):
                self.client(self, f"c{region}{number}", region, self.names[number % len(self.names)]).start()
        for one in self.matrix:
            self.loop.later(BEGIN_US + one.after_ms * MS, self._begin, one)

    # --- faults ----------------------------------------------------------------------------------------------------

    def _begin(self, gray: Gray) -> None:
        faults, left_us = self.faults, self.began_us + self._held_us - self.loop.now_us
        self.traced("fault", gray.kind, [gray])
        self._amounts |= {(gray.kind, name): gray.amount for name in gray.processes}
        self.network.limits |= {(gray.kind, way): gray.amount for way in gray.ways}
        with faults.noted():
            faults._reach(*gray.processes)
            faults._reach_ways(gray.ways)
            faults._lasting(left_us, self._lift)
        faults._count(gray.kind)
        if gray.kind == "cut":
            faults._lasting(left_us, faults._cut(list(gray.ways)))
        if gray.kind == "slow":
            self.network.added_us |= dict.fromkeys(gray.ways, gray.amount * MS)
        for process in map(self.processes.get, gray.processes):
            if gray.kind == "down" and process.alive:
                process.crash()
            elif gray.kind == "hung":
                process.pause()
            elif gray.kind == "throttled":
                self._throttle(process)
            elif gray.kind == "disk_hung":
                process.disk_hangs_until_us = self.loop.now_us + left_us

    def _lift(self) -> None:
        self._amounts.clear()
        self.network.added_us.clear()
        self.network.lift_limits()

    def _throttle(self, process: Process) -> None:
        if pause_ms := self._amounts.get(("throttled", process.name)):
            process.pause()
            self.loop.later(pause_ms * MS, lambda: ("hung", process.name) in self._amounts or process.resume())
            self.loop.later(pause_ms * MS + RUNS_US, self._throttle, process)

    def write(self, node: NodeProcess, written: Action) -> None:
        slow_ms = self._amounts.get(("disk_slow", node.name))
        super().write(node, (lambda: node.timer(slow_ms * MS, written)) if slow_ms else written)

    # --- checks ----------------------------------------------------------------------------------------------------

    def calls(self, from_s: float = -1) -> list[Op]:
        """Those that began so long after the first fault, and before the faults were lifted."""
        since_us, until_us = self.began_us + from_s * SECOND, self.began_us + self._held_us
        return [op for op in self.history.ops if since_us <= op.invoked_us < until_us]

    def took_s(self, from_s: float = -1, kind: str = "") -> list[float]:
        calls = (op for op in self.calls(from_s) if kind in {"", op.kind})
        return sorted(((op.completed_us or self.loop.now_us) - op.invoked_us) / SECOND for op in calls)

    def _report(self) -> Report:
        """First: the sends that an asynchronous queue may lose (P1) are then marked as unacknowledged."""
        for text in (*self._unserved()[:3], *self._restless()):
            self.watch.violation("P10", text)
        return super()._report()

    def _unserved(self) -> list[str]:
        lifted_us = self.began_us + self._held_us
        bound_us = SLOWED_CALL_US_MAX if any(one.kind in SLOWING for one in self.matrix) else CALL_US_MAX
        promised = {
            (shard.partition("/")[0], manager)
            for shard, record in self._sets.items()
            for manager in covered(self.matrix, list(self.managers), record.nodes)
        }
        return [
            f"{op.kind} {op.number} at {op.manager}, begun at {op.invoked_us / SECOND} s: {op.status}"
            for op in self.calls()
            if (op.queue, op.manager) in promised
            and (ended_us := min(op.completed_us or lifted_us, lifted_us))
            and (ended_us - op.invoked_us > bound_us or (ended_us < lifted_us and op.status != "ok"))
        ]

    def _restless(self) -> list[str]:
        since_us = self.began_us + max((one.after_ms for one in self.matrix), default=0) * MS
        held = (one for one in self.history.takeovers if since_us <= one.at_us < self.began_us + self._held_us)
        moves = Counter(one.shard for one in held if one.manager != one.former)
        return [f"{shard} moved {count} times" for shard, count in moves.items() if count > MOVES_MAX]


class DrawnWorld(GrayWorld):
    """As in the other profiles, the messages that clients hold at the end must come back by themselves."""

    client = DrawnClient


ASYNCHRONOUS = {
    "attributes": {"Acknowledge": "first"},
    "asynchronous": True,
    "bounds": {"ahead_ms": 400, "ahead_messages": 5_000},
}
FAR = {"latency_us": {a: {b: FAR_US.get(min(a, b) + max(a, b), 100) for b in "abc"} for a in "abc"}}


def gray_world(seed: int, tracing: bool = False) -> GrayWorld:
    random = Random(f"gray {seed}")
    regions, held_s = random.choice((*9 * ("abc",), "abcd")), 13
    matrix = draw_matrix(random, regions)
    plan = {"seed": seed, "regions": regions, "queues": random.choice((1, 1, 2)), "think_us": 500 * MS}
    plan |= {"etcd_leader": random.choice(regions)}
    plan |= ASYNCHRONOUS if random.random() < 0.15 else {}
    plan |= FAR if regions == "abc" and random.random() < 0.2 else {}
    plan |= {"faults": [fault("etcd_away", held_s)]} if random.random() < 0.15 else {}
    clients_in = random.choice((regions, regions, regions[1:], random.choice(regions)))
    body_bytes = random.choice((0, 2_000))
    return DrawnWorld(*matrix, clients_in=clients_in, body_bytes=body_bytes, held_s=held_s, tracing=tracing, **plan)
