"""The Prometheus metrics of a manager.

Model: what is of a fixed size is in a registry of prometheus_client. What grows with the number of queues is in
queue_metrics.py.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from platform import python_version
from typing import Any

from prometheus_client import CollectorRegistry, Gauge, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.openmetrics.exposition import generate_latest as generate_open_metrics
from prometheus_client.registry import Collector
from prometheus_client.samples import Exemplar

from distribution_manager.admin.monitoring.availability_counts import Verdicts
from distribution_manager.admin.monitoring.impairment_report import own_impairments
from distribution_manager.admin.monitoring.queue_metrics import Family, QueueMetrics
from distribution_manager.admin.monitoring.saturation_report import saturation_rows
from distribution_manager.driver import ManagerDriver
from shadowq.protocol.saturation import RESOURCES
from shadowq.protocol.verdicts import STATES
from shadowq.telemetry.histogram import Histogram
from shadowq.version import VERSION

_SECONDS = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0)
_SIZES = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)


class Metrics(Collector):
    """Each manager has its own registry. The core's numbers are read at each scrape."""

    def __init__(self, driver: ManagerDriver) -> None:
        self.registry = CollectorRegistry()
        self._core = driver.core
        self.verdicts = Verdicts(self._core)
        self._queues = QueueMetrics(driver)
        self._pages: dict[bool, asyncio.Task[bytes]] = {}
        """The pages that are being made, by their format."""
        self._counters: list[tuple[str, str, Callable[[], float]]] = []
        self._requests: dict[tuple[str, str], int] = defaultdict(int)
        """Counts by operation and code."""
        self._seconds: dict[str, Histogram] = defaultdict(lambda: Histogram(_SECONDS))
        """By operation."""
        self._batch = Histogram(_SIZES)
        self._quorum = Histogram(_SECONDS)
        ProcessCollector(registry=self.registry)
        self.registry.register(self)
        self._core.env.observers.on_commit = self.observe_commit

    def add_gauge(self, name: str, text: str, read: Callable[[], float]) -> None:
        Gauge(name, text, registry=self.registry).set_function(read)

    def add_counter(self, name: str, text: str, read: Callable[[], float]) -> None:
        self._counters.append((name, text, read))

    def add_exemplar(self, operation: str, seconds: float, trace_id: str) -> None:
        self._seconds[operation].add_exemplar(Exemplar({"trace_id": trace_id}, seconds, time.time()))

    def observe_requests(self, operation: str, code: str, seconds: Sequence[float], queue: str) -> None:
        """``code`` is "" for success, ``queue`` "" if the requests were for none that exists."""
        if queue:
            self._queues.observe_requests(queue, operation, code, seconds)
        self._requests[operation, code] += len(seconds)
        self._seconds[operation].observe(*seconds)

    def request_totals(self) -> tuple[int, int]:
        """How many requests of clients have ended, and how many of them with an error."""
        return sum(self._requests.values()), sum(count for (_, code), count in self._requests.items() if code)

    def observe_commit(self, operations: int, wait_ms: int) -> None:
        self._batch.observe_one(operations)
        self._quorum.observe_one(wait_ms / 1000)

    def collect(self) -> Iterator[Metric]:
        """Requests and entries are counted here: counters of prometheus_client are slow."""
        yield from self._of_core()
        counts = {(operation or "unknown", code or "ok"): count for (operation, code), count in self._requests.items()}
        yield _counter("shadowq_requests", "Client requests", ["operation", "code"], counts)
        seconds = HistogramMetricFamily(
            "shadowq_request_seconds",
            "Latency of client requests, including long polling",
            labels=["operation"],
        )
        for operation, times in list(self._seconds.items()):
            seconds.add_metric([operation or "unknown"], times.buckets(), times.sum)
        yield seconds
        yield self._batch.family("shadowq_entry_operations", "Operations per log entry; a batch counts once")
        yield self._quorum.family("shadowq_quorum_wait_seconds", "Commit latency of log entries")
        for name, text, read in self._counters:
            yield CounterMetricFamily(name, text, read())

    async def text(self, *, open_metrics: bool = False) -> bytes:
        """The whole page. Whoever asks while it is being made gets the same one, so many questions cost no more.

        ``open_metrics``: in that format, which alone has exemplars.
        """
        page = self._pages.get(open_metrics)
        if page is None or page.done():
            page = self._pages[open_metrics] = asyncio.create_task(self._make_page(open_metrics), name="metrics page")
        return await asyncio.shield(page)

    async def _make_page(self, open_metrics: bool) -> bytes:
        states = Family("shadowq_queues_by_state", "gauge", "Queues, by availability through this manager", ["state"])
        tally = await self.verdicts.tally()
        for state in STATES:
            states.add(f'state="{state}"', tally.count(state))
        families = [states, *await self._queues.families()]
        queues = "".join(family.text(open_metrics=open_metrics) for family in families)
        encode: Callable[[CollectorRegistry], bytes] = generate_open_metrics if open_metrics else generate_latest
        return queues.encode() + encode(self.registry)

    def _of_core(self) -> Iterator[Metric]:
        core = self._core
        yield InfoMetricFamily("shadowq_build", "The running version", {"version": VERSION, "python": python_version()})
        yield from self._takeovers()
        text = "Shard records found rolled back in etcd, as after a restore from a backup"
        yield CounterMetricFamily("shadowq_records_put_back", text, core.records_restored)
        text = "Node stores found rolled back, as after a restore of a disk snapshot"
        yield CounterMetricFamily("shadowq_stores_set_back", text, core.rollback_detector.set_back)
        repair = core.planner.repair
        yield CounterMetricFamily("shadowq_learners_begun", "Nodes that started copying a shard", repair.begun)
        yield CounterMetricFamily("shadowq_learners_admitted", "Nodes that joined a replica set", repair.finished)
        owned = len(core.ownership.owners)
        yield GaugeMetricFamily("shadowq_queues_owned", "Queues owned by this manager; each shard counts", owned)
        yield GaugeMetricFamily("shadowq_queues", "Queues in the cluster", len(core.directory.queues))
        text = "Keys in etcd whose values this manager cannot read: its log and shadowq status name them"
        yield GaugeMetricFamily("shadowq_etcd_keys_unreadable", text, len(core.directory.unreadable))
        text = "The revision of etcd up to which this manager has seen every change"
        yield GaugeMetricFamily("shadowq_etcd_revision", text, core.directory.watched_revision)
        text = "Queues that nodes hold but etcd lacks: shadowq restored lists them"
        yield GaugeMetricFamily("shadowq_queues_unlisted", text, core.cleanup.unlisted.count)
        yield GaugeMetricFamily("shadowq_requests_open", "Requests in progress", core.router.open_requests)
        yield from self._links()
        yield from self._promotions()
        yield from self._saturations()

    def _takeovers(self) -> Iterator[Metric]:
        ownership = self._core.ownership
        text = "Shard takeovers this manager started, planned or not; new shards do not count"
        yield CounterMetricFamily("shadowq_takeovers", text, ownership.takeovers)
        yield CounterMetricFamily("shadowq_ownership_losses", "Shards lost to another manager", ownership.losses)
        text = "Shards that this manager began to serve because their owner had failed"
        failovers = {(cause,): count for cause, count in ownership.failovers.items()}
        yield _counter("shadowq_failovers", text, ["cause"], failovers)
        text = "1: this manager's link to the peer is slow or passes no work; absent while it is healthy"
        impaired = {(peer, one.cause): 1 for peer, one in own_impairments(self._core.env).items()}
        yield _gauge("shadowq_link_impaired", text, ["peer", "cause"], impaired)

    def _saturations(self) -> Iterator[Metric]:
        """Anyone may read metrics, so they name no access key. Only queues that exist become labels."""
        core = self._core
        refusals = {(resource,): core.env.load.refusals[resource] for resource in RESOURCES}
        yield _counter("shadowq_overload_refusals", "Calls refused for overload", ["resource"], refusals)
        text = "Time since this manager's calls began to wait for a resource; absent while none wait"
        lasted = GaugeMetricFamily("shadowq_saturation_seconds", text, labels=["resource", "where"])
        text = "Age of the oldest call that waits for a saturated resource"
        wait = GaugeMetricFamily("shadowq_saturation_wait_seconds", text, labels=["resource", "where"])
        text = "Share of the work that waits for a saturated resource, for up to three queues"
        shares = GaugeMetricFamily("shadowq_saturation_queue_ratio", text, labels=["resource", "where", "queue"])
        for row in saturation_rows({core.env.me: core.views.own()}):
            labels, users = [row["resource"], row["where"]], row["users"]
            lasted.add_metric(labels, row["lasted_ms"] / 1000)
            wait.add_metric(labels, row["wait_ms"] / 1000)
            for queue in {user["queue"] for user in users if user["queue"] in core.directory.queue_ids}:
                shares.add_metric([*labels, queue], sum(user["share"] for user in users if user["queue"] == queue))
        yield from (lasted, wait, shares)

    def _links(self) -> Iterator[Metric]:
        links = self._core.env.links.nodes
        labels = ["node", "region"]
        up = {(name, record.region): name in links for name, record in self._core.directory.nodes.items()}
        yield _gauge("shadowq_node_linked", "1: this manager is connected to the node", labels, up)
        trips = {(name, link.welcome.region): link.round_trip for name, link in links.items()}
        smoothed = {node: trip.smoothed_ms / 1000 for node, trip in trips.items()}
        yield _gauge("shadowq_node_round_trip_seconds", "Smoothed round-trip time to a linked node", labels, smoothed)
        jitter = {node: trip.jitter_ms / 1000 for node, trip in trips.items()}
        yield _gauge("shadowq_node_jitter_seconds", "Variation of the round-trip time to a linked node", labels, jitter)
        text = "Fraction of pings to a linked node that were answered late"
        yield _gauge("shadowq_node_loss_ratio", text, labels, {node: trip.loss for node, trip in trips.items()})

    def _promotions(self) -> Iterator[Metric]:
        primaries, replicas = self._core.planner.primary_moves, self._core.planner.node_balance.moves
        ended = {(cause, stage.value): count for (cause, stage), count in primaries.ended.items()}
        yield _counter("shadowq_promotions", "Automatic promotions started by this manager", ["cause", "result"], ended)
        yield GaugeMetricFamily("shadowq_promotions_under_way", "Automatic promotions in progress", primaries.under_way)
        text = "Replica moves within a region, started by this manager"
        ended = {(cause, stage.value): count for (cause, stage), count in replicas.ended.items()}
        yield _counter("shadowq_replica_moves", text, ["cause", "result"], ended)


def _counter(name: str, text: str, labels: list[str], series: Mapping[Any, float]) -> Metric:
    """Return a counter. ``series``: each value, by the tuple of its labels' values."""
    family = CounterMetricFamily(name, text, labels=labels)
    for label_values, value in series.items():
        family.add_metric(label_values, value)
    return family


def _gauge(name: str, text: str, labels: list[str], series: Mapping[Any, float]) -> Metric:
    family = GaugeMetricFamily(name, text, labels=labels)
    for label_values, value in series.items():
        family.add_metric(label_values, value)
    return family
