"""A whole cluster on virtual time: managers, nodes, the links between them, and etcd's twin.

Model: a process ends each turn at once, and each message travels by itself. ``carry`` decides when a message arrives:
here after a fixed delay, in the scenario scripts when the script says so.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from distribution_manager.core.etcd.records import (
    CLUSTER_VERSION_KEY,
    ClusterVersion,
    NodeRecord,
    QueueMetadata,
    ReplicaId,
    ShardRecord,
    decode_record,
    encode_record,
    meta_key,
    node_key,
    queue_key,
    shard_record_key,
)
from distribution_manager.core.etcd.transactions import Outcome, Put, Remove, Transaction
from distribution_manager.core.limits import BALANCE_AFTER_MS_DEFAULT, HEAL_AFTER_MS_DEFAULT
from distribution_manager.core.manager import CoreConfig
from distribution_manager.core.moves.promotion_config import PromotionConfig
from shadow_nodes.core.node import NodeConfig
from shadow_nodes.core.replica_catch_up import Pull
from shadowq.protocol.commands import shard_key
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS, LOG_RETAINED_BYTES_DEFAULT
from shadowq.protocol.versions import NEWEST, OLDEST_DATA, OLDEST_PEER
from tests.simulation.cluster.connection import FIN, Connection
from tests.simulation.cluster.environment import Action
from tests.simulation.cluster.etcd_client import Answer, EtcdClient
from tests.simulation.cluster.faulty_etcd import FaultyEtcd
from tests.simulation.cluster.loop import MS, Loop
from tests.simulation.cluster.manager import Manager
from tests.simulation.cluster.node import Node
from tests.simulation.cluster.process import Process, Waiting

QUEUE_ID = f"{7:016x}"
SHARD = shard_key(7, 0)
LEASE_MS = 10**12
"""Longer than any test: sessions with etcd do not time out."""
ETCD_MS = 2
DIAL_MS = 1_000
"""How long a manager waits for the first answer on a new link."""


class PlainConnection(Connection):
    """Each message travels by itself."""

    def __init__(self, cluster: Cluster, dialler: Process, listener: Process) -> None:
        super().__init__(cluster.number(), dialler, listener)
        self._cluster = cluster

    def carry(self, source: Process, payload: Any) -> None:
        target = self.other(source)
        message = None if payload is FIN else payload[0]
        self._cluster.carry(source.name, target.name, message, lambda: self.deliver(target, payload))

    def cut(self) -> None:
        """Breaks the connection. Each end learns of it after all messages that were sent before."""
        self.carry(self.dialler, FIN)
        self.carry(self.listener, FIN)


class ClusterEtcd(EtcdClient):
    def __init__(self, manager: ClusterManager, cluster: Cluster) -> None:
        self._carry = cluster.carry
        self._life = manager.life_number
        super().__init__(manager, cluster.etcd)
        self.lease = cluster.etcd.grant(LEASE_MS, cluster.ms)

    def request(self, transaction: Transaction, execute: Action, answer: Answer) -> None:
        self.manager.send_gathered()  # messages of this turn leave before the transaction
        self._carry(self.manager.name, "etcd", transaction, execute, lambda: self.reply(transaction, None, answer))

    def reply(self, transaction: Transaction, outcome: Outcome | None, answer: Answer) -> None:
        self._arrive((transaction, outcome), lambda: answer(outcome), lambda: self.reply(transaction, None, answer))

    def ask_for_news(self, see: Action) -> None:
        self._arrive(None, see)

    def _arrive(self, message: object, action: Action, lost: Action | None = None) -> None:
        source = "watch" if message is None else "etcd"
        self._carry(source, self.manager.name, message, lambda: self.manager.reach(self._life, False, action, ()), lost)


class ClusterManager(Manager):
    """``number`` makes its random bits and the ids of its lives unique."""

    def __init__(self, cluster: Cluster, name: str, region: str, number: int) -> None:
        super().__init__(cluster, name, region, "test")
        self.number = number
        self.attempts = 0
        self._cluster = cluster

    def config(self) -> CoreConfig:
        life = 100 * self.number + self.life_number
        cluster = self._cluster
        return CoreConfig(
            self.name,
            life,
            self.region,
            cluster.promotion,
            cluster.heal_after_ms,
            cluster.shares_port,
            cluster.balance_after_ms,
        )

    def etcd_client(self) -> ClusterEtcd:
        return ClusterEtcd(self, self._cluster)

    def alarm_delay_us(self, due_ms: int) -> float:
        """Each manager's alarms ring at a microsecond of its own, so that their order does not depend on chance."""
        now_us = self.env.loop.now_us
        earliest_us = max((due_ms - self.clock.boot_ms) * MS, now_us - self.number)
        return -(-earliest_us // MS) * MS + self.number - now_us


class Cluster:
    """Implements ``tests.simulation.cluster.environment.Environment``.

    ``delays``: milliseconds one way, by (source, target); the way back takes as long if nothing else is said.
    """

    heartbeat_ms = HEARTBEAT_INTERVAL_MS
    balance_after_ms = BALANCE_AFTER_MS_DEFAULT
    shares_port = False

    def __init__(
        self,
        nodes: list[str],
        managers: list[str],
        replicas: list[str],
        queue: str,
        *,
        delays: dict[tuple[str, str], int] | None = None,
        promotion: PromotionConfig = PromotionConfig(),  # noqa: B008 - frozen
        heal_after_ms: int = HEAL_AFTER_MS_DEFAULT,
        version: int = NEWEST,
    ) -> None:
        """Each node is a region of its own. The managers are spread over them. The first replica is the primary.

        ``version``: etcd's. Below OLDEST_PEER, the managers register when they have raised it, as real ones do.
        """
        self.loop = Loop()
        self._first_version = version
        self.etcd = FaultyEtcd()
        self.delays = delays or {}
        self.promotion = promotion
        self.heal_after_ms = heal_after_ms
        self.random = Random(1)
        self._apart: set[tuple[str, str]] = set()
        self._waiting_for_room: dict[str, Action] = {}
        self._numbers = 0
        self.nodes = {name: Node(self, NodeConfig(name, name, "test", LOG_RETAINED_BYTES_DEFAULT)) for name in nodes}
        self.managers = {
            name: ClusterManager(self, name, nodes[index % len(nodes)], index + 1)
            for index, name in enumerate(managers)
        }
        self.processes: dict[str, Node | ClusterManager] = {**self.nodes, **self.managers}
        self.queue = QueueMetadata(queue_id=QUEUE_ID, name=queue, shadow_factor=len(replicas) - 1)
        members = tuple(ReplicaId(node=name, incarnation=f"{name}1") for name in replicas)
        records: list[Put | Remove] = [
            Put(queue_key(queue), QUEUE_ID.encode()),
            Put(meta_key(QUEUE_ID), encode_record(self.queue)),
            Put(shard_record_key(SHARD), encode_record(ShardRecord(primary=replicas[0], replicas=members))),
        ]
        if version > OLDEST_DATA:
            records.append(Put(CLUSTER_VERSION_KEY, encode_record(ClusterVersion(version=version))))
        self.etcd.transact(Transaction([], records))
        for name in nodes:
            self.start(name)
        for name in managers:
            self.start(name)
        self.loop.later(self.heartbeat_ms * MS, self._tick)

    # --- the environment of the processes --------------------------------------------------------------------------

    def carry(self, source: str, target: str, message: object, arrive: Action, lost: Action | None = None) -> None:
        """Calls ``arrive`` when the message has arrived. ``lost`` is called instead when the sender gives up.

        ``message`` None: a link has ended, or etcd has news. That always arrives.
        """
        delay_ms = self.delay_ms(source, target)
        if delay_ms:
            # always at the end of a millisecond: messages on the same way stay in order
            self.loop.later((self.ms + delay_ms + 1) * MS - 1 - self.loop.now_us, arrive)
        else:
            arrive()

    def delay_ms(self, source: str, target: str) -> int:
        default = {"etcd": ETCD_MS, "disk": 0}.get(target, ETCD_MS if source == "etcd" else 1)
        return self.delays.get((source, target), self.delays.get((target, source), default))

    def number(self) -> int:
        self._numbers += 1
        return self._numbers

    def boot_ms(self) -> int:
        return 0

    def order_after_pause(self, process: Process, waiting: list[Waiting]) -> list[Waiting]:
        return waiting

    def at_turn_end(self, process: Process, turn: Callable[[], None]) -> None:
        turn()

    def send(self, sender: Process, messages: list[tuple[PlainConnection, Any]]) -> None:
        for link, message in messages:
            link.send(sender, [message])

    def ask_for_copy(self, node: Node, source: Node, pull: Pull) -> None:
        arrive = source.for_this_life(source.asked, node, pull, node.life_number)
        self.carry(node.name, source.name, pull, arrive, node.for_this_life(node.pull_ended, pull, True))

    def answer_copy(self, source: Node, node: Node, pull: Pull, answer: object, arrive: Action) -> None:
        lost = node.for_this_life(node.pull_ended, pull, True)
        self.carry(source.name, node.name, answer, node.for_this_life(arrive), lost)

    def write(self, node: Node, written: Action) -> None:
        self.carry(node.name, "disk", "a write", node.for_this_life(written))

    def retry_write(self, node: Node, written: Action) -> None:
        """``set_disk`` writes it."""
        self._waiting_for_room[node.name] = node.for_this_life(written)

    def set_disk(self, name: str, disk: str) -> None:
        """``disk``: see ``Node``."""
        node = self.nodes[name]
        node.disk = disk
        written = self._waiting_for_room.pop(name, None)
        if written is not None:
            self.carry(name, "disk", "a write", written)
        node.measure()

    def stage(self, node: Node, staged: Action) -> None:
        staged()

    def random_bits(self, manager: ClusterManager) -> int:
        manager.attempts += 1
        return manager.number * 1_000_000 + manager.attempts

    # --- etcd ------------------------------------------------------------------------------------------------------

    def write_key(self, key: str, value: bytes) -> None:
        self.etcd.transact(Transaction([], [Put(key, value)]))

    @property
    def record(self) -> ShardRecord:
        """The shard's, as etcd has it."""
        found = self.etcd._items[shard_record_key(SHARD)]
        return decode_record(ShardRecord, found.key, found.value)

    # --- processes and links ---------------------------------------------------------------------------------------

    def start(self, name: str) -> None:
        """Starts a process and registers it. Managers that live dial it."""
        process = self.processes[name]
        process.start()
        if isinstance(process, Node):
            record = NodeRecord(node=name, region=process.region, address=name, incarnation=process.incarnation)
            self.write_key(node_key(name), encode_record(record))
        else:
            self._register(process, process.life_number)
        for manager in self.managers.values():
            if manager.alive and manager is not process:
                manager.dial(name)

    def _register(self, manager: ClusterManager, life: int) -> None:
        if not manager.alive or manager.life_number != life:
            return
        if max(self._first_version, manager.core.upgrade.version) >= OLDEST_PEER:
            self.etcd.transact(manager.registration(), manager.etcd.lease)
        else:
            self.loop.later(ETCD_MS * MS, self._register, manager, life)

    def add_node(self, name: str, region: str) -> None:
        config = NodeConfig(name, region, "test", LOG_RETAINED_BYTES_DEFAULT)
        self.processes[name] = self.nodes[name] = Node(self, config)
        self.start(name)

    def crash(self, name: str, survived: int = 0) -> None:
        """``survived``: of a node's writes under way."""
        if name in self.nodes:
            self.nodes[name].crash(survived)
        else:
            self.managers[name].crash()
        for manager in self.managers.values():
            for peer in self.processes if manager.name == name else [name]:
                if peer in manager.links:
                    manager.links[peer].cut()

    def link(self, manager: str, peer: str) -> None:
        self._apart.discard((manager, peer))
        self.managers[manager].dial(peer)

    def unlink(self, manager: str, peer: str) -> None:
        """Closes the link. The manager dials again only after ``link``."""
        self._apart.add((manager, peer))
        link = self.managers[manager].links.get(peer)
        if link is not None:
            link.cut()

    def dial(self, manager: Manager, peer: Process, first: object, failed: Action) -> PlainConnection:
        link = PlainConnection(self, manager, peer)
        reachable = peer.alive and (manager.name, peer.name) not in self._apart
        if reachable:
            peer.input(0, link.accept, first)
        manager.timer(DIAL_MS * MS if reachable else 0, link.give_up_dialling, failed)
        return link

    # --- time ------------------------------------------------------------------------------------------------------

    @property
    def ms(self) -> int:
        return self.loop.now_us // MS

    def run(self, duration_ms: int) -> None:
        """Runs to the end of a millisecond, so that all that happens in it is done."""
        self.loop.run((self.ms + duration_ms + 1) * MS - 1)

    def _tick(self) -> None:
        self.loop.later(self.heartbeat_ms * MS, self._tick)
        for process in self.processes.values():
            if process.alive and not process.paused:
                process.tick()
