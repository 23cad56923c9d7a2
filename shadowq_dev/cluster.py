"""A whole cluster in this process: a manager and a node, both as in production, and storage.py in place of etcd.

Model: each queue has one replica. The manager's driver and the node's driver share one event loop and one clock.
Everybody sees the same queues here: see clusters.py.
"""

import asyncio
import contextlib
import secrets
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.principals import INTERNAL
from distribution_manager.admin.operation_log.log_reader import search_step
from distribution_manager.admin.operation_log.subscription_replays import run_replays
from distribution_manager.coordination.memory_etcd import MemoryCoordination
from distribution_manager.core.etcd.records import (
    CLUSTER_VERSION_KEY,
    ClusterVersion,
    NodeRecord,
    encode_record,
    node_key,
)
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.core.events import Event, ReplicasMissing
from distribution_manager.core.manager import CoreConfig
from distribution_manager.driver import ManagerDriver
from distribution_manager.event_log import log_event
from distribution_manager.frontends.sns.api import SnsApi
from distribution_manager.frontends.sqs.config import SqsConfig
from distribution_manager.frontends.sqs.handler import SqsEndpoint
from distribution_manager.service.errors import NoSuchQueueError
from distribution_manager.service.interrupted_deletions import finish_deletions
from distribution_manager.service.keepers import run_keepers
from distribution_manager.service.redrive_runner import run_redrives
from shadow_nodes.core import history
from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.core.store_interface import ShardWrite
from shadow_nodes.group_commit_driver import NodeDriver
from shadowq.protocol.answers import decode_msgpack
from shadowq.protocol.commands import encode
from shadowq.protocol.history import Search, Searched
from shadowq.protocol.ids import SESSION_BITS
from shadowq.protocol.limits import MIB
from shadowq.protocol.log_pages import encode_page
from shadowq.protocol.node_messages import ToManager
from shadowq.protocol.topics import is_topic
from shadowq.protocol.versions import NEWEST
from shadowq.runtime.clock import Clock
from shadowq.version import VERSION
from shadowq_dev.declared_queues import create_declared, joined
from shadowq_dev.declared_topics import create_topics
from shadowq_dev.local_links import LocalLinks
from shadowq_dev.queues import Browser, Queues
from shadowq_dev.settings import Settings
from shadowq_dev.storage import DiskStorage, MemoryStorage

CLUSTER = "dev"
NODE = "node"
MANAGER = "manager"
LOG_RETAINED_BYTES = 1 * MIB
"""Per queue. No other replica needs the log to catch up."""


class Cluster:
    """``sqs``: its endpoint. ``browser``: one whose ReceiveMessage only looks, by ``looker``. Needs a running loop."""

    def __init__(self, settings: Settings, clock: Clock, on_fatal: Callable[[BaseException], None]) -> None:
        """Build the cluster. Raises ConfigError if ``data`` cannot be used.

        ``on_fatal`` is called once the cluster cannot go on.
        """
        self._settings = settings
        region = settings.arn_region
        self._storage = MemoryStorage() if settings.data is None else DiskStorage(settings.data)
        self._coordination = MemoryCoordination(self._storage.records)
        store = self._storage.store
        core = NodeCore(NodeConfig(NODE, region, CLUSTER, LOG_RETAINED_BYTES, VERSION), store)
        self.node = NodeDriver(core, NoMetrics(), lambda pull: None, on_fatal, clock=clock)
        self._links = LocalLinks(self.node)
        config = CoreConfig(MANAGER, secrets.randbits(SESSION_BITS), region)
        self.manager = ManagerDriver(config, CLUSTER, self._coordination, self._links, clock=clock)
        self.manager.on_fatal = lambda: on_fatal(RuntimeError("the manager's driver has failed"))
        self.manager.on_event = self._log
        access = AccessControl(region, settings.account_id, enforced=False, ignores_policies=True)
        self.queues = Queues(
            self.manager,
            self._coordination,
            access,
            settings.home if settings.separate_regions else None,
            joined(settings.queues).template,
        )
        self.queues.search_history = partial(search_step, self.manager.core, _OwnLogs(self.node))
        sqs = SqsConfig(purge_interval_seconds=0)
        self.sqs = SqsEndpoint(self.queues, sqs, sibling=SnsApi(self.queues, regional=settings.separate_regions))
        self.looker = Browser(self.manager, self._coordination, access, core)
        self.browser = SqsEndpoint(self.looker, sqs)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, port: int = 0) -> None:
        """Returns once the declared queues and topics exist. Raises ConfigError if they cannot.

        To a database's outbox, it is the same cluster whenever it is started on this port.
        """
        config = self.node.core.config
        incarnation = self._storage.store.identity.incarnation
        node = NodeRecord(node=NODE, region=config.region, address=NODE, incarnation=incarnation)
        version = ClusterVersion(version=NEWEST, cluster_id=zlib.crc32(repr((port, self._settings.home)).encode()))
        puts = [Put(node_key(NODE), encode_record(node)), Put(CLUSTER_VERSION_KEY, encode_record(version))]
        self._storage.records.transact(Transaction([], [*puts]))
        await self._coordination.start()
        self.manager.start()
        await self._links.connected.wait()
        work = (run_redrives(self.queues), finish_deletions(self.queues), run_replays(self.queues, _OwnLogs(self.node)))
        chores = (run_keepers(self.queues), self.queues.consumers.keep_tidy(()))
        self._tasks = [asyncio.create_task(one) for one in (*work, *chores)]
        await self._create_declared()

    async def _create_declared(self) -> None:
        await create_declared(self.queues, self._settings.queues)
        await create_topics(self.sqs, self.queues, self._settings.queues)

    def _log(self, event: Event) -> None:
        """Queues may ask for shadows that they cannot have here. That is no news."""
        if not isinstance(event, ReplicasMissing):
            log_event(event, self.manager.key_prefix)

    async def notice_time(self) -> None:
        """To be called after the clock was put forward."""
        self.manager.enter()
        await self.node.write_finished()

    async def reset(self) -> None:
        """Deletes all topics, so that no copy arrives later, and then all queues. Declared ones are made again."""
        found = filter(None, map(self.manager.directory.queue, self.queues.queue_names()))
        for queue in sorted(found, key=lambda queue: not is_topic(queue.name)):
            with contextlib.suppress(NoSuchQueueError):  # a client has just deleted it
                await self.queues.delete_queue(queue, INTERNAL)
        await self._create_declared()

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.manager.close()
        await self.node.stop()
        await self._coordination.close()
        self._storage.close()


class NoMetrics:
    """Implements shadow_nodes.group_commit_driver.Metrics: nobody reads them here."""

    def __init__(self) -> None:
        self.sends: Counter[type[ToManager]] = Counter()
        self.frames_in = 0
        self.frames_out = 0

    def written(self, writes: list[ShardWrite], seconds: float, *, inline: bool) -> None:
        """Counts nothing."""


class _OwnLogs:
    """Answers what a manager would ask a node over HTTP, for the replay of a topic and the inquiries of relays."""

    def __init__(self, node: NodeDriver) -> None:
        self._node = node

    async def ask(
        self,
        address: str,
        method: str,
        path: str,
        timeout_s: float,
        *,
        body: bytes = b"",
        query: Mapping[str, str] | None = None,
    ) -> tuple[int, bytes]:
        (shard, _, route), asked, core = path.removeprefix("/replica/").rpartition("/"), query or {}, self._node.core
        if shard not in core.replicas:
            return 404, b""
        if route == "search":
            steps = history.search(replica := core.replicas[shard], decode_msgpack(body, Search))
            finds = self._node.query(lambda: [one for found, _ in steps for one in found])
            return (503, b"") if finds is None else (200, encode(Searched(finds, 0, core.horizon_ms(replica))))
        if "hold" in asked:
            reader, after_seq, lease_ms = (int(asked[name]) for name in ("hold", "held_after", "lease_ms"))
            core.holds.take(shard, reader, after_seq, lease_ms, self._node.now().clock_ms)
        page = self._node.query(core.page_for, shard, int(asked["after"]), int(asked["since_ms"]) or None)
        return (404, b"") if page is None else (200, encode_page(page))
