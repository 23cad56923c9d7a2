"""A new cluster with loud queues and a quiet one, and what every case measures on it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import NamedTuple

from benchmarks.client import Json, SqsClient
from benchmarks.credentials import Credentials
from benchmarks.failover.cluster import Cluster, ShadowQ
from benchmarks.failover.network import REGIONS, Processes
from benchmarks.failover.runs import start_cluster, wait_until
from benchmarks.measuring import peak_resident_bytes
from benchmarks.overload.calls import RAMP_SHARE, Call, Load, due_between, goodput_per_s, with_outcome
from benchmarks.overload.clients import endpoint, queue_url
from benchmarks.overload.generator import offer

HOME = "b"
"""40 ms from both other regions."""
QUIET_QUEUE = "quiet"
QUIET_PER_S = 20
BATCH = 10
PROBE_SHARE = 0.4
"""Of ``Settings.seconds``: how long the normal latency is measured, and the peak."""
SETTLE_S = 1.0
"""Between two counts of the stored messages."""


@dataclass(frozen=True)
class Settings:
    """The command's options. None: the case chooses."""

    seconds: float
    link_mbit: float
    thin_mbit: float | None
    disk_mb: float
    cpu_share: float
    clients: str | None
    quiet_bytes: int
    quiet_in: str | None
    queues: int | None
    body_bytes: int | None
    batch: int
    signed: bool
    consumers: int
    consumers_in: str | None


class Counts(NamedTuple):
    """``stored``: messages in the loud queues. ``takeovers`` include those of the ``promotions``."""

    stored: int
    takeovers: int
    promotions: int


@dataclass
class Measurement:
    """``normal``: the quiet queue's calls without the load. ``capacity_per_s``: calls. NaN: not measured.

    ``unacknowledged_stored``: messages stored, less those acknowledged. ``remark``: what only this case measures.
    """

    load: Load
    loud: list[Call]
    quiet: list[Call]
    normal: list[Call]
    consumed: list[Call]
    capacity_per_s: float = math.nan
    unacknowledged_stored: float = math.nan
    unplanned_takeovers: float = math.nan
    promotions: float = math.nan
    manager_peak_bytes: float = math.nan
    remark: str = ""


class Testbed:
    """``limits``: ended before the processes are. Methods raise RuntimeError."""

    def __init__(self, processes: Processes, cluster: Cluster, settings: Settings, limits: ExitStack) -> None:
        self.processes = processes
        self.network = processes.network
        self.cluster = cluster
        self.settings = settings
        self.limits = limits
        self.probe_s = PROBE_SHARE * settings.seconds

    def start(self, *, body_bytes: int = 512, home: str = HOME, clients: str = HOME, queues: int = 1) -> Load:
        """Starts the cluster, with all queues led from ``home``. Returns a load on the loud ones, without a rate."""
        settings, signer = self.settings, None
        if settings.signed and isinstance(self.cluster, ShadowQ):
            self.cluster.credentials = Credentials(self.processes.folder)
            signer = self.cluster.credentials.signer
        loud = tuple(f"loud{number}" for number in range(settings.queues or queues))
        start_cluster(self.processes, self.cluster, dict.fromkeys((*loud, QUIET_QUEUE), home))
        wait_until(self.processes, self.cluster.require_leaders)
        site, size = settings.clients or clients, settings.body_bytes or body_bytes
        return Load(self.cluster.client, site, loud, settings.seconds, body_bytes=size, signer=signer)

    def peak_per_s(self, load: Load, *callers: int) -> float:
        """The goodput of a closed loop beside the quiet queue, with the best of these numbers of callers.

        The best one runs again: where the machine's speed varies, a maximum would only find its quickest seconds.
        """

        def goodput(count: int, seconds: float) -> float:
            probe = replace(load, callers=count, seconds=seconds)
            loads = [probe, self._quiet_beside(probe), *self._consumers_of(probe)]
            return goodput_per_s(offer(self.network, loads)[0], seconds)

        peak = goodput(max(callers, key=lambda count: goodput(count, self.probe_s / 2)), self.probe_s)
        if not peak:
            raise RuntimeError("no call was acknowledged while the peak was measured: raise --seconds")
        return peak

    def measure(self, load: Load, meanwhile: Callable[[], None] | None = None, *, lasts_s: float = 0.0) -> Measurement:
        """The quiet queue alone, and then beside the load. ``lasts_s``: if the load's effect outlasts its arrivals."""
        quiet = replace(self._quiet_beside(load), seconds=lasts_s or load.seconds, lead_s=self.probe_s)
        before = self._counts(load)
        loud, calls, *consumers = offer(self.network, [load, quiet, *self._consumers_of(load)], meanwhile)
        self.processes.check()
        alone = [call for call in due_between(calls, (RAMP_SHARE - 1) * self.probe_s) if call.ended_s < 0]
        consumed = consumers[0] if consumers else []
        measured = Measurement(load, loud, [call for call in calls if call.ended_s >= 0], alone, consumed)
        if before and (after := self._counts(load)):
            acknowledged = len(with_outcome(loud, "ok")) * load.batch if load.operation == "send" else 0
            deleted = sum(call.deleted for call in consumed)
            measured.unacknowledged_stored = after.stored + deleted - before.stored - acknowledged
            measured.promotions = after.promotions - before.promotions
            measured.unplanned_takeovers = after.takeovers - before.takeovers - measured.promotions
            managers = (self.processes.pid(region, "manager") for region in REGIONS)
            measured.manager_peak_bytes = max(map(peak_resident_bytes, managers))
        return measured

    def _quiet_beside(self, load: Load) -> Load:
        site, size = self.settings.quiet_in or load.site, self.settings.quiet_bytes
        return Load(load.client, site, (QUIET_QUEUE,), load.seconds, QUIET_PER_S, body_bytes=size, signer=load.signer)

    def _consumers_of(self, load: Load) -> list[Load]:
        count, site = self.settings.consumers, self.settings.consumers_in or load.site
        consumers = replace(load, client="sqs", site=site, per_s=0, callers=count, batch=BATCH, operation="consume")
        return [consumers] if count > 0 and isinstance(self.cluster, ShadowQ) else []

    def _counts(self, load: Load) -> Counts | None:
        """Once they stand still: a send that failed may be stored later. None for other systems."""
        cluster = self.cluster
        if not isinstance(cluster, ShadowQ):
            return None
        seen: list[Counts] = []

        def count() -> None:
            names = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
            answers = call_each_queue(load, "GetQueueAttributes", AttributeNames=names)
            stored = sum(int(answer["Attributes"][name]) for answer in answers for name in names)
            takeovers = sum(cluster.counted(one, "shadowq_takeovers_total") for one in REGIONS)
            promotions = sum(cluster.counted(one, "shadowq_promotions_total", result="arrived") for one in REGIONS)
            seen.append(Counts(stored, round(takeovers), round(promotions)))

        wait_until(self.processes, count)
        while len(seen) == 1 or seen[-1].stored != seen[-2].stored:
            time.sleep(SETTLE_S)
            wait_until(self.processes, count)
        return seen[-1]


def call_each_queue(load: Load, operation: str, **fields: object) -> list[Json]:
    async def call() -> list[Json]:
        async with SqsClient(endpoint(load.site), signer=load.signer) as client:
            requests = ({"QueueUrl": queue_url(load.site, queue), **fields} for queue in load.queues)
            return await asyncio.gather(*(client.call(operation, request) for request in requests))

    return asyncio.run(call())
