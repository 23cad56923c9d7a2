"""The admin API, on the link listener: health, metrics, the answer for ``shadowq status``, and all other handlers."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

from aiohttp import web

from distribution_manager.admin.cluster.drain_api import DrainApi
from distribution_manager.admin.cluster.explain_placement import GeographyApi
from distribution_manager.admin.cluster.manual_promotion import PromotionApi
from distribution_manager.admin.cluster.rebalance_api import BalanceApi
from distribution_manager.admin.cluster.upgrade_api import UpgradeApi
from distribution_manager.admin.disasters.rollbacks import RestoredApi, UnlistedApi
from distribution_manager.admin.handlers import AdminContext, Handlers
from distribution_manager.admin.monitoring.availability_counts import Tally, shown_verdict
from distribution_manager.admin.monitoring.impairment_report import impairment_rows
from distribution_manager.admin.monitoring.metrics import Metrics
from distribution_manager.admin.monitoring.readiness import ManagerHealth
from distribution_manager.admin.monitoring.regions import RegionsApi
from distribution_manager.admin.monitoring.saturation_report import saturation_rows
from distribution_manager.admin.operation_log.history_api import HistoryApi
from distribution_manager.admin.operation_log.log_api import LogApi
from distribution_manager.admin.operation_log.replay import ReplayApi
from distribution_manager.admin.operation_log.trace import TraceApi
from distribution_manager.admin.operation_log.undo import UndoApi
from distribution_manager.admin.operator_auth import Operators
from distribution_manager.admin.outage_deadlines import answer_in_time
from distribution_manager.admin.queues.changes_api import ChangesApi
from distribution_manager.admin.queues.kafka_bridge_api import BridgeApi
from distribution_manager.admin.queues.messages_api import MessagesApi
from distribution_manager.admin.queues.pause_api import PauseApi
from distribution_manager.admin.queues.shards_api import ShardsApi
from distribution_manager.admin.queues.subscriptions_api import SubscriptionsApi
from distribution_manager.admin.replica_inspector import INSPECT_SHARDS_MAX
from distribution_manager.admin.route_dispatch import Call, Slowly, add_routes, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.health.queue_availability import Judge
from distribution_manager.core.placement.topology import forbidden
from distribution_manager.core.queue_config.pause_attributes import pause_of
from distribution_manager.core.queue_config.queue_attributes import dead_letter_queue
from distribution_manager.core.queue_config.shard_layout import is_asynchronous
from distribution_manager.core.queue_config.task_attributes import LIMITS
from shadowq.admin import routes
from shadowq.admin.route import Empty
from shadowq.admin.status import (
    EtcdState,
    Health,
    LaneStatus,
    Processes,
    ProcessRow,
    QueueStatus,
    ReplicaStatus,
    ShardStatus,
    Status,
    StatusQuery,
    UnreadableKey,
)
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.net.health import health_answer
from shadowq.protocol.limits import DELIVERIES_MAX, LAG_MAX, WAITED_MAX
from shadowq.protocol.node_messages import Inspection
from shadowq.version import VERSION

OPEN_PATHS = frozenset({"/link", *(route.path for route in routes.TABLE.values() if route.role == "anyone")})
"""Paths that need no secret. The link checks the secret itself."""
OPEN_METRICS = "application/openmetrics-text"
QUEUES_ALIKE_MAX = 1_000
"""The status has so many queues that are well, and as many for each kind of trouble. It looks at all of them."""

_CLUSTER_HANDLERS = (BalanceApi, DrainApi, GeographyApi, PromotionApi, UnlistedApi, UpgradeApi)
_QUEUE_HANDLERS = (BridgeApi, ChangesApi, MessagesApi, PauseApi, ShardsApi, SubscriptionsApi)
_HISTORY_HANDLERS = (HistoryApi, LogApi, ReplayApi, TraceApi, UndoApi)

Replicas = dict[str, dict[str, Inspection | None]]
"""By shard, and by node that has answered. None: it holds nothing of the shard."""


class AdminApi(Handlers):
    """``etcd``: returns the state of etcd."""

    def __init__(
        self,
        context: AdminContext,
        metrics: Metrics,
        secret: ClusterSecret,
        etcd: Callable[[], EtcdState],
        health: ManagerHealth,
    ) -> None:
        super().__init__(context)
        self._health = health
        self._context = context
        self._metrics = metrics
        self.operators = Operators(context.driver, secret)
        self._etcd_state = etcd
        self._restored = RestoredApi(context, metrics.verdicts)

    def mount(self, app: web.Application, *more: object) -> None:
        """Adds the check of roles, our handlers, and those of ``more``."""
        app.middlewares.append(self._authorize)
        regions = RegionsApi(self._context, self._processes, self._metrics.verdicts)
        app.cleanup_ctx.append(regions.watching)
        add_routes(app, self, self.operators, self._restored, regions, *more)
        for kind in (*_CLUSTER_HANDLERS, *_QUEUE_HANDLERS, *_HISTORY_HANDLERS):
            add_routes(app, kind(self._context))

    @web.middleware
    async def _authorize(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if request.path in OPEN_PATHS and self.operators.may_see_open_pages(request):
            return await handler(request)
        return await self.operators.serve(request, partial(answer_in_time, self._core, handler))

    @handles(routes.HEALTH)
    async def _healthz(self, _: Call[Empty]) -> web.Response:
        config = self._core.config
        health: Health = {
            "status": "ok",
            "version": VERSION,
            "manager": config.manager,
            "region": config.region,
            "etcd": self._etcd_state(),
            "ready": not self._health.not_ready(),
            "links": len(self._core.env.links.nodes) + len(self._core.env.links.managers),
        }
        return web.json_response(health)  # with spaces: health checks may match its text

    @handles(routes.READY)
    async def _readyz(self, _: Call[Empty]) -> web.Response:
        return health_answer("ready", self._health.not_ready())

    @handles(routes.METRICS)
    async def _metrics_page(self, call: Call[Empty]) -> web.Response:
        if OPEN_METRICS in call.request.headers.get("Accept", ""):
            headers = {"Content-Type": f"{OPEN_METRICS}; version=1.0.0; charset=utf-8"}
            return web.Response(body=await self._metrics.text(open_metrics=True), headers=headers)
        return web.Response(body=await self._metrics.text(), content_type="text/plain", charset="utf-8")

    @handles(routes.STATUS)
    async def _status(self, call: Call[StatusQuery]) -> Slowly[Status]:
        directory, name = self._core.directory, call.query.get("queue")
        if name:
            directory.queue(name)  # raises if its record cannot be read
        digest, consumption = call.query.get("digest") == "1", call.query.get("consumption") == "1"
        tally = Tally()
        queues = self._queue_rows(
            [name] if name else list(directory.names), tally, digest=digest, consumption=consumption
        )
        return Slowly(self._report(queues, tally, whole=call.query.get("all") == "1"))

    async def _report(self, queues: AsyncIterator[QueueStatus], tally: Tally, *, whole: bool) -> Status:
        shown, alike = [], Counter[frozenset[str]]()
        async for queue in queues:
            trouble = _trouble(queue)
            alike[trouble] += 1
            if whole or alike[trouble] <= QUEUES_ALIKE_MAX:
                shown.append(queue)
        return {
            **self._processes(),
            "unreadable": self._unreadable(),
            "set_back": self._restored.waiting_queues(),
            "unlisted": self._core.cleanup.unlisted.count,
            "cluster_version": self._core.env.version,
            "answered_by": self._core.config.manager,
            "verdicts": tally.rows(),
            "saturations": saturation_rows(self._core.judge().views),
            "impairments": list(impairment_rows(self._core.env)),
            "queues": shown,
            "queues_left_out": alike.total() - len(shown),
        }

    async def _queue_rows(
        self, names: list[str], tally: Tally, *, digest: bool, consumption: bool
    ) -> AsyncIterator[QueueStatus]:
        late = set[str]()
        for start in range(0, len(names), INSPECT_SHARDS_MAX):
            page = names[start : start + INSPECT_SHARDS_MAX]
            queues = self._existing(page)
            shards = [shard for queue in queues for shard in queue.shard_keys]
            replicas = await self._inspect(shards, late, digest=digest, consumption=consumption)
            judge = self._core.judge()
            tally.add(page, judge)
            for queue in queues:
                yield self._queue(queue, replicas, judge)
            await asyncio.sleep(0)  # without a node to ask, nothing else has waited

    async def _inspect(self, shards: list[str], late: set[str], *, digest: bool, consumption: bool) -> Replicas:
        """All nodes get each question at the same time, or the faster ones would look behind.

        A node that does not answer is added to ``late``, and not asked again.
        """
        replicas: Replicas = {}
        for start in range(0, len(shards), INSPECT_SHARDS_MAX):
            page = shards[start : start + INSPECT_SHARDS_MAX]
            answers = await self._inspector.inspect(page, digest=digest, consumption=consumption, without=late)
            late |= self._core.env.links.nodes.keys() - answers.keys()
            replicas |= {shard: dict.fromkeys(answers) for shard in page}
            for node, answer in answers.items():
                for item in answer.shards:
                    replicas.setdefault(item.shard, {})[node] = item
        return replicas

    def _unreadable(self) -> list[UnreadableKey]:
        """The keys of etcd whose values cannot be read, as etcdctl names them, and the reasons."""
        found = sorted(self._core.directory.unreadable.items())
        return [{"key": self._driver.key_prefix + key, "reason": item.reason} for key, item in found]

    def _processes(self) -> Processes:
        return {"managers": self._managers(), "nodes": self.node_rows(), "etcd": self._etcd_state()}

    def _managers(self) -> list[ProcessRow]:
        core, heard = self._core, {process.manager for process in self._core.views.of_others()}
        return [
            {
                "name": name,
                "region": record.region,
                "endpoint": record.endpoint,
                "pid": record.pid,
                "version": record.version,
                "state": "up" if name == core.config.manager or name in heard else "unreachable",
                "draining": core.directory.region_draining(record.region),
            }
            for name, record in sorted(core.directory.managers.items())
        ]

    def node_rows(self) -> list[ProcessRow]:
        core = self._core
        rows = []
        for name, record in sorted(core.directory.nodes.items()):
            link = core.env.links.nodes.get(name)
            state = "up" if link is not None else "unreachable"
            row: ProcessRow = {"name": name, "region": record.region, "address": record.address, "state": state}
            row["draining"] = core.directory.is_draining(name)
            if name in core.recoveries.parked and core.recoveries.parked[name].standing.given_up:
                row["given_up"] = True
            if link is not None:
                row["version"] = link.welcome.release
                row["round_trip_ms"] = round(link.round_trip.smoothed_ms, 3)
                row["disk_free"] = round(link.load.disk_free, 4)
                row["memory_bytes"] = link.load.memory_bytes
                row["short_of"] = link.load.short_of
                row["cpu"] = round(link.load.cpu, 3)
            rows.append(row)
        return rows

    def _queue(self, queue: QueueMetadata, replicas: Replicas, judge: Judge) -> QueueStatus:
        count = 1 + queue.shadow_factor
        shards = [self._shard(shard, count, replicas, judge) for shard in queue.shard_keys]
        first = shards[0]
        holders = {node for one in shards for node in (one["primary"], *one["shadows"], *one["outside"]) if node}
        return {
            "name": queue.name,
            "id": queue.queue_id,
            "verdict": shown_verdict(judge.queue(queue)),
            "primary": first["primary"],
            "shadows": first["shadows"],
            "owner": first["owner"],
            "epoch": first["epoch"],
            "shadow_factor": queue.shadow_factor,
            "asynchronous": is_asynchronous(queue),
            "replicas": first["replicas"],
            "shards": shards,
            "missing_dead_letter_queue": self._missing_dead_letter_queue(queue),
            "missing_subscribers": self._missing_subscribers(queue),
            "denying_subscribers": self._denying_subscribers(queue),
            "forbidden_nodes": forbidden(self._core.env, queue, sorted(holders)),
            "limits": {name: queue.attributes[name] for name in LIMITS if name in queue.attributes},
            "dead_letter_queue": dead_letter_queue(queue) or None,
            "pause": pause_of(queue.attributes, self._queues.unix_ms),
        }

    def _missing_dead_letter_queue(self, queue: QueueMetadata) -> str | None:
        name = dead_letter_queue(queue)
        return name if name and name not in self._core.directory.queue_ids else None

    def _shard(self, shard: str, count: int, replicas: Replicas, judge: Judge) -> ShardStatus:
        """Return the status of a shard that should have ``count`` replicas.

        Its field ``without_vote`` lists the new stores that are still being filled.
        """
        record = self._shard_record(shard)
        epoch, owner = self._core.directory.epoch_and_owner(shard)
        seen = replicas.get(shard, {})
        erased = {node for node, item in seen.items() if not (item and item.last.seq) and node != record.learner}
        here = sum(item.node in self._core.env.links.nodes for item in record.replicas)
        return {
            "shard": shard,
            "verdict": shown_verdict(judge.shard(shard)),
            "primary": record.primary,
            "shadows": record.shadows,
            "owner": None if owner is None else owner.manager,
            "epoch": epoch,
            "version": record.version,
            "learner": record.learner,
            "outside": [node for node in record.outside if node not in erased],
            "missing": max(0, count - here) if record.replicas else 0,
            "replicas": [_replica(item.node, seen) for item in record.replicas],
            "without_vote": [
                item.node
                for item in record.replicas
                if item.node in seen and self._core.env.links.incarnation(item.node) not in {None, item.incarnation}
            ],
        }


def _trouble(queue: QueueStatus) -> frozenset[str]:
    """All that ``shadowq status`` and ``shadowq doctor`` would find wrong with a queue."""
    found = ["dead-letter queue"] if queue["missing_dead_letter_queue"] else []
    found += ["subscriber"] if queue["missing_subscribers"] or queue["denying_subscribers"] else []
    found.append(queue["verdict"]["reason"])
    for shard in queue["shards"]:
        replicas = shard["replicas"]
        if shard["missing"]:
            found.append(f"{shard['missing']} of {len(replicas)} missing")
        found += [f"{node} without a vote" for node in shard["without_vote"]]
        for replica in replicas:
            if replica["applied_seq"] is None:
                if replica["state"] == "unreachable" or any(other["applied_seq"] for other in replicas):
                    found.append(f"{replica['node']} silent")
            elif replica["state"] != "up" or replica["behind"]:
                found.append(f"{replica['node']} behind and {replica['state']}")
            if replica.get("deliveries", 0) >= DELIVERIES_MAX:
                found.append("poison")
            if replica.get("waited", 0) >= WAITED_MAX:
                found.append("starving")
            found += [sign for sign in ("outbox", "late_deletes") if replica.get(sign)]
    return frozenset(found)


def _replica(node: str, seen: dict[str, Inspection | None]) -> ReplicaStatus:
    """Old entries (``due_seq``) need only be in its log: without an owner, nobody tells it of the last commit."""
    if (item := seen.get(node)) is None:
        state = "empty" if node in seen else "unreachable"
        return {"node": node, "state": state, "applied_seq": None, "commit_seq": None, "lag": None}
    replicas = list(filter(None, seen.values()))
    lag = max(other.committed_seq for other in replicas) - item.applied_seq
    row: ReplicaStatus = {
        "node": node,
        "state": "quarantined" if item.quarantined else "up",
        "applied_seq": item.applied_seq,
        "commit_seq": item.committed_seq,
        "lag": lag,
        "behind": item.copies_history
        or lag >= LAG_MAX
        or any(item.last.seq < other.due_seq for other in replicas if not other.quarantined),
        "messages": item.messages,
        "epoch": item.promised.epoch,
    }
    if item.digest:
        row["digest"] = item.digest
    if (used := item.consumption) is not None:
        row |= {"deliveries": used.deliveries, "waited": round(used.waited, 4), "late_deletes": used.late_deletes}
        row |= {"limited": used.limited, "outbox": None}
        if (outbox := used.outbox) is not None:
            lanes = {name: LaneStatus(first=first, messages=count) for name, (first, count) in outbox.lanes.items()}
            row["outbox"] = {
                "messages": outbox.messages,
                "first": outbox.first,
                "targets": outbox.targets,
                "lanes": lanes,
                "bytes": outbox.copied_bytes,
            }
    return row
