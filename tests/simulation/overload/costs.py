"""A cluster in which bytes and operations take time.

Model: all connections from one region to another share its link. A process that has worked is paused for as long, and
finds its inputs afterwards. Clients' calls pass the manager's CPU scheduler, as in the driver. Frames are
encoded only to be measured, so that all replicas share the bytes of an entry.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

import msgspec

from distribution_manager.core.manager_messages import Forward
from distribution_manager.core.overload.cpu_scheduler import CALL_COST
from distribution_manager.core.overload.fair_queue import FlowId, Waiter
from distribution_manager.links.node_links import in_frames
from shadow_nodes.core.replica_catch_up import Pull
from tests.simulation.chance import by_link
from tests.simulation.cluster.connection import FIN
from tests.simulation.cluster.environment import Action
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.process import Process, Waiting
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.network import Pipe
from tests.simulation.node_process import NodeProcess
from tests.simulation.plan import Plan
from tests.simulation.world import World

READING_SHARE = 0.1
"""Of a call's CPU time: what a refused one takes, too."""
PROGRESS_US = 50 * MS
"""As LinkSocket reports the parts of a large frame."""
COPY_TURN_US = 20 * MS
METER_US = 500 * MS
SLICE_US = 100 * MS
"""Linux grants a disk's quota for so long at once. A write beyond it waits until the quota has caught up."""


class Capacities(msgspec.Struct, frozen=True):
    """Bytes per second. For a manager, a call counts as CALL_COST more. ``owner_cpu``: for forwarded ones."""

    link: float = inf
    disk: float = inf
    disk_quota: float = inf
    node_cpu: float = inf
    manager_cpu: float = inf
    owner_cpu: float = inf


class CostlyWorld(World):
    def __init__(self, plan: Plan, capacities: Capacities, tracing: bool) -> None:
        super().__init__(plan, tracing)
        self.capacities = capacities
        self._link_free_us = Counter()
        self._quota_used_us = Counter()
        self._owed_us = Counter()
        self._busy_us = Counter()
        self._in_round = set()
        if capacities.owner_cpu < inf:
            for manager in self.manager_list:
                manager.received = self._charging(manager, manager.received)
        self.loop.later(METER_US, self._meter)

    def send(self, sender: Process, messages: list[tuple[Any, Any]]) -> None:
        for link, of_link in by_link(messages).items():
            for frame in in_frames(of_link):
                self.send_frame(sender, link, frame)

    def transmitted_us(self, pipe: Pipe, payload: Any) -> int:
        way = pipe.source.region, pipe.target.region
        if way[0] == way[1] or self.capacities.link == inf or self.network.cut(pipe.source, pipe.target):
            return self.loop.now_us
        size_bytes = len(payload if payload is FIN else pipe.connection.encode(payload))
        begin_us = max(self._link_free_us[way], self.loop.now_us)
        self._link_free_us[way] = begin_us + size_bytes * SECOND / self.capacities.link
        for at_us in range(int(begin_us) + PROGRESS_US, int(self._link_free_us[way]), PROGRESS_US):
            after_us = at_us - self.loop.now_us + self.plan.latency_us[way[0]][way[1]]
            self.loop.later(after_us, pipe.connection.deliver, pipe.target, [])
        return int(self._link_free_us[way])

    def answer_copy(self, source: NodeProcess, node: NodeProcess, pull: Pull, answer: object, arrive: Action) -> None:
        """A log's copy shares the link as a TCP connection does. Snapshots take no time."""
        way, sent = (source.region, node.region), partial(super().answer_copy, source, node, pull, answer, arrive)

        def send(left_us: float) -> None:
            if left_us <= 0:
                sent()
                return
            self._link_free_us[way] = max(self._link_free_us[way], self.loop.now_us) + min(left_us, COPY_TURN_US)
            self.loop.later(self._link_free_us[way] - self.loop.now_us, send, left_us - COPY_TURN_US)

        entries = answer if type(answer) is list and way[0] != way[1] else []
        trip_us = 2 * self.plan.latency_us[way[0]][way[1]]  # a real copy streams, and does not ask for each part
        send(sum(len(entry.data) for entry in entries) * SECOND / self.capacities.link - trip_us)

    def write(self, node: NodeProcess, written: Action) -> None:
        took_us = (
            self.plan.fsync_us * self.random.uniform(0.5, 1.5) + node.writing_bytes * SECOND / self.capacities.disk
        )
        now_us = self.loop.now_us
        slice_us = now_us - now_us % SLICE_US
        used_us = max(self._quota_used_us[node], slice_us - SLICE_US // 2)
        used_us = self._quota_used_us[node] = used_us + node.writing_bytes * SECOND / self.capacities.disk_quota
        if used_us > slice_us + SLICE_US:
            took_us += used_us - now_us
        self._busy_us[node, "disk"] += took_us
        self._work(node, node.writing_bytes / self.capacities.node_cpu)
        node.timer(took_us, written)

    def _charging(self, process: Process, received: Callable[..., None]) -> Callable[..., None]:
        def charged(link: Any, messages: list[Any]) -> None:
            for message in messages:
                if isinstance(message, Forward):
                    self._work(process, (CALL_COST + len(link.encode([message]))) / self.capacities.owner_cpu)
            received(link, messages)

        return charged

    def _work(self, process: Process, seconds: float) -> None:
        if seconds and not self._owed_us[process]:
            self.loop.later(0, self._block, process)
        self._owed_us[process] += seconds * SECOND
        self._busy_us[process] += seconds * SECOND

    def _block(self, process: Process) -> None:
        process.pause()
        self.loop.later(self._owed_us.pop(process), process.resume)

    def order_after_pause(self, process: Process, waiting: list[Waiting]) -> list[Waiting]:
        return waiting

    def _meter(self) -> None:
        self.loop.later(METER_US, self._meter)
        for manager in self.manager_list:
            manager.core.env.load.cpu += (
                self._busy_us[manager] - manager.core.env.load.cpu * METER_US
            ) / SECOND  # as CpuMeter
            manager.input_now(manager.core.cpu_scheduler.refuse_overdue)
        for node in self.node_list:
            node.cpu, node.disk_busy = self._busy_us[node] / METER_US, self._busy_us[node, "disk"] / METER_US
        self._busy_us.clear()

    def schedule(self, manager: ManagerProcess, flow: FlowId, size_bytes: int, on_turn: Callable[[Any], None]) -> None:
        seconds = (CALL_COST + size_bytes) / self.capacities.manager_cpu

        def begin(refusal: Any) -> None:
            self._work(manager, 0 if refusal else (1 - READING_SHARE) * seconds)
            on_turn(refusal)

        self._work(manager, READING_SHARE * seconds)
        ticket = Waiter(begin, flow, CALL_COST + size_bytes, manager.now().monotonic_ms, size_bytes=size_bytes)
        manager.core.cpu_scheduler.enqueue(ticket)
        if manager not in self._in_round:
            self._in_round.add(manager)
            manager.timer(1, self._next_wave, manager)

    def _next_wave(self, manager: ManagerProcess) -> None:
        scheduler = manager.core.cpu_scheduler
        scheduler.next_wave()
        if scheduler.queue.flows:
            manager.timer(1 if scheduler.wants_wave() else MS, self._next_wave, manager)
        else:
            self._in_round.remove(manager)
