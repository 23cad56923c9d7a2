"""A virtual cluster with every message in the hands of a script.

Model: time stands still unless the script lets it run. Messages from one process to another wait in the channel between
them, in order. ``settle`` delivers the oldest message of all channels that are not held, until none is left. A store's
writes go through a channel too (``a>disk``), and so do etcd's answers and its watch.
Invariant checked after every command: what any two replicas have committed at one place is the same.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from distribution_manager.core.request import Request
from shadowq.protocol.commands import Command, Result, Summary
from shadowq.protocol.node_messages import Hello, ToManager, ToNode
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.simulation.cluster.cluster import SHARD, Cluster, ClusterManager
from tests.simulation.cluster.environment import Action
from tests.simulation.cluster.faulty_etcd import Backup
from tests.simulation.cluster.node import Node
from tests.simulation.scenarios.words import Words

DELIVERIES_MAX = 20_000
"""Messages per command. More than that means that processes answer each other for ever."""


class Delivery(NamedTuple):
    """``text`` None: the message gets no line. ``lost`` is called when the sender gives up."""

    number: int
    text: str | None
    arrive: Action
    lost: Action | None
    certain: bool
    """It cannot be dropped: it is the end of a link, which the kernel always reports in the end."""


class Hand:
    """A link over which the script itself speaks to a node, as a manager called ``hand``."""

    def __init__(self, world: ScriptedCluster, node: Node) -> None:
        self.number = world.number()
        self._world = world
        self._name = f"hand@{node.name}{node.life_number}"
        self._welcomed = False
        node.accepted(self, Hello(OLDEST_DATA, "test", "hand", 1, "nowhere", NEWEST))
        self._welcomed = True

    def send(self, node: Node, messages: list[ToManager]) -> None:
        if self._welcomed:
            self._world.say(f"{node.name} > {self._name}: {self._world.words.line(messages[0])}")


class ScriptedCluster(Cluster):
    def __init__(self, nodes: list[str], managers: list[str], replicas: list[str], queue: str) -> None:
        self.words = Words()
        self.backup: Backup | None = None
        self.lines: list[str] = []
        self.talking = False
        self._channels: dict[tuple[str, str], deque[Delivery]] = {}
        self._held: set[tuple[str, str]] = set()
        self._hands: dict[tuple[str, int], Hand] = {}
        """By node and its life."""
        self._committed: dict[int, tuple[int, bytes]] = {}
        super().__init__(nodes, managers, replicas, queue)
        self.settle()
        self.talking = True

    def start(self, name: str) -> None:
        """Scripts have no heartbeats, so nothing is deferred. A replaced owner misses the nodes' notice of that, as it
        may, because the scripts show what is safe without it."""
        super().start(name)
        if name in self.managers:
            env = self.managers[name].core.env
            env.send_later, env.reply_later = env.send, env.reply
        else:
            self.nodes[name].core._links.other_than = lambda link: []

    def say(self, line: str) -> None:
        self.lines.append(line)

    # --- channels --------------------------------------------------------------------------------------------------

    def carry(self, source: str, target: str, message: object, arrive: Action, lost: Action | None = None) -> None:
        delivery = Delivery(self.number(), self.words.line(message), arrive, lost, message is None)
        self._channels.setdefault((source, target), deque()).append(delivery)

    def random_bits(self, manager: ClusterManager) -> int:
        label = manager.name + "'" * (manager.life_number - 1)
        return self.words.attempt(label, super().random_bits(manager))

    def settle(self) -> None:
        """Delivers all messages of channels that are not held, and all messages that these cause."""
        super().run(0)
        for _ in range(DELIVERIES_MAX):
            ready = [
                (channel[0].number, way)
                for way, channel in self._channels.items()
                if channel and way not in self._held and not self._frozen(way)
            ]
            if not ready:
                return
            self._deliver_one(min(ready)[1])
        raise AssertionError("they talk in circles")

    def _frozen(self, way: tuple[str, str]) -> bool:
        return any(name in self.processes and self.processes[name].paused for name in way)

    def _deliver_one(self, way: tuple[str, str]) -> None:
        item = self._channels[way].popleft()
        if item.text is not None and way[1] != "disk" and self.talking:
            self.say(f"{way[0]} > {way[1]}: {item.text}")
        item.arrive()
        super().run(0)

    def ways(self, pattern: str) -> list[tuple[str, str]]:
        """``a>b``, either side ``*``: of all processes there are."""
        source, _, target = pattern.partition(">")
        names = [*self.managers, *self.nodes]
        sources = names if source == "*" else [source]
        targets = names if target == "*" else [target]
        return [(one, other) for one in sources for other in targets if one != other]

    def hold(self, pattern: str) -> None:
        self._held.update(self.ways(pattern))

    def release(self, pattern: str) -> None:
        self._held.difference_update(self.ways(pattern))

    def drop(self, pattern: str) -> None:
        """Loses all messages that wait in these channels."""
        for way in self.ways(pattern):
            before = self._channels.get(way, deque())
            self._channels[way] = deque(item for item in before if item.certain)
            for item in before:
                if item.text is not None:
                    self.say(f"lost: {way[0]} > {way[1]}: {item.text}")
                if item.lost is not None:
                    item.lost()

    def time_out(self, pattern: str) -> None:
        """The senders of the held messages give up waiting for an answer. The messages may still arrive."""
        for way in self.ways(pattern):
            for item in list(self._channels.get(way, ())):
                if item.lost is not None:
                    item.lost()

    def deliver(self, pattern: str, count: int) -> None:
        """Delivers this many messages of a held channel. Messages without a line do not count."""
        for way in self.ways(pattern):
            left = count
            while left and self._channels.get(way):
                left -= self._channels[way][0].text is not None
                self._deliver_one(way)

    def waiting(self) -> list[str]:
        """A line for each message that waits in a held channel."""
        return [
            f"{way[0]} > {way[1]}: {item.text}"
            for way, channel in sorted(self._channels.items())
            for item in channel
            if item.text is not None
        ]

    # --- time ------------------------------------------------------------------------------------------------------

    def run(self, duration_ms: int) -> None:
        for _ in range(duration_ms):
            super().run(1)
            self.settle()

    # --- clients ---------------------------------------------------------------------------------------------------

    def submit(
        self, manager: ClusterManager, command: Command | None, wait_ms: int, told: Callable[[str, Result | None], None]
    ) -> None:
        """``told``: the verdict's name, and the result."""

        def answered(_: Request, verdict: Any, result: Result | None, summary: Summary | None) -> None:
            told(verdict.name, result)
            if summary is not None and command is None:
                self.say(f"       {summary.ready} ready, {summary.in_flight} in flight")

        submit = manager.for_this_life(manager.submit, SHARD, command, wait_ms, answered)
        self.carry("client", manager.name, None, submit)

    def by_hand(self, name: str, message: ToNode) -> None:
        node = self.nodes[name]
        key = name, node.life_number
        if key not in self._hands:
            self._hands[key] = Hand(self, node)
        node.received(self._hands[key], [message])

    # --- what must be so -------------------------------------------------------------------------------------------

    def check(self) -> None:
        """An entry that one replica has committed is the same on all replicas."""
        for node in self.nodes.values():
            replica = node.core.replicas.get(SHARD) if node.alive else None
            if replica is None:
                continue
            entries = node.store.read_log(SHARD, replica.log.start.seq, replica.committed.seq, 1 << 30)
            for entry in entries:
                known = self._committed.setdefault(entry.seq, (entry.epoch, entry.data))
                if known != (entry.epoch, entry.data):
                    self.say(f"BROKEN: {node.name} has committed {entry.epoch}:{entry.seq}, another {known[0]}")
            if replica.quarantined:
                self.say(f"BROKEN: {node.name}: {replica.quarantined}")
