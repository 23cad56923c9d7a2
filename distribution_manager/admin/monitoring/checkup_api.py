"""``GET /admin/checkup``: what one manager sees of the other processes and of itself. ``shadowq doctor`` compares them.

With ``?manager=NAME`` it returns the report of another manager, which the client perhaps cannot reach.
With ``?only=etcd`` it returns only etcd's members, for which it waits for no node.

Model: a report has facts and no judgement. Clocks, links and etcd are as this manager sees them. Certificates, files
and the times of writes come from the metrics of each process, since nobody else knows them.
"""

import asyncio
import http
import math
import time
from collections import Counter
from collections.abc import Iterable
from typing import Final, Literal

from aiohttp import web
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from distribution_manager.admin.cluster.storage_api import ask_storage
from distribution_manager.admin.handlers import AdminContext, Handlers
from distribution_manager.admin.monitoring.backup_record import BackupRecordApi
from distribution_manager.admin.monitoring.metrics import Metrics
from distribution_manager.admin.route_dispatch import Call, RefusalError, handles
from distribution_manager.coordination.etcd import EtcdCoordination
from distribution_manager.core.clock import OffsetRange
from distribution_manager.core.etcd.records import NodeRecord
from distribution_manager.core.queue_config.regions import why_leaves_regions
from distribution_manager.links.web_sockets import WebSocketLinks
from distribution_manager.request_log import RequestLog
from distribution_manager.service.results import RefusalReason
from distribution_manager.usage.recorder import Recorder
from shadowq.admin import routes
from shadowq.admin.checkup import (
    Checkup,
    CheckupQuery,
    EtcdRoster,
    ManagerCheckup,
    NodeCheckup,
    OutboxQuery,
    RefusedClient,
    Vitals,
    relay_checkup,
)
from shadowq.admin.route import Empty
from shadowq.protocol.errors import RejectedError
from shadowq.runtime.slices import in_slices, one_by_one
from shadowq.version import VERSION

NODE_SECONDS_MAX: Final = 3.0
"""For a node's metrics."""
ETCD_SECONDS_MAX: Final = 1.0
MANAGER_SECONDS_MAX: Final = 10.0
"""For the report of another manager, which asks all nodes."""
WRITE_SECONDS_GOOD: Final = 0.25
"""One of the buckets of shadow_nodes/metrics.py."""
BREAKS_WITHIN_S: Final = 600
REFUSALS_WITHIN_S: Final = 60
REFUSED_CLIENTS_MAX: Final = 100
FULL_QUEUES_MAX: Final = 100
INEFFECTIVE_DENIES_MAX: Final = 100
REGION_LEAKS_MAX: Final = 100
GAUGES: Final[dict[str, Literal["files_refused", "open_files", "open_files_max", "connections", "connections_max"]]] = {
    "shadowq_files_refused": "files_refused",
    "process_open_fds": "open_files",
    "process_max_fds": "open_files_max",
    "shadowq_client_connections": "connections",
    "shadowq_client_connections_max": "connections_max",
}
"""Metrics that a report has as they are, and their names there."""


class CheckupApi(Handlers):
    def __init__(
        self,
        context: AdminContext,
        metrics: Metrics,
        etcd: EtcdCoordination,
        usage: Recorder,
        *,
        links: WebSocketLinks,
        log: RequestLog,
        backups: BackupRecordApi,
    ) -> None:
        super().__init__(context)
        self._usage = usage
        self._metrics = metrics
        self._etcd: EtcdCoordination = etcd
        self._links = links
        self._requests = log
        self._backups = backups

    @handles(routes.CHECKUP, {OSError: (503, "{}")})
    async def handle(self, call: Call[CheckupQuery]) -> Checkup | EtcdRoster | web.Response:
        if call.query.get("only") == "etcd":
            return {"etcd_members": await self._etcd.connections.roster()}
        name = call.query.get("manager", self._core.config.manager)
        if name == self._core.config.manager:
            return await self._report()
        other = self._core.directory.managers.get(name)
        if other is None:
            raise RefusalError(404, f"there is no manager {name}")
        status, body = await self._peers.call(other.address, routes.CHECKUP(), MANAGER_SECONDS_MAX)
        return web.Response(status=status, body=body, content_type="application/json")

    @handles(routes.FORGET_OUTBOX)
    async def _forget_outbox(self, call: Call[OutboxQuery]) -> Empty:
        if not (database := call.query["database"]):
            raise RefusalError(400, "name the outbox with the parameter database")
        self._queues.relay_reports.forget(database)
        return {}

    async def _report(self) -> Checkup:
        core, directory, reports = self._core, self._core.directory, self._queues.relay_reports
        asked = asyncio.gather(*map(self._node, directory.nodes.values()))
        etcd, etcd_full, backups, nodes = await asyncio.gather(
            self._etcd.connections.members(), self._etcd_is_full(), self._backups.read_state(ETCD_SECONDS_MAX), asked
        )
        denies, leaks = await self._ineffective_denies(), await self._region_leaks()
        self._driver.enter()
        now = core.env.now
        own_ms = now.clock_ms - now.monotonic_ms
        managers: list[ManagerCheckup] = [
            {
                "name": name,
                "address": record.address,
                "linked": name in core.env.links.managers,
                "breaks": self._links.managers.breaks(name, BREAKS_WITHIN_S),
            }
            for name, record in sorted(directory.managers.items())
            if name != core.config.manager
        ]
        return {
            "manager": core.config.manager,
            "region": core.config.region,
            "version": VERSION,
            "clock_off_ms": self._off_ms((own_ms, own_ms)),
            "etcd": etcd,
            "etcd_full": any(etcd.values()) and etcd_full,
            "etcd_versions": {name: one for name, one in self._etcd.connections.versions.items() if etcd.get(name)},
            "backups": backups,
            "foreign_etcd": self._etcd.foreign_endpoints,
            "foreign_managers": sorted(core.etcd_split.rivals.values()),
            "unregistered_managers": sorted(core.etcd_split.strangers().values()),
            "not_serving": core.recoveries.outdated_etcd or core.reach.cut_off,
            "refused": await self._refused(),
            "full_queues": self._full_queues(),
            "ineffective_denies": denies,
            "region_leaks": leaks,
            "usage_problem": self._usage.problem,
            "relays": [relay_checkup(one, time.time() - at_s) for at_s, one in reports.latest()],
            "forgotten_relays": {name: time.time() - at_s for name, at_s in reports.forgotten().items()},
            "managers": managers,
            "nodes": nodes,
            **_vitals(self._metrics.registry.collect()),
        }

    async def _etcd_is_full(self) -> bool | None:
        """None if etcd does not say."""
        try:
            async with asyncio.timeout(ETCD_SECONDS_MAX):
                return await self._etcd.is_full()
        except RejectedError, TimeoutError:
            return None

    async def _refused(self) -> list[RefusedClient]:
        """The clients that got the most answers 403, or were throttled most, lately."""
        since_s = time.time() - REFUSALS_WITHIN_S
        mistakes = self._requests.mistakes
        refused = [one for one in mistakes if one.status == http.HTTPStatus.FORBIDDEN or one.code == "RequestThrottled"]
        async for some in in_slices(list(self._requests.overloads)):
            refused += some
        counts = Counter((record.client, record.counted_code) for record in refused if record.unix_s >= since_s)
        most = counts.most_common(REFUSED_CLIENTS_MAX)
        return [{"client": client, "code": code, "requests": count} for (client, code), count in most]

    async def _ineffective_denies(self) -> dict[str, str]:
        found: dict[str, str] = {}
        async for queue in one_by_one(
            [one for one in self._core.directory.queues.values() if "Policy" in one.attributes]
        ):
            if len(found) < INEFFECTIVE_DENIES_MAX and (reason := self._queues.access.ineffective_deny(queue)):
                found[queue.name] = reason
        return found

    async def _region_leaks(self) -> dict[str, str]:
        found: dict[str, str] = {}
        async for queue in one_by_one(list(self._core.directory.queues.values())):
            for source, target in self._queues.leaks_of(queue):
                if len(found) < REGION_LEAKS_MAX:
                    found[f"{source.name} to {target.name}"] = why_leaves_regions(source, target)
        return found

    def _full_queues(self) -> dict[str, int]:
        """How many sends were refused lately, by queue, because it had reached its size."""
        since_s, text = time.time() - REFUSALS_WITHIN_S, RefusalReason.FULL.value
        counts = Counter(one.queue for one in self._requests.failures if one.unix_s >= since_s and one.text == text)
        return dict(counts.most_common(FULL_QUEUES_MAX))

    async def _node(self, record: NodeRecord) -> NodeCheckup:
        clock = self._core.env.clock.node_clocks().get(record.node)
        row: NodeCheckup = {
            "name": record.node,
            "region": record.region,
            "linked": record.node in self._core.env.links.nodes,
            "breaks": self._links.nodes.breaks(record.node, BREAKS_WITHIN_S),
            "clock_off_ms": None if clock is None else self._off_ms(clock),
        }
        try:
            status, body = await self._peers.ask(record.address, "GET", "/metrics", NODE_SECONDS_MAX)
        except OSError:
            return row
        if status != http.HTTPStatus.OK:
            return row
        if storage := await ask_storage(self._peers, record.address):
            row["storage"] = storage
        return {**row, **_vitals(text_string_to_metric_families(body.decode()))}

    def _off_ms(self, clock: OffsetRange) -> int:
        """How far a clock is ahead of what most clocks show, at least. Negative: it is behind."""
        agreed_ms = self._core.env.clock.unix_offset_ms()
        return max(0, clock[0] - agreed_ms) + min(0, clock[1] - agreed_ms)


def _vitals(families: Iterable[Metric]) -> Vitals:
    """What only the process itself knows. ``certificates``: when each ends, in Unix seconds.

    ``writes``: to its disk since it started; together they took ``write_seconds``. ``fast_writes``: how many of them
    took WRITE_SECONDS_GOOD at most.
    """
    found: Vitals = {"certificates": {}, "files_refused": 0, "writes": 0, "write_seconds": 0.0, "fast_writes": 0}
    for family in families:
        for sample in family.samples:
            match sample.name:
                case "shadowq_certificate_expiration_timestamp_seconds" if not math.isnan(sample.value):
                    found["certificates"][sample.labels["file"]] = sample.value
                case "shadowq_node_database_info":
                    found["database_server"] = sample.labels["server"]
                case "shadowq_build_info" if "python" in sample.labels:
                    found["python"] = sample.labels["python"]
                case name if name in GAUGES:
                    found[GAUGES[name]] = int(sample.value)
                case "shadowq_node_write_seconds_count":
                    found["writes"] = int(sample.value)
                case "shadowq_node_write_seconds_sum":
                    found["write_seconds"] = sample.value
                case "shadowq_node_write_seconds_bucket" if float(sample.labels["le"]) == WRITE_SECONDS_GOOD:
                    found["fast_writes"] = int(sample.value)
    return found
