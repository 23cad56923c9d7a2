"""A manager in memory: the real queue service and directory, with etcd in memory and one state machine per shard."""

from __future__ import annotations

import asyncio
import itertools

import msgspec

from distribution_manager.access.access_control import AccessControl
from distribution_manager.admin.handlers import AdminContext
from distribution_manager.admin.replica_inspector import Inspector
from distribution_manager.core.etcd.records import NodeRecord, QueueMetadata, encode_record, node_key
from distribution_manager.core.etcd.transactions import Put, Snapshot, Transaction
from distribution_manager.core.manager import CoreConfig
from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.queue_config.queue_attributes import settings_of
from distribution_manager.core.queue_config.shard_layout import record_for_log
from distribution_manager.driver import Answer, ManagerDriver
from distribution_manager.links.settings import LinkSettings
from distribution_manager.links.web_sockets import WebSocketLinks
from distribution_manager.service.queue_service import QueueService
from shadow_nodes.core.machine.machine import Machine
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.net.name_resolution import Resolver
from shadowq.net.peer_http import PeerHttp
from shadowq.now import Now
from shadowq.protocol.commands import (
    Accept,
    Command,
    Configure,
    Entry,
    Operation,
    Receive,
    Refusal,
    Refused,
    Result,
    Seal,
    Session,
    Settle,
    ShardKey,
    Upgrade,
)
from shadowq.protocol.versions import OLDEST_PEER
from tests.simulation.cluster.faulty_etcd import FaultyCoordination, FaultyEtcd, InterruptibleWatch

LIFE = 0x123456789ABCDEF
ARN_REGION, ACCOUNT_ID = "us-east-1", "000000000000"
REGIONS = ("a", "b", "c", "d")


class MemoryManager(ManagerDriver):
    """Carries out each command at once, as its own entry. Needs a running event loop. Tests move ``now_ms``."""

    def __init__(self, access: AccessControl | None = None) -> None:
        self.now_ms = 1_700_000_000_000
        self.etcd = FaultyEtcd()
        self.coordination = FaultyCoordination(self.etcd)
        super().__init__(CoreConfig("m", LIFE, "a"), "c", self.coordination, WebSocketLinks(LinkSettings(), Resolver()))
        self.core.upgrade.learn(OLDEST_PEER)
        self.queues = QueueService(
            self, self.coordination, access or AccessControl(ARN_REGION, ACCOUNT_ID, enforced=False)
        )
        self.machines: dict[ShardKey, Machine] = {}
        self.waits_ms: list[int] = []
        """The longest wait that each command allowed."""
        self.failure: Exception | None = None
        """If set, every command raises this error."""
        self.refusal: Refusal | None = None
        """If set, every command is refused for this reason."""
        self._random = itertools.count(1)
        self._counters = itertools.count(1)
        self.watch = InterruptibleWatch(self.etcd)
        nodes = [NodeRecord(node=name, region=name, address="127.0.0.1:1", incarnation="1") for name in REGIONS]
        self.etcd.transact(Transaction([], [Put(node_key(node.node), encode_record(node)) for node in nodes]))
        self.core.env.links.encrypts.update(dict.fromkeys(REGIONS, True))
        self.etcd.listeners.append(self._follow_etcd)
        self._follow_etcd()

    def _follow_etcd(self) -> None:
        """Passes every change in etcd to the directory at once."""
        while (item := self.watch.step()) is not None:
            if isinstance(item, Snapshot):
                self.core.directory.snapshot(item)
            else:
                self.core.directory.changes(item)

    def admin_context(self, peers: PeerHttp | None = None) -> AdminContext:
        return AdminContext(self, self.queues, peers or PeerHttp(Resolver(), ClusterSecret(), None), Inspector(self))

    def find(self, name: str) -> QueueMetadata:
        queue = self.core.directory.queue(name)
        assert queue is not None
        return queue

    def remember(self, queue: QueueMetadata) -> None:
        """Puts a deleted queue back into the directory, as if the watch had not reported its deletion yet."""
        self.core.directory._list_name(queue.name, listed=True)
        self.core.directory.queue_ids[queue.name] = queue.queue_id
        self.core.directory.queues[queue.queue_id] = queue

    def machine(self, shard: ShardKey) -> Machine:
        if shard not in self.machines:
            self.machines[shard] = Machine()
            queue = self.core.directory.metadata(shard)
            assert queue is not None
            self._apply(shard, Upgrade(self.core.env.version))
            self._apply(shard, Configure(settings_of(queue, shard), record_for_log(queue, shard)))
        return self.machines[shard]

    # --- methods of a driver that the queue service calls

    def now(self) -> Now:
        return Now(self.now_ms, self.now_ms)

    def random_bits(self) -> int:
        return next(self._random)

    async def receive(self, shard: ShardKey, command: Receive, wait_ms: int, key: str = "", **_: object) -> Answer:
        self.waits_ms.append(wait_ms)
        return await self.submit(shard, command, key)

    def submit(self, shard: ShardKey, command: Command | None, key: str = "") -> asyncio.Future[Answer]:
        future: asyncio.Future[Answer] = asyncio.Future()
        if isinstance(self.failure, Exception):
            future.set_exception(self.failure)
        else:
            future.set_result(self.failure or self._answer(shard, command))
        return future

    def _answer(self, shard: ShardKey, command: Command | None) -> Answer:
        if self.core.directory.is_deleted(shard):
            return Answer(shard, LIFE, next(self._counters), Verdict.GONE, None, None)
        if self.refusal is not None:
            return Answer(shard, LIFE, next(self._counters), Verdict.DONE, Refused(self.refusal), None)
        if command is None:
            return Answer(shard, LIFE, 0, Verdict.DONE, None, self.machine(shard).summary(self.now_ms))
        counter, result = self._apply(shard, command)
        self._deliver_outbox(shard)
        summary = self.machine(shard).summary(self.now_ms) if isinstance(command, Seal) else None
        return Answer(shard, LIFE, counter, Verdict.DONE, result, summary)

    def _apply(self, shard: ShardKey, command: Command) -> tuple[int, Result | None]:
        machine, counter = self.machine(shard), next(self._counters)
        entry = Entry(
            1, machine.applied.seq + 1, self.now_ms, [Session(LIFE, counter)], [Operation(0, counter, command)]
        )
        return counter, machine.apply(entry)[0]

    def _deliver_outbox(self, shard: ShardKey) -> None:
        """Moves dead letters from the outbox to their queues, as owners do."""
        messages = list(self.machine(shard).read_outbox(0, 100))
        source = self.core.directory.metadata(shard)
        for message in messages:
            assert source is not None
            named = msgspec.structs.replace(message, source=message.source or source.name)
            self._apply(self.find(message.target).shard(0), Accept(shard, [named]))
        if messages:
            self._apply(shard, Settle(messages[-1].number))


async def start_memory_manager(access: AccessControl | None = None) -> MemoryManager:
    manager = MemoryManager(access)
    await manager.coordination.start()
    return manager
