"""A node's HTTP server: links of managers, copies for other nodes, and pages for operators, all on one port.

Model: aiohttp accepts connections, the NodeDriver runs the core.
Invariant: if the cluster has a secret, requests without it get only ``OPEN_PATHS``.
"""

import asyncio
import itertools
import logging
import secrets
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import msgspec
from aiohttp import web
from prometheus_client import generate_latest

from shadow_nodes.capacity.copy_limits import CopyRoom, RateLimit
from shadow_nodes.capacity.disk_and_cpu_meter import (
    LOAD_INTERVAL_SECONDS,
    DiskSpace,
    LoadMeter,
    short_of_memory,
    space_of_database,
    space_of_directory,
)
from shadow_nodes.capacity.memory_limits import MemoryLimits
from shadow_nodes.capacity.memory_pressure import SCARCE_INTERVAL_SECONDS, MemoryMeter
from shadow_nodes.config import COPY_BYTES_PER_SECOND_DEFAULT, NodeSettings
from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.core.pending_output import LinkId
from shadow_nodes.core.replica_answers import inspect
from shadow_nodes.core.replica_catch_up import Pull
from shadow_nodes.core.store_interface import Store
from shadow_nodes.credentials import Credentials
from shadow_nodes.group_commit_driver import NodeDriver
from shadow_nodes.health import NodeHealth
from shadow_nodes.history_retention import HistoryRetention
from shadow_nodes.joining import Joining
from shadow_nodes.metrics import NodeMetrics
from shadow_nodes.scrubber import Scrubber
from shadow_nodes.store_choice import with_encryption
from shadow_nodes.transfer.catch_up_download import CatchUp
from shadow_nodes.transfer.catch_up_routes import ReplicaRoutes
from shadow_nodes.transfer.record_repair import RecordRepair
from shadow_nodes.transfer.recovery_routes import RecoveryRoutes
from shadow_nodes.transfer.restore_routes import RestoreRoutes
from shadowq.net.certificates import is_operators
from shadowq.net.frame_writer import FrameWriter
from shadowq.net.health import HealthListener, health_answer
from shadowq.net.link_listener import BoundedRunner
from shadowq.net.link_socket import LinkSocket, accept_link
from shadowq.net.name_resolution import Resolver
from shadowq.net.peer_http import PeerHttp
from shadowq.net.watched_files import WatchedFiles
from shadowq.now import utc_text
from shadowq.protocol.addresses import Address
from shadowq.protocol.errors import ConfigError, DamagedError, ProtocolError
from shadowq.protocol.ids import SESSION_BITS
from shadowq.protocol.joining import IDENTITY_PATH, Announcement, Identity
from shadowq.protocol.limits import LOG_RETAINED_BYTES_DEFAULT, SILENCE_BOUND_MS
from shadowq.protocol.node_messages import Hello, ToManager, ToNode, decode_to_node, encode_frame
from shadowq.runtime.background_tasks import BackgroundTasks
from shadowq.runtime.slices import one_by_one
from shadowq.version import VERSION

OPEN_PATHS = frozenset({"/healthz", "/readyz", "/metrics"})
PROBE_SECONDS = 5.0
"""A link that was idle for this long is probed. It is closed if there is no answer in half that time."""
CHECKPOINT_SECONDS, CHECKPOINT_SHARDS_MAX = 5.0, 5
"""So often, so many shards that have changed get a checkpoint: it gives each message a checksum of its own.
In PostgreSQL all of them do, since the view ``jobs`` shows their rows."""

assert PROBE_SECONDS * 1000 > SILENCE_BOUND_MS, "a frozen manager must be reported as silent before its link is closed"

log = logging.getLogger(__name__)


class NodeServer:
    """``files``: those of secrets and certificates are added, and read again when they change.

    ``replaced``: why a damaged store was replaced; "" if it was not.

    ``on_fatal`` must end the process.
    """

    def __init__(
        self,
        settings: NodeSettings,
        files: WatchedFiles,
        store: Store,
        on_fatal: Callable[[BaseException], None],
        replaced: str = "",
    ) -> None:
        """Loads all replicas. Raises CorruptError, UnreadableError, OSError, ConfigError."""
        self.settings = settings
        self.metrics = NodeMetrics()
        self.metrics.database_server = lambda: store.database_server
        self._replaced = replaced
        self.files = files
        self._credentials = Credentials(settings, files)
        self.metrics.registry.register(self._credentials.certificates)
        self.metrics.registry.register(files)
        self._on_fatal = on_fatal
        self.memory = MemoryMeter(MemoryLimits(settings.memory_max))
        self._encrypted = with_encryption(store, settings.encryption_key_file, files)
        self.core = NodeCore(
            NodeConfig(
                settings.node,
                settings.region,
                settings.cluster,
                settings.log_retained_bytes or LOG_RETAINED_BYTES_DEFAULT,
                VERSION,
                encrypts=self._encrypted is not None,
                history_ms=1000 * settings.log_retained_s,
                copies_history=True,
            ),
            self._encrypted or store,
        )
        self._running = AsyncExitStack()
        """What ``stop`` ends before the listeners and the store, last first."""
        self._listener: BoundedRunner | None = None
        self._link_ids = itertools.count(1)
        self._meter = LoadMeter(self._disk_space, lambda: self.driver.all_writes_seconds)
        self._rows_saved_s = 0.0
        self._unmeasured_bytes = 0
        self._load_timer: asyncio.TimerHandle | None = None
        self._health_listener: HealthListener | None = None
        self._process_id = secrets.randbits(SESSION_BITS)
        self.joining: Joining | None = None
        self.port = 0
        self.health_port = 0

    async def start(self) -> None:
        """Begins to listen. Raises OSError if the address cannot be used, ConfigError for the one of health-listen."""
        self.driver = self._make_driver()
        self._running.push_async_callback(self.driver.stop)
        self._resolver = Resolver(tuple(map(str, self.settings.dns_server)))
        self._running.push_async_callback(self._resolver.close)
        self.health = NodeHealth(self.driver)
        copy_room = CopyRoom(self._writable_space)
        self._catch_up = CatchUp(
            self.driver,
            self.metrics,
            copy_room,
            secret=self._credentials.secret,
            tls=self._credentials.client_tls,
            resolver=self._resolver,
            rate_limit=RateLimit(self.settings.copy_bytes_per_second or COPY_BYTES_PER_SECOND_DEFAULT),
            limits_log=self.settings.copy_bytes_per_second is not None,
        )
        self._running.push_async_callback(self._catch_up.close)
        peers = PeerHttp(self._resolver, self._credentials.secret, self._credentials.client_tls)
        self._repair = RecordRepair(self.driver, peers)
        self._running.push_async_callback(self._repair.close)
        self._running.callback(self._stop_measuring)
        self._set_gauges()
        self._measure()
        app = web.Application(middlewares=[self._authorize])
        app.router.add_get("/link", self._link)
        app.router.add_get("/healthz", self._healthz)
        app.router.add_get("/readyz", self._readyz)
        app.router.add_get("/metrics", self._metrics_page)
        app.router.add_get("/inspect", self._inspect)
        app.router.add_get(IDENTITY_PATH, self._identity_page)
        ReplicaRoutes(self.driver).add_to(app)
        self._repair.add_to(app)
        self.scrubber = Scrubber(self.driver, self.settings, self._encrypted, self.files)
        self.scrubber.add_to(app, self.metrics)
        tasks = BackgroundTasks(log, "a background task has failed")
        self._running.push_async_callback(tasks.cancel)
        tasks.start(self.scrubber.run())
        retention = HistoryRetention(self.driver, self.settings, peers, self._disk_space)
        retention.add_to(app)
        self.metrics.registry.register(retention)
        retention.start()
        tasks.start(retention.run())
        tasks.start(retention.copy_missing())
        RecoveryRoutes(self.driver).add_to(app)
        RestoreRoutes(self.driver, copy_room).add_to(app)
        self._listener = BoundedRunner(app, self._credentials.is_member)
        host, port = self.settings.listen
        self.port = await self._listener.start(host, port, self._credentials.server_tls, self.settings.tls_mode)
        await self._listen_for_health()
        self.health.serving = True
        tasks.start(self.files.watch())
        if self.settings.join:
            managers = tuple(map(str, self.settings.join))
            self.joining = Joining(self._announcement, managers, peers)
            tasks.start(self.joining.run())
        self._running.callback(setattr, self.health, "serving", False)

    async def stop(self) -> None:
        """Ends links and copies, waits for the present write, closes the store."""
        await self._running.aclose()
        if self._listener is not None:
            await self._listener.stop()
        await asyncio.to_thread(self.core.store.close)
        if self._health_listener is not None:
            await self._health_listener.stop()

    def _make_driver(self) -> NodeDriver:
        if self.settings.trace_endpoint is None:
            return NodeDriver(self.core, self.metrics, self._pull, self._on_fatal)
        from shadow_nodes.traced_driver import TracedDriver  # noqa: PLC0415 - OpenTelemetry is an extra

        return TracedDriver(self.settings, self.core, self.metrics, self._pull, self._on_fatal)

    async def _listen_for_health(self) -> None:
        address = self.settings.health_listen
        if address is None:
            return
        self._health_listener = HealthListener(self.health)
        try:
            self.health_port = await self._health_listener.start(address)
        except OSError as error:
            raise ConfigError(f"health-listen: cannot listen on {address}: {error.strerror or error}") from error

    # --- links -----------------------------------------------------------------------------------------------------

    async def _link(self, request: web.Request) -> web.StreamResponse:
        return await accept_link(request, self._serve, ping_after_s=PROBE_SECONDS)

    async def _serve(self, socket: LinkSocket, greeting: bytes) -> None:
        """Raises ProtocolError."""
        driver, link = self.driver, next(self._link_ids)
        messages: list[ToNode] = decode_to_node(greeting)
        hello = messages[0] if messages else None
        if not isinstance(hello, Hello):
            raise ProtocolError(f"began with {type(hello).__name__}, not with Hello")
        writer: FrameWriter[ToManager] = FrameWriter(socket, encode_frame)
        extra = {"link": link, "manager": hello.manager}
        driver.connected(link, hello, writer)
        log.info("manager %s is connected", hello.manager, extra=extra)
        try:
            if len(messages) > 1:
                driver.step(link, messages[1:])
            socket.on_progress = lambda: driver.step(link, [])
            await socket.read(lambda frame: self._take_frame(link, frame))
        finally:
            driver.disconnected(link)
            log.info(
                "manager %s has disconnected: %s",
                hello.manager,
                writer.broken or socket.ended or "refused",
                extra=extra,
            )

    # --- for operators ---------------------------------------------------------------------------------------------

    @web.middleware
    async def _authorize(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        is_open = request.path in OPEN_PATHS and not is_operators(request.get_extra_info("peercert"))
        if not is_open and not self._credentials.is_member(request):
            log.info("a request lacks the cluster's secret: %.200s", request.path, extra={"client": request.remote})
            raise web.HTTPUnauthorized(text="this node needs the cluster's secret, which the request lacks\n")
        try:
            return await handler(request)
        except ProtocolError as error:
            raise web.HTTPBadRequest(text=f"{error}\n") from None
        except DamagedError as error:
            raise web.HTTPServiceUnavailable(text=f"{error}\n") from None

    async def _healthz(self, _: web.Request) -> web.Response:
        problem = self.health.not_alive()
        return web.json_response(
            status=503 if problem else 200,
            data={
                "status": problem or "ok",
                "version": VERSION,
                "node": self.settings.node,
                "region": self.settings.region,
                "cluster": self.settings.cluster,
                "incarnation": self.core.store.identity.incarnation,
                "store_replaced": self._replaced or None,
                "joined": None if self.joining is None else self.joining.accepted,
                "shards": len(self.core.replicas),
                "quarantined": self.core.census.quarantined,
                "links": self.driver.links,
                "write_ms_smoothed": round(self.driver.write_scheduler.smoothed_seconds * 1000, 3),
                "writes_inline": self.driver.write_scheduler.inline,
            },
        )

    def _identity(self) -> Identity:
        settings = self.settings
        return Identity(
            node=settings.node,
            region=settings.region,
            cluster=settings.cluster,
            incarnation=self.core.store.identity.incarnation,
            process_id=self._process_id,
            encrypts=self._encrypted is not None,
            standing=self.core.store.identity.standing,
            has_logs=self.core.has_logs,
            shards_version=self.core.census.version,
        )

    def _announcement(self) -> Announcement:
        address = self.settings.advertise or Address(self.settings.listen.host, self.port)
        return Announcement(identity=self._identity(), address=str(address))

    async def _identity_page(self, _: web.Request) -> web.Response:
        """Needs the secret, so a response proves to the manager that it has the same secret as the node."""
        return web.Response(body=msgspec.json.encode(self._identity()), content_type="application/json")

    async def _readyz(self, _: web.Request) -> web.Response:
        return health_answer("ready", self.health.not_ready())

    async def _metrics_page(self, _: web.Request) -> web.Response:
        return web.Response(body=generate_latest(self.metrics.registry), content_type="text/plain", charset="utf-8")

    async def _inspect(self, request: web.Request) -> web.Response:
        digest = request.query.get("digest") == "1"
        replicas = (self.core.replicas.get(shard) async for shard in one_by_one(list(self.core.replicas)))
        shards = [_named(inspect(replica, digest)) async for replica in replicas if replica is not None]
        body = msgspec.json.encode({"incarnation": self.core.store.identity.incarnation, "shards": shards})
        return web.Response(body=body, content_type="application/json")

    def _set_gauges(self) -> None:
        core, driver, memory, metrics = self.core, self.driver, self.memory, self.metrics
        metrics.memory_limit = lambda: memory.limit and (memory.limit.name, memory.limit.total_bytes)
        text = "Messages of asynchronous queues lost in a failover"
        metrics.add_counter("shadowq_node_messages_lost", text, lambda: core.losses.lost)
        text = "Messages of asynchronous queues possibly lost"
        metrics.add_counter("shadowq_node_messages_in_doubt", text, lambda: core.losses.in_doubt)
        metrics.add_gauge("shadowq_node_links", "Managers connected", lambda: driver.links)
        metrics.add_gauge("shadowq_node_shards", "Replicas on this node", lambda: len(core.replicas))
        text = "Replicas excluded from replication: /inspect says why"
        metrics.add_gauge("shadowq_node_quarantined", text, lambda: len(core.census.quarantined))
        text = "Bytes of the store on disk"
        metrics.add_gauge("shadowq_node_store_bytes", text, core.store.size_bytes)
        text = "1: a corrupt store was replaced at startup"
        metrics.add_gauge("shadowq_node_store_replaced", text, lambda: bool(self._replaced))
        text = "1: writes run on the event loop; 0: in a thread"
        metrics.add_gauge("shadowq_node_writes_inline", text, lambda: driver.write_scheduler.inline)
        text = "DNS records in use past their TTL"
        metrics.add_gauge("shadowq_node_dns_stale", text, lambda: self._resolver.stale)
        text = "Fraction of the data disk that is free"
        metrics.add_gauge("shadowq_node_disk_free_ratio", text, lambda: core.room.load.disk_free)
        text = "0: the disk is nearly full, sends are refused"
        metrics.add_gauge("shadowq_node_disk_has_room", text, lambda: core.room.load.disk_has_room)
        text = "0: the memory is nearly full, sends are refused"
        metrics.add_gauge("shadowq_node_memory_has_room", text, lambda: core.room.memory.has_room)
        text = "Memory headroom until sends are refused"
        metrics.add_gauge("shadowq_node_memory_spare_bytes", text, lambda: core.room.memory.spare_bytes)
        metrics.add_gauge(
            "shadowq_node_contents_bytes", "Message payloads in memory", lambda: core.census.contents_bytes
        )
        text = "1: the disk is full, and a write waits for free space"
        metrics.add_gauge("shadowq_node_disk_full", text, lambda: core.out_of_room)

    def _take_frame(self, link: LinkId, frame: bytes) -> None:
        self.driver.step(link, decode_to_node(frame))
        if self.core.checked.damage:  # managers ping several times a second
            self._repair.start_rounds()
        self._unmeasured_bytes += len(frame)
        disk_may_be_low = self._unmeasured_bytes > self._meter.unmeasured_bytes_max
        if disk_may_be_low or self.core.room.memory.may_have_ended(self._unmeasured_bytes):
            self._measure()

    def _stop_measuring(self) -> None:
        if self._load_timer is not None:
            self._load_timer.cancel()

    def _measure(self) -> None:
        self._stop_measuring()
        self._unmeasured_bytes = 0
        self.driver.guard(self._measure_now)
        interval_s = SCARCE_INTERVAL_SECONDS if self.core.room.memory.scarce else LOAD_INTERVAL_SECONDS
        self._load_timer = asyncio.get_running_loop().call_later(interval_s, self._measure)

    def _measure_now(self) -> None:
        self._log_losses()
        had_room = self.core.room.load.disk_has_room
        load = self._meter.measure(len(self.core.replicas), self.core.store.reusable_bytes())
        if load.has_room:
            self.core.store.make_reserve()
        if load.has_room != had_room:
            state = (
                "the disk has free space again" if load.has_room else "the disk is nearly full: sends may be refused"
            )
            log.warning("%s; %d bytes are free", state, load.disk_free_bytes)
        memory = self.memory.measure(self.core.census.contents_bytes)
        if memory.has_room != self.core.room.memory.has_room:
            state = (
                "enough memory is free again" if memory.has_room else "the memory is nearly full: sends may be refused"
            )
            log.warning("%s; the limit is %s", state, self.memory.limit)
        self.core.room.measured(load if memory.has_room else short_of_memory(load), memory)
        if time.monotonic() - self._rows_saved_s >= CHECKPOINT_SECONDS:
            self._rows_saved_s = time.monotonic()
            is_embedded = self.settings.store is None
            self.core.room.checkpoint_changed(CHECKPOINT_SHARDS_MAX if is_embedded else len(self.core.replicas))
        self.driver.wake()

    def _log_losses(self) -> None:
        while self.core.losses.unreported:
            loss = self.core.losses.unreported.popleft()
            log.error(
                "asynchronous queue %s %s lost %d messages at a takeover; they were sent from %s to %s",
                loss.queue,
                "may have" if loss.in_doubt else "has",
                loss.messages,
                utc_text(loss.first_ms),
                utc_text(loss.last_ms),
                extra={"shard": loss.shard},
            )

    def _disk_space(self) -> DiskSpace:
        if self.settings.store is None:
            return space_of_directory(self.settings.data)
        return space_of_database(self.core.store.size_bytes(), self.settings.store_bytes_max)

    def _writable_space(self) -> DiskSpace:
        disk = self._disk_space()
        return DiskSpace(disk.free + self.core.store.reusable_bytes(), disk.total)

    def _pull(self, pull: Pull) -> None:
        self._catch_up.start(pull)


def _named(value: msgspec.Struct) -> dict[str, object]:
    """A struct as a JSON object with field names, for people. Between processes it is an array."""
    return {
        name: _named(item) if isinstance(item := getattr(value, name), msgspec.Struct) else item
        for name in value.__struct_fields__
    }
