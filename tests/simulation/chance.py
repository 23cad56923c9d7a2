"""The environment of simulated processes: the seed decides how long each message, write and copy takes."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from shadow_nodes.core.replica_catch_up import Pull
from shadow_nodes.core.store_interface import ReplicaRecord
from shadowq.protocol.ids import SESSION_BITS
from tests.simulation.cluster.environment import Action
from tests.simulation.cluster.loop import MS, SECOND, Loop
from tests.simulation.cluster.process import Process, Waiting
from tests.simulation.manager_process import ManagerProcess
from tests.simulation.network import Network, Pipe, TcpConnection
from tests.simulation.node_process import NodeProcess
from tests.simulation.plan import Plan

FSYNC_US_MAX = 3 * SECOND
ROOM_RETRY_US = 250 * MS
"""The same as ROOM_RETRY_SECONDS in the node's driver."""


def by_link(messages: list[tuple[TcpConnection, Any]]) -> dict[TcpConnection, list[Any]]:
    grouped: dict[TcpConnection, list[Any]] = {}
    for link, message in messages:
        if link in grouped:
            grouped[link].append(message)
        else:
            grouped[link] = [message]
    return grouped


class Chance:
    """Implements ``tests.simulation.cluster.environment.Environment``."""

    def __init__(self, plan: Plan, tracing: bool) -> None:
        self.plan = plan
        self.random = Random(plan.seed)
        self.loop = Loop()
        self.network = Network(self)
        self.trace: list[str] | None = [] if tracing else None
        self.snapshots = 0
        self._numbers = 0

    def number(self) -> int:
        self._numbers += 1
        return self._numbers

    def traced(self, source: str, target: str, messages: list[Any]) -> None:
        if self.trace is not None:
            self.trace.append(f"{self.loop.now_us} {source} > {target} {messages!r}")

    def boot_ms(self) -> int:
        return self.random.randrange(1, 10_000_000)

    def order_after_pause(self, process: Process, waiting: list[Waiting]) -> list[Waiting]:
        """After a pause, messages and timers are ready at once. An event loop may run either first."""
        self.network.heard_all(process)
        if self.random.random() < 0.5:
            return [item for item in waiting if not item[0]] + [item for item in waiting if item[0]]
        return waiting

    def at_turn_end(self, process: Process, turn: Callable[[], None]) -> None:
        process.timer(self.plan.turn_us, turn)

    def send(self, sender: Process, messages: list[tuple[TcpConnection, Any]]) -> None:
        """All messages of a turn to the same peer share a frame."""
        for link, frame in by_link(messages).items():
            self.send_frame(sender, link, frame)

    def send_frame(self, sender: Process, link: TcpConnection, frame: list[Any]) -> None:
        if self.trace is not None:
            self.traced(sender.name, link.other(sender).name, frame)
        (link.send_encoded if self.plan.codec else link.send)(sender, frame)

    def transmitted_us(self, pipe: Pipe, payload: Any) -> int:
        """When its last byte has left. The profile ``overload`` limits the bandwidth."""
        return self.loop.now_us

    def dial(self, manager: Process, peer: Process, first: object, failed: Action) -> TcpConnection:
        return self.network.dial(manager, peer, first, failed)

    def ask_for_copy(self, node: NodeProcess, source: NodeProcess, pull: Pull) -> None:
        network = self.network
        both_ways_us = network.delay_us(node, source) + network.delay_us(source, node)
        if source.alive and not (network.cut(node, source) or network.cut(source, node)):
            source.input(both_ways_us / 2, source.asked, node, pull, node.life_number)

    def answer_copy(self, source: NodeProcess, node: NodeProcess, pull: Pull, answer: object, arrive: Action) -> None:
        self.snapshots += isinstance(answer, ReplicaRecord)
        node.input(self.network.delay_us(source, node), arrive)

    def write(self, node: NodeProcess, written: Action) -> None:
        delay_us = self.random.expovariate(1 / self.plan.fsync_us) * node.fsync_factor
        node.timer(max(min(delay_us, FSYNC_US_MAX), node.disk_hangs_until_us - self.loop.now_us), written)

    def retry_write(self, node: NodeProcess, written: Action) -> None:
        node.timer(ROOM_RETRY_US, written)

    def stage(self, node: NodeProcess, staged: Action) -> None:
        node.timer(self.random.uniform(0, self.plan.chunk_us), staged)

    def random_bits(self, manager: ManagerProcess) -> int:
        return self.random.getrandbits(SESSION_BITS)
