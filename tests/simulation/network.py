"""Connections between simulated processes, as TCP makes them.

Model: a connection is two pipes. A pipe keeps its order and loses nothing, but may stall. Messages then wait until the
stall ends. They are lost if the connection is reset, or if one end closes it after a long silence. There is no order
between different connections. A lost packet delays its message, and all later ones, until it is retransmitted.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from distribution_manager.core.etcd.records import queue_id_of
from distribution_manager.core.manager_messages import decode_manager_frame, encode_manager_frame
from shadowq.protocol.node_messages import Append, Claim, Fence, decode_to_manager, decode_to_node, encode_frame
from tests.simulation.cluster.connection import FIN, Connection
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.node import Node
from tests.simulation.cluster.process import Process
from tests.simulation.history import Delay, Lapse

if TYPE_CHECKING:
    from tests.simulation.chance import Chance

DIALLER_SILENCE_US = 4_500 * MS
LISTENER_SILENCE_US = 7_500 * MS
"""An end closes the connection after such a silence: 1.5 times PING_AFTER_S (managers) and PROBE_SECONDS (nodes)."""
DIAL_US = 3 * SECOND
"""The same as DIAL_TIMEOUT_S in distribution_manager/links/."""
SYN_RETRY_US = 1 * SECOND
"""Linux sends a lost SYN again after this time. The third one would come after DIAL_US."""
HEADER_BYTES = 60
SWEEP_US = 1 * SECOND
RETRANSMISSION_US = 200 * MS
"""Linux retransmits after a round trip and this time. Each further attempt waits twice as long."""
LATE_US = 125 * MS
"""A message that is this much later than usual, and an answer that is as well, can make a node suspect a manager."""


class Place(Protocol):
    """A process, or a member of etcd."""

    name: str
    region: str


class Pipe:
    """One direction. ``arrived``: messages that cannot be delivered yet, by their place in the order."""

    __slots__ = (
        "arrived",
        "blocked_from",
        "connection",
        "held_since_us",
        "last_us",
        "lost_until_us",
        "next",
        "sent",
        "source",
        "target",
    )

    def __init__(self, connection: TcpConnection, source: Process, target: Process) -> None:
        self.connection = connection
        self.source = source
        self.target = target
        self.last_us = 0
        self.lost_until_us = 0
        """When the retransmission of the last lost packet arrives."""
        self.sent = 0
        self.next = 0
        self.arrived: dict[int, Any] = {}
        self.held_since_us: int | None = None
        """When a message was held up. Nothing is delivered until TCP has retransmitted it."""
        self.blocked_from: int | None = None
        """The place of a message that is dropped every time. All later ones wait behind it."""

    def send(self, payload: Any) -> None:
        network = self.connection.network
        now_us = network.world.loop.now_us
        sent_us = network.limited_us(self, payload) if network.limits else network.world.transmitted_us(self, payload)
        due_us, lost_us = sent_us + network.delay_us(self.source, self.target), 0
        if network.loss and due_us >= self.last_us:  # otherwise it travels with the retransmission of an earlier one
            lost_us = network.lost_us(self.source, self.target)
        if lost_us:
            self.lost_until_us = due_us + lost_us
        if due_us < self.lost_until_us:
            self._note_hold_up(payload, due_us, self.lost_until_us)
        due_us += lost_us
        self.last_us = max(self.last_us, due_us)
        usual_us = network.world.plan.latency_us[self.source.region][self.target.region]
        if due_us - now_us > usual_us + LATE_US and isinstance(self.connection.listener, Node):
            network.lapses.append(Lapse(now_us, due_us, self.connection.dialler.name, self.connection.listener.name))
        network.world.loop.later(self.last_us - now_us, self._arrive, self.sent, payload)
        self.sent += 1

    def _note_hold_up(self, payload: Any, began_us: int, ended_us: int) -> None:
        """A shard can lose time only by the messages that tell a replica its time, or ask for it."""
        if isinstance(self.target, Node) and payload is not FIN:
            messages = decode_to_node(payload) if isinstance(payload, bytes) else payload
            queues = dict.fromkeys(
                queue_id_of(one.shard) for one in messages if isinstance(one, Append | Fence | Claim)
            )
            self.connection.network.hold_ups += [Delay(began_us, ended_us, queue) for queue in queues]

    def _stuck(self) -> bool:
        is_blocked = self.blocked_from is not None and self.next >= self.blocked_from
        return is_blocked or self.connection.stalled or self.connection.network.cut(self.source, self.target)

    def _arrive(self, place: int, payload: Any) -> None:
        self.arrived[place] = payload
        if self.held_since_us is None:
            if self._stuck():
                self.held_since_us = self.connection.network.world.loop.now_us
            else:
                self._hand_over()

    def release(self) -> None:
        """The stall or cut has ended. The waiting messages are delivered when TCP retransmits."""
        if self.held_since_us is not None and not self._stuck():
            world = self.connection.network.world
            if world.plan.etcd_leader:
                wait_us = self._backed_off_us(world.loop.now_us - self.held_since_us)
            else:
                wait_us = world.random.expovariate(1 / RETRANSMISSION_US)
            world.loop.later(wait_us, self._recover)

    def _backed_off_us(self, held_us: int) -> float:
        """The time until the next retransmission of a message that has been held up for this long."""
        timeout_us, next_us = self.connection.network.retransmission_us(self.source, self.target), 0
        while next_us <= held_us:
            next_us = 2 * next_us + timeout_us
        return next_us - held_us

    def _recover(self) -> None:
        if self.held_since_us is not None and not self._stuck():
            for payload in () if self.connection.broken else self.arrived.values():
                self._note_hold_up(payload, self.held_since_us, self.connection.network.world.loop.now_us)
            self.held_since_us = None
            self._hand_over()

    def _hand_over(self) -> None:
        while self.next in self.arrived and self.next != self.blocked_from:
            payload = self.arrived.pop(self.next)
            self.next += 1
            if payload is FIN or not self.connection.broken:
                self.connection.deliver(self.target, payload)


class TcpConnection(Connection):
    def __init__(self, network: Network, number: int, dialler: Process, listener: Process) -> None:
        super().__init__(number, dialler, listener)
        self.network = network
        self.to_listener = Pipe(self, dialler, listener)
        self.to_dialler = Pipe(self, listener, dialler)
        self.broken = False
        """The connection was reset. Messages on their way do not arrive any more."""
        self.stalled = False

    def send_encoded(self, sender: Process, messages: list[Any]) -> None:
        self.send(sender, self.encode(messages))

    def carry(self, source: Process, payload: Any) -> None:
        (self.to_listener if source is self.dialler else self.to_dialler).send(payload)

    def accept(self, first: Any) -> None:
        if not self.broken:
            super().accept(first)

    def hand_over(self, target: Process, payload: Any) -> None:
        super().hand_over(target, self._decode(target, payload) if isinstance(payload, bytes) else payload)

    def encode(self, messages: list[Any]) -> bytes:
        return encode_frame(messages) if isinstance(self.listener, Node) else encode_manager_frame(messages)

    def _decode(self, target: Process, frame: bytes) -> list[Any]:
        if not isinstance(self.listener, Node):
            return decode_manager_frame(frame)
        return decode_to_node(frame) if target is self.listener else decode_to_manager(frame)

    def shut(self, process: Process) -> None:
        super().shut(process)
        if not (self.ends[0].open or self.ends[1].open):
            self.network.connections.pop(self.number, None)

    def reset(self) -> None:
        """The network breaks the connection. The ends notice it at different times."""
        self.broken = True
        delay_us = self.network.world.random.uniform(0, 50 * MS)
        self.dialler.input(delay_us, self.close_end, self.dialler)
        self.listener.input(50 * MS - delay_us, self.close_end, self.listener)

    def died(self, process: Process) -> None:
        """The process at this end has died. Its kernel closes the connection. Messages on their way may be lost."""
        if self.network.world.random.random() < 0.5:
            self.broken = True
        self.shut(process)


class Network:
    def __init__(self, world: Chance) -> None:
        self.world = world
        self.connections: dict[int, TcpConnection] = {}
        self.slow: dict[tuple[str, str], float] = {}
        """How many times slower than usual messages are, by (sender, receiver)."""
        self.added_us: dict[tuple[str, str], int] = {}
        self.loss: dict[tuple[str, str], float] = {}
        """The share of packets that are lost, by (sender, receiver)."""
        self.limits: dict[tuple[str, tuple[str, str]], int] = {}
        """The amounts of "mtu", "thin" and "firewall" (gray/matrix.py), by kind and way. They need ``Plan.codec``."""
        self._free_us: dict[tuple[str, str], int] = {}
        self.hold_ups: list[Delay] = []
        """A queue's messages for a node have waited in a connection, or in the node: see late_appends.py."""
        self.lapses: list[Lapse] = []
        self._cuts: dict[tuple[str, str], int] = {}
        self._number = 0
        world.loop.later(SWEEP_US, self._sweep)

    # --- ways

    def delay_us(self, source: Place, target: Place) -> int:
        plan, random = self.world.plan, self.world.random
        base_us = plan.latency_us[source.region][target.region]
        delay_us = base_us * (1 + plan.jitter * random.random())
        if random.random() < plan.hiccups:
            delay_us += random.expovariate(1 / (5 * base_us))
        slower = self.slow.get((source.name, target.name))
        return int(delay_us * slower if slower else delay_us) + self.added_us.get((source.name, target.name), 0)

    def retransmission_us(self, source: Place, target: Place) -> int:
        return RETRANSMISSION_US + 2 * self.world.plan.latency_us[source.region][target.region]

    def lost_us(self, source: Place, target: Place) -> int:
        """How much later a packet arrives because it is lost, perhaps several times."""
        share, lost_us = self.loss.get((source.name, target.name)), 0
        while share and lost_us < LISTENER_SILENCE_US and self.world.random.random() < share:
            lost_us = 2 * lost_us + self.retransmission_us(source, target)
        return lost_us

    def limited_us(self, pipe: Pipe, frame: bytes) -> int:
        """When the frame has left its sender. It may block its pipe."""
        way, size_bytes, now_us = (
            (pipe.source.name, pipe.target.name),
            HEADER_BYTES + len(frame),
            self.world.loop.now_us,
        )
        is_barred = ("firewall", (pipe.connection.dialler.name, pipe.connection.listener.name)) in self.limits
        if pipe.blocked_from is None and (is_barred or size_bytes > self.limits.get(("mtu", way), size_bytes)):
            pipe.blocked_from = pipe.sent
        if not (bytes_per_s := self.limits.get(("thin", way))):
            return now_us
        self._free_us[way] = max(self._free_us.get(way, 0), now_us) + size_bytes * SECOND // bytes_per_s
        return self._free_us[way]

    def lift_limits(self) -> None:
        self.limits.clear()
        for connection in self.connections.values():
            connection.to_listener.blocked_from = connection.to_dialler.blocked_from = None
        self.release()

    def cut(self, source: Place, target: Place) -> bool:
        return (source.name, target.name) in self._cuts

    def cut_ways(self, ways: list[tuple[str, str]]) -> None:
        for way in ways:
            self._cuts[way] = self._cuts.get(way, 0) + 1

    def restore_ways(self, ways: list[tuple[str, str]]) -> None:
        for way in ways:
            self._cuts[way] -= 1
            if not self._cuts[way]:
                del self._cuts[way]
        self.release()

    def release(self) -> None:
        for connection in list(self.connections.values()):
            connection.to_listener.release()
            connection.to_dialler.release()

    # --- connections

    def dial(
        self, dialler: Process, listener: Process, first: Any, failed: Callable[[TcpConnection], None]
    ) -> Connection:
        """Begins a connection. Calls ``failed`` if the listener has sent nothing in time."""
        self._number += 1
        connection = TcpConnection(self, self._number, dialler, listener)
        self.connections[connection.number] = connection
        there_us = self.delay_us(dialler, listener)

        def connect() -> bool:
            if arrives := listener.alive and not self.cut(dialler, listener) and not self.cut(listener, dialler):
                connection.to_listener.last_us = self.world.loop.now_us + there_us
                listener.input(there_us, connection.accept, first)
            return arrives

        if listener.alive and not connect():
            dialler.timer(SYN_RETRY_US, connect)
        dialler.timer(DIAL_US if listener.alive else min(2 * there_us, DIAL_US), connection.give_up_dialling, failed)
        return connection

    def of(self, process: Process) -> list[TcpConnection]:
        return [item for item in self.connections.values() if process in (item.dialler, item.listener)]

    def died(self, process: Process) -> None:
        for connection in self.of(process):
            connection.died(process)

    def heard_all(self, process: Process) -> None:
        """A paused process could receive nothing, so silence is measured from now on."""
        for connection in self.of(process):
            connection.end(process).heard_us = self.world.loop.now_us

    def _sweep(self) -> None:
        """Closes the ends of connections that have received nothing for too long."""
        for connection in list(self.connections.values()):
            self._give_up_if_silent(connection, connection.dialler, DIALLER_SILENCE_US)
            self._give_up_if_silent(connection, connection.listener, LISTENER_SILENCE_US)
        self.world.loop.later(SWEEP_US, self._sweep)

    def _give_up_if_silent(self, connection: TcpConnection, process: Process, silence_us: int) -> None:
        silent = self.world.loop.now_us - connection.end(process).heard_us > silence_us
        if silent and not process.paused and (connection.welcomed or process is connection.listener):
            connection.close_end(process)
