"""Creates the parts of a manager and connects them: coordination, links, core, queue service, front ends, admin API."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.encrypted_etcd import EncryptedEtcd
from distribution_manager.access.key_cache import KeyRing
from distribution_manager.access.key_sources import KeysFile, make_key_ring, read_cipher
from distribution_manager.access.oidc_issuers import Issuers
from distribution_manager.access.principals import Principal
from distribution_manager.access.temporary_credentials import RoleSessions
from distribution_manager.admin.access_keys import AccessKeysApi
from distribution_manager.admin.api import AdminApi
from distribution_manager.admin.cluster.encryption_api import EncryptionApi
from distribution_manager.admin.cluster.incomplete_stores import judge_incomplete_stores
from distribution_manager.admin.cluster.node_registry import VERSION_POLL_SECONDS, Nodes
from distribution_manager.admin.cluster.storage_api import StorageApi
from distribution_manager.admin.cluster.upgrade_api import UpgradeApi
from distribution_manager.admin.disasters.backup_api import BackupApi
from distribution_manager.admin.disasters.recovery import RecoveryApi
from distribution_manager.admin.disasters.restore import RestoreApi
from distribution_manager.admin.disasters.salvage import SalvageApi
from distribution_manager.admin.handlers import AdminContext
from distribution_manager.admin.monitoring.activity import ActivityApi
from distribution_manager.admin.monitoring.backup_record import BackupRecordApi
from distribution_manager.admin.monitoring.checkup_api import CheckupApi
from distribution_manager.admin.monitoring.consumers_api import ConsumersApi
from distribution_manager.admin.monitoring.drills_api import DrillsApi
from distribution_manager.admin.monitoring.metrics import Metrics
from distribution_manager.admin.monitoring.readiness import ManagerHealth
from distribution_manager.admin.monitoring.relay_metrics import RelayMetrics
from distribution_manager.admin.monitoring.requests_api import RequestsApi
from distribution_manager.admin.monitoring.usage_api import UsageApi
from distribution_manager.admin.operation_log.log_reader import search_step
from distribution_manager.admin.operation_log.subscription_replays import run_replays
from distribution_manager.admin.outage_deadlines import HeardPeers
from distribution_manager.admin.queues.queue_settings import QueueSettingsApi
from distribution_manager.admin.queues.queues_api import QueuesApi
from distribution_manager.admin.replica_inspector import Inspector
from distribution_manager.config import ManagerConfig
from distribution_manager.console.server import Console
from distribution_manager.coordination.etcd import EtcdCoordination
from distribution_manager.coordination.etcd_settings import EtcdSettings
from distribution_manager.core.etcd.records import ManagerRecord, encode_record, manager_key
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.core.events import Event, ReachChanged
from distribution_manager.core.load.learned_forecast import Network
from distribution_manager.core.load.load_signals import SignalTiming, Thresholds
from distribution_manager.core.manager import CoreConfig
from distribution_manager.core.moves.promotion_config import PromotionConfig
from distribution_manager.driver import ManagerDriver
from distribution_manager.frontends.calls.callers import Gate
from distribution_manager.frontends.grpc.load_reports import LoadMeter
from distribution_manager.frontends.grpc.server import GrpcServer
from distribution_manager.frontends.http.application import ConnectionBounds
from distribution_manager.frontends.http.handshakes import admit_handshake
from distribution_manager.frontends.http.listener import BACKLOG, Listener
from distribution_manager.frontends.http.server import HttpServer
from distribution_manager.frontends.sns.api import SnsApi
from distribution_manager.frontends.sqs.authenticator import SignatureAuthenticator
from distribution_manager.frontends.sqs.config import SqsConfig
from distribution_manager.frontends.sqs.handler import SqsEndpoint
from distribution_manager.frontends.sqs.web_identity import WebIdentity
from distribution_manager.frontends.websocket import WebSocketServer
from distribution_manager.links.settings import LinkSettings
from distribution_manager.links.web_sockets import WebSocketLinks
from distribution_manager.request_log import RequestLog
from distribution_manager.service.interrupted_deletions import finish_deletions
from distribution_manager.service.keepers import run_keepers
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.redrive_runner import run_redrives
from distribution_manager.usage.last_use import LastUse
from distribution_manager.usage.ledger import Ledger
from distribution_manager.usage.recorder import Recorder
from shadowq.admin.status import EtcdState
from shadowq.net.certificates import Certificates, client_tls, server_tls
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.net.health import HealthListener
from shadowq.net.link_listener import BoundedRunner
from shadowq.net.name_resolution import Resolver
from shadowq.net.optional_tls import ALLOW
from shadowq.net.peer_http import PeerHttp
from shadowq.net.watched_files import WatchedFiles
from shadowq.protocol.addresses import Address
from shadowq.protocol.bridging import REQUEST_BYTES_MAX
from shadowq.protocol.errors import ConfigError, OutcomeUnknownError, RejectedError
from shadowq.protocol.ids import SESSION_BITS
from shadowq.runtime.background_tasks import BackgroundTasks
from shadowq.runtime.gc_pauses import GcPauses
from shadowq.runtime.open_files import allow_open_files, connections_that_fit, preallocate_descriptors
from shadowq.runtime.watchdog import feed_watchdog
from shadowq.settings import variable
from shadowq.version import VERSION

if TYPE_CHECKING:
    from distribution_manager.manager_tracing import ManagerTracing

log = logging.getLogger(__name__)

REGISTRATION_SECONDS = 0.2
"""How often a failed registration is repeated."""
REGISTRATION_LOOK_SECONDS = 2.0
"""How often this manager checks that it is still in the registry."""
SHUTDOWN_SECONDS_MAX = 2.0
"""How long a manager that stops waits for the answers to its clients' open calls."""
KEY_CHECK_SECONDS_MAX = 2.0
RELEASE_POLL_SECONDS = 0.01
RELEASE_POLLS_MAX = 100
COMMIT_POLLS_MAX = 500


@dataclass
class Manager:
    """A running manager. ``start`` raises ConfigError, and OSError if an address cannot be used."""

    config: ManagerConfig
    files: WatchedFiles = field(default_factory=WatchedFiles)
    """The files of secrets, certificates and keys. Each is read again when it changes."""
    process_id: int = field(default_factory=lambda: int.from_bytes(os.urandom(8)) >> (64 - SESSION_BITS))

    async def start(self) -> None:
        config = self.config
        secret = ClusterSecret()
        if config.secret_file is not None:
            self.files.add("secret-file", partial(secret.load, config.secret_file), config.secret_file)
        self.certificates = Certificates(self.files)
        link_settings = self._link_settings(secret)
        resolver = Resolver(tuple(map(str, config.dns_server)))
        self.links = WebSocketLinks(link_settings, resolver)
        self.coordination = EtcdCoordination(
            _etcd_settings(config),
            lambda: self._core.env.idleness.is_idle,
            lambda: bool(self.driver.outdated_etcd),
        )
        self.records = EncryptedEtcd(self.coordination, read_cipher(config))
        self._watch_etcd_credentials()
        self._tracing = _tracing(config)
        self._request_log = RequestLog(config.log_requests)
        make_driver = ManagerDriver if self._tracing is None else self._tracing.driver
        self.driver = make_driver(
            CoreConfig(
                config.name,
                self.process_id,
                config.region,
                _promotion(config),
                config.heal_after_s * 1000,
                config.share_port,
                config.balance_after_s * 1000,
            ),
            config.cluster,
            self.records,
            self.links,
        )
        self._core = self.driver.core
        self.records.env = self._core.env
        self._core.env.all_owners.default_shard_bytes_max = config.default_max_bytes_per_shard
        self._core.etcd_split.has_foreign_endpoint = lambda: bool(self.coordination.foreign_endpoints)
        self.peers = PeerHttp(resolver, secret, link_settings.client_tls)
        heard_peers = HeardPeers(self._core, resolver, secret, link_settings.client_tls)
        self.nodes = Nodes(self.driver, self.records, self.peers, config.cluster, list(map(str, config.nodes)))
        access = AccessControl(
            config.arn_region, config.account_id, enforced=config.require_auth, behind_proxy=config.behind_tls_proxy
        )
        self.queues = QueueService(self.driver, self.records, access)
        self.queues.consumers.window_s, self.queues.plain_records = config.consumer_window_s, self.records.plain
        self.queues.search_history = partial(search_step, self._core, heard_peers)
        self._core.env.observers.on_dead_letters = self.queues.consumers.count_dead_letters
        self.metrics = Metrics(self.driver)
        text = "Copies and completion events that their queue did not get: the log says why"
        self.metrics.add_counter(
            "shadowq_undeliverable_copies", text, lambda: self._core.env.observers.undeliverable_copies
        )
        self.metrics.add_gauge(
            "shadowq_dns_stale",
            "DNS records in use past their TTL",
            lambda: resolver.stale + self.coordination.resolver.stale,
        )
        self.metrics.add_gauge("shadowq_etcd_up", "1: etcd is reachable", lambda: self.coordination.healthy)
        self.metrics.add_gauge("shadowq_etcd_split", "1: a second etcd cluster is detected", self._sees_two_etcds)
        self.metrics.registry.register(self.certificates)
        self.metrics.registry.register(self.files)
        self.metrics.registry.register(RelayMetrics(self.queues.relay_reports))
        self.health = ManagerHealth(self._core, len(config.nodes))
        text = "1: this manager cannot reach a majority, and is not ready"
        self.metrics.add_gauge("shadowq_cut_off", text, lambda: bool(self.health.cut_off()))
        context = AdminContext(self.driver, self.queues, heard_peers, Inspector(self.driver))
        self.admin = AdminApi(context, self.metrics, secret, self._etcd_state, self.health)
        self._tasks = BackgroundTasks(log, "a background task failed and has ended: restart this manager")
        self._start_usage()
        self._backups = BackupRecordApi(self.coordination.beside("backups"), config.backup_age_max_s, self._unix_ms)
        self._backups.add_metrics(self.metrics)
        self.keys_file = None if config.keys_file is None else KeysFile(config.keys_file, self.files)
        await self._listen_for_health()
        await self._listen_for_console(await self._listen_for_links(context), secret)
        await self._listen_for_clients(self._web_identity(secret))
        await self._join_cluster(context)

    async def _join_cluster(self, context: AdminContext) -> None:
        config = self.config
        await self.coordination.start()
        await self._check_keys()
        self.coordination.on_session(lambda lease: self._tasks.start(self._register(lease)))
        self.driver.on_event = partial(self._note_event, self.driver.on_event)
        self.driver.start()
        self._tasks.start(self._stay_registered())
        self._tasks.start(self.files.watch())
        self._tasks.start(self._backups.keep_reading())
        self._tasks.start(self._begin_work(UpgradeApi(context)))
        self._tasks.start(self.queues.consumers.keep_tidy(self.driver.directory.managers))
        for address in config.nodes:
            self._tasks.start(self.nodes.introduce(str(address)))
        if config.share_port:
            self._tasks.start(self._take_clients_when_ready())
            if systemd := variable("NOTIFY_SOCKET"):
                self._tasks.start(feed_watchdog(systemd, self._has_twin))

    async def _wait_until_version_fits(self) -> bool:
        """Wait until etcd is read, and the cluster is not too old (core/upgrade.py). Return whether it was at first."""
        was_too_old = False
        while not self._core.directory.synchronized or self._core.upgrade.refusal:
            was_too_old = self._core.directory.synchronized
            await asyncio.sleep(VERSION_POLL_SECONDS)
        await self.nodes.wait_for_first_join()
        return was_too_old

    async def _begin_work(self, upgrade: UpgradeApi) -> None:
        """Start the tasks that change the cluster by themselves."""
        if await self._wait_until_version_fits():
            log.info("the cluster is raised to version %d", self._core.env.version)
            self._tasks.start(upgrade.raise_idle_shards())
        self._tasks.start(judge_incomplete_stores(self._core.env, self.peers, self.config.cluster))
        self._tasks.start(run_redrives(self.queues))
        self._tasks.start(run_replays(self.queues, self.peers))
        self._tasks.start(finish_deletions(self.queues))
        self._tasks.start(run_keepers(self.queues))

    def _has_twin(self) -> bool:
        """Whether another manager may share the port. If so, a hang must end in a kill, because probes can miss it."""
        name, region = self.config.name, self.config.region
        return any(one.region == region and one.manager != name for one in self.driver.directory.managers.values())

    async def _check_keys(self) -> None:
        """Raises ConfigError. Without etcd the start goes on, and the check comes with etcd's first answer."""
        try:
            async with asyncio.timeout(KEY_CHECK_SECONDS_MAX):
                await self.records.check_keys()
        except RejectedError, TimeoutError:
            log.info("etcd has not answered yet: key-encryption-file is checked when it does")
        except ConfigError:
            await self.coordination.close()
            raise

    def _note_event(self, log_event: Callable[[Event], None], event: Event) -> None:
        log_event(event)
        if isinstance(event, ReachChanged):
            self.clients.turn_away(on=bool(event.cut_off))

    async def _take_clients_when_ready(self) -> None:
        """No load balancer can keep clients away from one of the managers that share a port.

        A lone one does not wait: it serves the queues that it can, and tells other clients why it cannot.
        """
        health, directory = self.health, self.driver.directory
        while health.stopping or not directory.synchronized or (health.not_ready() and self._has_twin()):  # noqa: ASYNC110
            await asyncio.sleep(RELEASE_POLL_SECONDS)
        self._client_listener.start(BACKLOG)
        if self.config.grpc_listen is not None:
            await self._grpc.start(self.config.grpc_listen)

    async def stop(self) -> None:
        """Hands its shards to other managers, ends the clients' requests, and leaves the registry."""
        self.health.stopping = True
        await self._release_shards()
        self.driver.end_long_polls()
        self.links.listener.close()
        self._client_listener.close()
        shutdowns = [server.shutdown(SHUTDOWN_SECONDS_MAX) for server in self._stream_servers]
        await asyncio.gather(self.clients.shutdown(SHUTDOWN_SECONDS_MAX), *shutdowns, self._link_listener.stop())
        if self._console is not None:
            await self._console.stop()
        await self._tasks.cancel()
        await self.usage.close()
        await self.driver.close()
        await self.coordination.close()
        if self._tracing is not None:
            await self._tracing.close()
        if self._health_listener is not None:
            await self._health_listener.stop()

    def _unix_ms(self) -> int:
        """Return the Unix time as most nodes know it, so that a manager with a wrong clock counts in the right hour."""
        now, offset_ms = self.driver.now(), self._core.env.clock.confirmed_offset_ms()
        return now.clock_ms if offset_ms is None else now.monotonic_ms + offset_ms

    def _start_usage(self) -> None:
        etcd, core, unix_ms = self.coordination, self._core, self._unix_ms
        ledger = Ledger(etcd.beside("usage"))
        self.usage = Recorder(
            ledger,
            self.process_id,
            unix_ms,
            etcd.database_bytes,
            self.config.usage_etcd_bytes_max,
            is_time_confirmed=lambda: core.env.clock.confirmed_offset_ms() is not None,
        )
        self.usage.last_use = self._last_use = LastUse(etcd.beside("usage"), core.directory.access_keys)
        text = "1: usage cannot be saved, and waits in this manager's memory"
        self.metrics.add_gauge("shadowq_usage_unsaved", text, lambda: bool(self.usage.problem))
        self._tasks.start(self.usage.follow_clock())
        self._tasks.start(self.usage.keep_saving(lambda: len(core.directory.managers)))

    async def _release_shards(self) -> None:
        """Other managers take the shards while this one still serves, so that no operation waits for a takeover."""
        self.driver.enter()
        self._core.handoffs.release()
        await self._wait_for_commits()
        for _ in range(RELEASE_POLLS_MAX):
            if not self._core.ownership.owners or not self._core.env.links.managers:
                return
            await asyncio.sleep(RELEASE_POLL_SECONDS)

    async def _wait_for_commits(self) -> None:
        """Asynchronous queues have acknowledged sends that no quorum has yet, also those that nobody takes over now."""
        ahead = self._core.ownership.leaders()
        for _ in range(COMMIT_POLLS_MAX):
            ahead = [leader for leader in ahead if leader.is_ahead]
            if not ahead:
                return
            await asyncio.sleep(RELEASE_POLL_SECONDS)
        log.warning("%d shards of asynchronous queues have no quorum: their last sends may be lost", len(ahead))

    async def _listen_for_health(self) -> None:
        address = self.config.health_listen
        self._health_listener = None if address is None else HealthListener(self.health)
        if address is not None and self._health_listener is not None:
            with _named(address):
                await self._health_listener.start(address)

    async def _listen_for_links(self, context: AdminContext) -> web.Application:
        app = web.Application(client_max_size=REQUEST_BYTES_MAX)
        app.router.add_get("/link", self.links.listener.handle)
        activity = ActivityApi(context, self.usage.meter, self.admin.node_rows)
        consumers = ConsumersApi(context, self.config.no_consumer_after_s)
        patient = context._replace(peers=self.peers)  # waits for a peer even without its heartbeats
        cipher, etcd, backups = self.records.cipher, self.coordination, self._backups
        # A manager that checks no keys has its file for schedules only, and those that check them may lack it.
        key_cipher = cipher if self.config.require_auth else None
        self.admin.mount(
            app,
            activity,
            consumers,
            CheckupApi(
                context, self.metrics, etcd, self.usage, links=self.links, log=self._request_log, backups=backups
            ),
            backups,
            RequestsApi(context, self._request_log),
            self.nodes,
            UsageApi(self.usage),
            QueueSettingsApi(context),
            QueuesApi(context, activity, consumers),
            DrillsApi(etcd.beside("drills")),
            AccessKeysApi(self.driver, key_cipher, self.keys_file, self.queues.access.enforced, self._last_use),
            BackupApi(patient),
            RecoveryApi(context),
            StorageApi(context),
            EncryptionApi(self.records),
            SalvageApi(patient, self.nodes),
            RestoreApi(patient, cipher),
        )
        cert, key, ca = self.config.link_tls_cert, self.config.link_tls_key, self.config.link_tls_ca
        tls = None
        if cert is not None and key is not None and ca is not None:
            make = partial(server_tls, str(cert), str(key), str(ca))
            tls = self.certificates.add("link-tls-cert", make, cert, key, ca)
        self._link_listener = BoundedRunner(app, self.admin.operators.admit_connection)
        with _named(self.config.link_listen):
            await self._link_listener.start(*self.config.link_listen, tls, self.config.link_tls_mode)
        return app

    async def _listen_for_console(self, admin: web.Application, secret: ClusterSecret) -> None:
        self._console: Console | None = None
        if (address := self.config.console_listen) is not None:
            self._console = Console(self.config, self.driver, secret, admin)
            with _named(address):
                await self._console.start(address, self.certificates)

    def _web_identity(self, secret: ClusterSecret) -> WebIdentity | None:
        """Raises ConfigError."""
        if (path := self.config.roles_file) is None:
            return None
        sessions = RoleSessions(secret, Issuers(self._tasks), partial(make_key_ring, self.config))
        self.files.add("roles-file", partial(sessions.load, path), path)
        self.metrics.registry.register(sessions.issuers)
        self._tasks.start(sessions.issuers.keep_fresh())
        return WebIdentity(sessions, self.config.account_id)

    async def _listen_for_clients(self, sts: WebIdentity | None) -> None:
        config, keys = self.config, self._key_ring()
        regions, sessions = frozenset(config.signing_regions), None if sts is None else sts.sessions
        traced, spans = (None, None) if self._tracing is None else self._tracing.calls(self.metrics)
        endpoint = SqsEndpoint(
            self.queues,
            _sqs_config(config),
            None if keys is None else SignatureAuthenticator(keys, regions, sessions=sessions),
            sts=sts,
            sibling=SnsApi(self.queues),
            observe=self.metrics.observe_requests,
            request_log=self._request_log,
            traced=traced,
            meter=self.usage.meter,
        )
        ports = 1 + (config.grpc_listen is not None) + (config.websocket_listen is not None)
        bounds = ConnectionBounds(
            connections_that_fit(config.connections_max, ports),
            config.head_timeout_s,
            config.idle_timeout_s,
            unchecked_bytes_max=config.unchecked_bytes_max,
        )
        cert, key = config.tls_cert, config.tls_key
        tls = None
        if cert is not None and key is not None:
            tls = self.certificates.add("tls-cert", partial(server_tls, str(cert), str(key)), cert, key)
        self.clients = HttpServer(
            endpoint, bounds, behind_tls_proxy=config.behind_tls_proxy, not_ready=self.health.in_doubt
        )
        self.metrics.add_gauge("shadowq_client_connections", "Open connections", self.clients.count_connections)
        self._core.admission.connections_max = bounds.connections_max
        self.metrics.add_gauge("shadowq_client_connections_max", "Connection limit", lambda: bounds.connections_max)
        preallocate_descriptors(bounds.connections_max)
        self._client_listener = Listener(self.clients, tls, bounds.first_head_seconds, self.clients.free_connections)
        self._client_listener.on_hello = partial(admit_handshake, self.driver)
        self.clients.unopened = self._client_listener.unopened
        with _named(config.listen):
            await self._client_listener.bind(config.listen, shared=config.share_port)
            self.clients.set_socket_options(self._client_listener.sockets)
            if not config.share_port:
                self._client_listener.start(BACKLOG)
        gate = Gate(
            self.queues,
            Principal(config.account_id) if keys is None else keys,
            secure=tls is not None or config.behind_tls_proxy,
            observe=self.metrics.observe_requests,
            request_log=self._request_log,
            meter=self.usage.meter,
            spans=spans,
        )
        await self._listen_for_streams(gate, tls)

    async def _listen_for_streams(self, gate: Gate, tls: ssl.SSLContext | None) -> None:
        config = self.config
        self._stream_servers: list[GrpcServer | WebSocketServer] = []
        if config.grpc_listen is not None:
            load = LoadMeter(self.metrics.request_totals, lambda: self.driver.open_requests)
            grpc = self._grpc = GrpcServer(
                gate,
                self.clients.bounds.connections_max,
                self.health.starts_or_stops,
                load,
                cut_off=self.health.cut_off,
                in_doubt=self.health.in_doubt,
                shares_port=config.share_port,
            )
            if (cert := config.tls_cert) and (key := config.tls_key):
                self.files.add("tls-cert", partial(grpc.load_certificate, cert, key), cert, key)
            with _named(config.grpc_listen):
                grpc.check_port(config.grpc_listen)
                if not config.share_port:
                    await grpc.start(config.grpc_listen)
            self._stream_servers.append(grpc)
            self.metrics.add_gauge("shadowq_workers", "Connected workers", lambda: len(grpc.tasks.workers))
        if config.websocket_listen is not None:
            websocket = WebSocketServer(gate, self.clients.bounds.connections_max)
            with _named(config.websocket_listen):
                await websocket.start(config.websocket_listen, tls)
            self._stream_servers.append(websocket)

    def _watch_etcd_credentials(self) -> None:
        """Raises ConfigError."""
        config = self.config
        files = [path for path in (config.etcd_ca, config.etcd_cert, config.etcd_key) if path is not None]

        def load_certificates() -> None:
            client_tls(*map(str, files))  # a trial: gRPC takes broken files without a word
            self.certificates.loaded(*files[:2])
            self.coordination.connections.renew()

        def load_password() -> None:
            self.coordination.connections.use_password(config.etcd_password())

        if files:
            self.files.add("etcd-ca", load_certificates, *files)
        if config.etcd_password_file is not None:
            self.files.add("etcd-password-file", load_password, config.etcd_password_file)

    def _key_ring(self) -> KeyRing | None:
        """Raises ConfigError."""
        if not self.config.require_auth:
            return None
        find_record = self.driver.directory.access_key if self.keys_file is None else self.keys_file.find
        return make_key_ring(self.config, find_record)

    def _link_settings(self, secret: ClusterSecret) -> LinkSettings:
        """Raises ConfigError."""
        cert, key, ca = self.config.link_tls_cert, self.config.link_tls_key, self.config.link_tls_ca
        if cert is None or key is None or ca is None or self.config.link_tls_mode == ALLOW:
            return LinkSettings(secret=secret)
        tls = self.certificates.add("link-tls-cert", partial(client_tls, str(ca), str(cert), str(key)), cert, key, ca)
        return LinkSettings(secret=secret, client_tls=tls)

    # --- registry --------------------------------------------------------------------------------------------------

    async def _register(self, lease: int) -> None:
        """Writes this manager's record to etcd under its new lease."""
        await self.records.has_keys.wait()  # the others encrypt only with keys that all registered managers have
        await self._wait_until_version_fits()
        config = self.config
        record = ManagerRecord(
            manager=config.name,
            process_id=self.process_id,
            region=config.region,
            address=str(config.link_address),
            endpoint=config.endpoint,
            pid=os.getpid(),
            version=VERSION,
            keys=tuple(self.records.cipher.ids if self.records.cipher else ()),
        )
        put = Transaction([], [Put(manager_key(config.name), encode_record(record), leased=True)])
        while self.coordination.session == lease:
            try:
                await self.nodes.begin_cluster()
                await self.coordination.transact(put)
            except (OutcomeUnknownError, RejectedError) as error:
                log.warning("not registered yet: %s", error)
                await asyncio.sleep(REGISTRATION_SECONDS)
            else:
                return

    async def _stay_registered(self) -> None:
        """Runs until cancelled. Registers again when the registry does not have this process."""
        await self._wait_until_version_fits()
        while True:
            await asyncio.sleep(REGISTRATION_LOOK_SECONDS)
            lease = self.coordination.session
            if lease is not None and not self._core.env.registered:
                text = (
                    "etcd does not name this process as manager %s: registering again. Does another manager "
                    "have the same name?"
                )
                log.warning(text, self.config.name)
                await self._register(lease)

    def _sees_two_etcds(self) -> bool:
        return bool(self._core.etcd_split.rivals or self.coordination.foreign_endpoints)

    def _etcd_state(self) -> EtcdState:
        healthy = self.coordination.healthy
        return {
            "endpoint": ",".join(str(endpoint) for endpoint in self.config.etcd),
            "healthy": healthy,
            "state": "up" if healthy else "unreachable",
            "age_s": 0 if healthy else max(1, round(self.driver.directory.age_ms / 1000)),
        }


@contextlib.contextmanager
def _named(address: Address) -> Iterator[None]:
    """Adds the address to an OSError."""
    try:
        yield
    except OSError as error:
        raise OSError(error.errno, f"cannot listen on {address}: {os.strerror(error.errno or 0)}") from error


def _tracing(config: ManagerConfig) -> ManagerTracing | None:
    if config.trace_endpoint is None:
        return None
    from distribution_manager.manager_tracing import ManagerTracing  # noqa: PLC0415 - OpenTelemetry is an extra

    return ManagerTracing(config.trace_endpoint, config)


def _sqs_config(config: ManagerConfig) -> SqsConfig:
    return SqsConfig(
        public_url=config.public_url,
        name_reuse_seconds=config.name_reuse_s,
        body_bytes_max=config.request_bytes_max,
        body_seconds_max=config.body_timeout_s,
    )


def _etcd_settings(config: ManagerConfig) -> EtcdSettings:
    return EtcdSettings(
        cluster=config.cluster,
        endpoints=tuple(map(str, config.etcd)),
        nameservers=tuple(map(str, config.dns_server)),
        ca=config.etcd_ca,
        cert=config.etcd_cert,
        key=config.etcd_key,
        server_name=config.etcd_server_name or "",
        user=config.etcd_user or "",
        password=config.etcd_password(),
        session_ttl_s=config.lease_ttl_s,
    )


def _promotion(config: ManagerConfig) -> PromotionConfig:
    return PromotionConfig(
        defaults=Thresholds(
            config.promotion_message_rate,
            config.promotion_ack_latency_ms,
            config.promotion_cpu_percent / 100,
            config.promotion_disk_free_percent / 100,
        ),
        timing=SignalTiming(
            config.promotion_window_s * 1000, config.promotion_after_s * 1000, config.promotion_horizon_s * 1000
        ),
        cooldown_ms=config.promotion_cooldown_s * 1000,
        failback_after_ms=config.failback_after_s * 1000,
        move_slots=config.promotions_max,
        network=_forecast_network() if config.learned_forecast else None,
    )


def _forecast_network() -> Network:
    """Raises ConfigError."""
    try:
        from distribution_manager.forecast_model import OnnxNetwork  # noqa: PLC0415 - needs the extra
    except ImportError as error:
        text = 'needs onnxruntime: install ShadowQ with its extra, as in pip install ".[forecast]"'
        raise ConfigError(f"learned-forecast: {text} ({error})") from error
    return OnnxNetwork()


async def run_manager(config: ManagerConfig) -> bool:
    """Runs a manager until SIGTERM or SIGINT. Returns False if it ended by a failure.

    Raises ConfigError, and OSError if an address cannot be used.
    """
    config.start_logging(manager=config.name, region=config.region)
    allow_open_files()
    manager = Manager(config)
    loop = asyncio.get_running_loop()
    # before the start, which may take long: without a handler, SIGHUP ends the process
    loop.add_signal_handler(signal.SIGHUP, manager.files.reload)
    await manager.start()
    gc_pauses = GcPauses(shards=lambda: len(manager.driver.directory.shards))
    gc_pauses.start()
    stopping, failed = asyncio.Event(), asyncio.Event()

    def fail() -> None:
        failed.set()
        stopping.set()

    manager.driver.on_fatal = fail
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    log.info("serving clients on %s, managers on %s", config.listen, config.link_listen)
    await stopping.wait()
    if not failed.is_set():
        stopping.clear()
        await manager.health.announce_stop(config.stop_delay_s, hurry=stopping)
    log.info("stopping")
    await manager.stop()
    if manager.records.refusal:
        raise manager.records.refusal
    return not failed.is_set()
