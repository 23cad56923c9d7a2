"""A manager of a virtual cluster: the production core, driven as ``distribution_manager/driver.py`` drives it.

Tests reach the core's own interface only through this class.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from distribution_manager.core.etcd.records import (
    ManagerProcess,
    ManagerRecord,
    NodeRecord,
    ShardRecord,
    encode_record,
    manager_key,
    node_key,
)
from distribution_manager.core.etcd.transactions import Change, Outcome, Put, Snapshot, Transaction
from distribution_manager.core.events import Event
from distribution_manager.core.manager import CoreConfig, ManagerCore
from distribution_manager.core.manager_messages import Greeting
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.placement.topology import Topology
from distribution_manager.core.routing.router import OnAnswer
from distribution_manager.core.shard.leader import Leader
from distribution_manager.core.shard.owner import ShardOwner
from shadowq.protocol.commands import Command, Receive, ShardKey
from shadowq.protocol.node_messages import Hello, Welcome
from shadowq.protocol.versions import NEWEST, OLDEST_DATA
from tests.simulation.cluster.connection import Connection
from tests.simulation.cluster.environment import Environment
from tests.simulation.cluster.etcd_client import EtcdClient
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.cluster.node import Node
from tests.simulation.cluster.process import Process

BACKOFF_START_US = 20 * MS
BACKOFF_MAX_US = 1 * SECOND


class Manager(Process):
    def __init__(self, env: Environment, name: str, region: str, cluster: str) -> None:
        super().__init__(env, name, region)
        self.cluster = cluster
        self.core: ManagerCore
        """While the process is down: the core of its last life."""

    # --- lives -----------------------------------------------------------------------------------------------------

    def config(self) -> CoreConfig:
        """Settings of the life that begins."""
        raise NotImplementedError

    def start(self) -> None:
        self.begin_life()
        config = self.config()
        self.links: dict[str, Any] = {}
        """Links that this manager has dialled, by the peer's name. They may not be up yet."""
        self._pauses: dict[str, int] = {}
        """Microseconds before the next attempt to dial, by the peer's name."""
        self._incoming: dict[int, Connection] = {}
        self._messages: list[tuple[Connection, Any]] = []
        """Messages of this turn. They are sent at its end."""
        self._flushing = False
        self._alarm_ms: int | None = None
        self.alarms = 0
        self.events: list[Event] = []
        """For the log, of this life."""
        self.core = ManagerCore(config, lambda: self.env.random_bits(self))
        self.greeting = Greeting(OLDEST_DATA, self.cluster, self.name, config.process_id, self.region, NEWEST)
        self.hello = Hello(OLDEST_DATA, self.cluster, self.name, config.process_id, self.region, NEWEST)
        self.etcd = self.etcd_client()

    def etcd_client(self) -> EtcdClient:
        raise NotImplementedError

    def crash(self) -> None:
        self.end_life()
        self.etcd.close()

    # --- turns -----------------------------------------------------------------------------------------------------

    def step(self, action: Callable[..., object], *args: Any) -> None:
        """Calls the core within a turn: the core gets the time before, and is flushed at the turn's end."""
        self.core.turn(self.now())
        action(*args)
        if not self._flushing:
            self._flushing = True
            self.env.at_turn_end(self, self._flush)

    def _flush(self) -> None:
        self._flushing = False
        self.core.turn(self.now())
        self.core.flush()
        work = self.core.take_work()
        for node, to_node in work.to_nodes.items():
            self._gather(self.links.get(node), to_node)
        for manager, to_manager in work.to_managers.items():
            self._gather(self.links.get(manager), to_manager)
        for connection, replies in work.replies.items():
            self._gather(self._incoming.get(connection), replies)
        self.send_gathered()
        for node in work.silent_nodes:
            self._drop(self.links.get(node))
        self.events += work.events
        for transaction, done in work.transactions:
            self.transact(transaction, done)
        self._set_alarm()

    def send_gathered(self) -> None:
        if self._messages:
            messages, self._messages = self._messages, []
            self.env.send(self, messages)

    def _set_alarm(self) -> None:
        due_ms = self.core.next_alarm_ms()
        if due_ms is None or (self._alarm_ms is not None and self._alarm_ms <= due_ms):
            return
        self._alarm_ms = due_ms
        self.timer(self.alarm_delay_us(due_ms), self._ring, due_ms)

    def alarm_delay_us(self, due_ms: int) -> float:
        wait_ms = max(0, due_ms - self.now().monotonic_ms)
        return wait_ms * MS / self.clock.rate + 1

    def _ring(self, due_ms: int) -> None:
        if self._alarm_ms == due_ms:
            self._alarm_ms = None
            self.alarms += 1
            self.step(self.core.alarm)

    def tick(self) -> None:
        """To be called every HEARTBEAT_INTERVAL_MS."""
        self.step(self.core.tick)

    # --- links -----------------------------------------------------------------------------------------------------

    def dial(self, name: str) -> None:
        """Dials a node or manager that etcd names, unless there is a link."""
        directory = self.core.directory
        if name not in self.links and (name in directory.nodes or name in directory.managers):
            peer = self.env.processes[name]
            first = self.hello if isinstance(peer, Node) else self.greeting
            self.links[name] = self.env.dial(self, peer, first, self._link_ended)

    def _link_ended(self, link: Connection) -> None:
        """Or could not be opened. Dials again with exponential backoff."""
        name = link.listener.name
        if self.links.get(name) is link:
            del self.links[name]
            pause_us = self._pauses.get(name, BACKOFF_START_US)
            self._pauses[name] = min(2 * pause_us, BACKOFF_MAX_US)
            self.timer(pause_us * self.env.random.uniform(0.5, 1), self.dial, name)

    def accepted(self, link: Connection, first: Any) -> None:
        self._incoming[link.number] = link
        self.env.send(self, [(link, self.greeting)])

    def disconnected(self, link: Connection) -> None:
        if self._incoming.pop(link.number, None) is not None:
            self.step(self.core.managers.hung_up, link.number)
            return
        name = link.listener.name
        if link.welcomed and self.links.get(name) is link:
            self.step(self.core.nodes.down if isinstance(link.listener, Node) else self.core.managers.down, name)
        self._link_ended(link)

    def received(self, link: Connection, messages: list[Any]) -> None:
        if link.dialler is not self:
            self.step(self.core.managers.asks, link.number, messages)
            return
        if not link.welcomed:
            self._pauses.pop(link.listener.name, None)
        if isinstance(link.listener, Node):
            self.step(self._from_node, link, messages)
        else:
            self.step(self._from_manager, link, messages)

    def _from_node(self, link: Connection, messages: list[Any]) -> None:
        if not link.welcomed:
            link.welcomed = True
            welcome, *messages = messages
            self.core.nodes.up(link.listener.name, welcome)
            self._register_node(link.listener, welcome)
            if not messages:
                return
        self.core.nodes.hear(link.listener.name, messages)  # without messages, a part of a frame has come

    def _from_manager(self, link: Connection, messages: list[Any]) -> None:
        if not link.welcomed:
            link.welcomed = True
            greeting, *messages = messages
            self.core.managers.up(greeting)
            if not messages:
                return
        self.core.managers.hear(link.listener.name, messages)

    def _gather(self, link: Connection | None, messages: list[Any]) -> None:
        if link is not None and (link.welcomed or link.dialler is not self):
            self._messages += [(link, message) for message in messages]

    def _drop(self, link: Connection | None) -> None:
        if link is not None:
            self.timer(0, link.close_end, self)

    def transact(self, transaction: Transaction, done: Callable[[Outcome | None], None]) -> None:
        self.etcd.transact(transaction, lambda outcome: self.step(done, outcome))

    # --- etcd ------------------------------------------------------------------------------------------------------

    def etcd_says(self, item: Snapshot | list[Change]) -> None:
        """The watch has delivered something. Opens and closes links to match the directory."""
        directory = self.core.directory
        self.step(directory.snapshot if isinstance(item, Snapshot) else directory.changes, item)
        targets = [*directory.nodes, *(name for name in directory.managers if name != self.name)]
        for name, link in list(self.links.items()):
            # a manager may lose its lease because etcd has failed: its link stays as long as it works
            if name not in targets and not (link.welcomed and isinstance(link.listener, Manager)):
                link.close_end(self)
        for name in targets:
            self.dial(name)

    def registration(self) -> Transaction:
        record = ManagerRecord(
            manager=self.name,
            process_id=self.core.config.process_id,
            region=self.region,
            address=self.name,
            endpoint=self.name,
        )
        return Transaction([], [Put(manager_key(self.name), encode_record(record), leased=True)])

    def _register_node(self, node: Node, welcome: Welcome) -> None:
        """A manager introduces the nodes of its own region."""
        if node.region != self.region:
            return
        record = NodeRecord(node=node.name, region=node.region, address=node.name, incarnation=welcome.incarnation)
        if self.core.directory.nodes.get(node.name) == record:
            return

        def done(outcome: Outcome | None) -> None:
            if outcome is None:
                self.timer(1 * SECOND, self._register_node, node, welcome)

        self.transact(Transaction([], [Put(node_key(node.name), encode_record(record))]), done)

    # --- clients and operators -------------------------------------------------------------------------------------

    @property
    def owners(self) -> dict[ShardKey, ShardOwner]:
        return self.core.ownership.owners

    def leader(self, shard: ShardKey) -> Leader:
        """The shard's leader. This manager must be serving the shard."""
        leader = self.core.ownership.leader(shard)
        assert leader is not None
        return leader

    @property
    def directory(self) -> Directory:
        return self.core.directory

    @property
    def topology(self) -> Topology:
        return self.core.topology

    def submit(
        self,
        shard: ShardKey,
        command: Command | None,
        wait_ms: int,
        answered: OnAnswer,
        wanted: Callable[[], bool] = lambda: True,
        *,
        key: str = "",
    ) -> None:
        """``key``: the client's access key id."""
        if isinstance(command, Receive):
            self.step(partial(self.core.receive, key=key), shard, command, wait_ms, answered, wanted)
        else:
            self.step(partial(self.core.submit, key=key), shard, command, answered)

    def first_owner(self, queue_id: str, region: str) -> ManagerProcess:
        """Who is to own a new queue whose primary is in this region."""
        return self.core.handoffs.first_owner(queue_id, region) or self.core.env.me

    def created(self, shard: ShardKey, record: ShardRecord) -> None:
        """This manager has created the shard, perhaps with itself as the owner."""
        if record.owner == self.core.env.me:
            self.core.ownership.granted(shard, record.token)

    def take(self, shard: ShardKey) -> None:
        """Takes a shard over, though its owner may live."""
        self.step(self.core.ownership.take, shard)

    def promote(self, shard: ShardKey, node: str, cause: str) -> str:
        """Moves the primary, as an operator does. Returns why that is refused, or ""."""
        refused: list[str] = []
        self.step(lambda: refused.append(self.core.handoffs.promote(shard, node, cause)))
        return refused[0]

    def offer_shards(self) -> None:
        """Offers its shards to other managers, as a manager does before it stops."""
        self.step(self.core.handoffs.release)
