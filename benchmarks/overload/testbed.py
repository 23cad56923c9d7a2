"""A new cluster with a loud queue and a quiet one, and what every mix measures on it."""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import ExitStack
from dataclasses import dataclass, replace

from benchmarks.harness.client import Json, SqsClient
from benchmarks.harness.credentials import KEY_EXCHANGE, Credentials
from benchmarks.harness.measuring import peak_resident_bytes
from benchmarks.harness.network import REGIONS, Processes
from benchmarks.harness.network_cluster import Cluster, ShadowQ, start_cluster, wait_until
from benchmarks.overload.calls import RAMP_SHARE, Call, Load, Pool, goodput_per_s, with_outcome
from benchmarks.overload.clients import endpoint, queue_url
from benchmarks.overload.generator import Meanwhile, offer

HOME = "b"
"""This region leads both queues. It is 40 ms from the two others."""
LOUD_QUEUE, QUIET_QUEUE = "loud", "quiet"
CLIENTS, CLIENT_CONNECTIONS, ATTEMPTS_MAX = 20, 50, 3
QUIET_POOL = Pool(clients=1, slots=10, standing=True)
QUIET_PER_S = 20
QUIET_LEAD_S = 1.0
"""The quiet queue is already in use when the flood begins."""
PROBE_S = 4.0
"""A peak is measured for so long, after half as long for each number of callers."""
SETTLE_S = 1.0
"""The stored messages are counted again after this time."""


@dataclass
class Measurement:
    """Rates count calls. A figure that is NaN was not measured, and ``remark`` has what only one mix measures.

    ``surplus`` is the number of messages that the loud queue has gained, less the acknowledged ones.
    ``outage_s`` is the longest time after a fault in which one of the queues acknowledged nothing.
    """

    loud: list[Call]
    quiet: list[Call]
    goodput_per_s: float
    capacity_per_s: float = math.nan
    surplus: float = math.nan
    takeovers: float = math.nan
    manager_peak_bytes: float = math.nan
    outage_s: float = math.nan
    remark: str = ""


class Testbed:
    """``limits`` ends before the processes do. A steady load lasts ``seconds``. Methods raise RuntimeError."""

    def __init__(self, processes: Processes, cluster: Cluster, seconds: float, limits: ExitStack, clients: int) -> None:
        self.processes = processes
        self.network = processes.network
        self.cluster = cluster
        self.limits = limits
        self._seconds = seconds
        self._pool = Pool(clients, CLIENT_CONNECTIONS, attempts_max=ATTEMPTS_MAX)
        self._credentials: Credentials | None = None
        self._stored_by_probes = 0

    def start(self, body_bytes: int, site: str) -> Load:
        """Starts the cluster. Returns a load on the loud queue from ``site``, without a rate."""
        if isinstance(self.cluster, ShadowQ):
            self._credentials = self.cluster.credentials = Credentials(self.processes.folder)
            self._credentials.client_tls.set_ecdh_curve(KEY_EXCHANGE)
        start_cluster(self.processes, self.cluster, dict.fromkeys((LOUD_QUEUE, QUIET_QUEUE), HOME))
        if isinstance(self.cluster, ShadowQ):
            wait_until(self.processes, self._forbid_promotions)
        wait_until(self.processes, self.cluster.require_leaders)
        load = Load(self.cluster.client, site, LOUD_QUEUE, self._pool, self._seconds)
        return replace(load, body_bytes=body_bytes, credentials=self._credentials)

    def peak_per_s(self, load: Load, callers: tuple[int, ...]) -> float:
        """The goodput of a closed loop beside the quiet queue, with the best of these numbers of callers.

        The best one runs again: where the machine's speed varies, a maximum would only find its quickest seconds.
        Connections are opened beforehand, because handshakes would lower the peak and so flatter the goodput.
        """

        def goodput(count: int, seconds: float) -> float:
            probe = replace(load, pool=Pool(1, count, standing=True), callers=count, seconds=seconds)
            return goodput_per_s(offer(self.network, [probe, _quiet_beside(probe)])[0], RAMP_SHARE * seconds, seconds)

        peak = goodput(max(callers, key=lambda count: goodput(count, PROBE_S / 2)), PROBE_S)
        if not peak:
            raise RuntimeError("no call was acknowledged while the peak was measured")
        self._stored_by_probes = self._stored()
        return peak

    def measure(self, load: Load, meanwhile: Meanwhile | None = None, *, lasts_s: float = 0.0) -> Measurement:
        """Offers the load beside the quiet queue, which goes on for ``lasts_s`` if the load's effect outlasts it."""
        quiet = replace(_quiet_beside(load), seconds=lasts_s or load.seconds, lead_s=QUIET_LEAD_S)
        takeovers = self._takeovers()
        loud, calls = offer(self.network, [load, quiet], meanwhile)
        self.processes.check()
        goodput = goodput_per_s(loud, RAMP_SHARE * load.seconds, load.seconds)
        measured = Measurement(loud, [call for call in calls if call.ended_s >= 0], goodput)
        if isinstance(self.cluster, ShadowQ):
            measured.surplus = self._stored() - self._stored_by_probes - len(with_outcome(loud, "ok"))
            measured.takeovers = self._takeovers() - takeovers
            managers = (self.processes.pid(region, "manager") for region in REGIONS)
            measured.manager_peak_bytes = max(map(peak_resident_bytes, managers))
        return measured

    def _forbid_promotions(self) -> None:
        """Otherwise a saturated manager or link could give the queues away. So every takeover is unplanned."""
        for queue in (LOUD_QUEUE, QUIET_QUEUE):
            self._call(queue, "SetQueueAttributes", Attributes={"PromotionCpuPercent": "0"})

    def _takeovers(self) -> float:
        cluster = self.cluster
        if not isinstance(cluster, ShadowQ):
            return math.nan
        seen: list[float] = []

        def count() -> None:
            seen.append(sum(cluster.counted(region, "shadowq_takeovers_total") for region in REGIONS))

        wait_until(self.processes, count)
        return seen[0]

    def _stored(self) -> int:
        """Counts the loud queue's messages until their number stands still: a send may be stored late."""
        seen: list[int] = []

        def count() -> None:
            name = "ApproximateNumberOfMessages"
            seen.append(int(self._call(LOUD_QUEUE, "GetQueueAttributes", AttributeNames=[name])["Attributes"][name]))

        wait_until(self.processes, count)
        while len(seen) == 1 or seen[-1] != seen[-2]:
            time.sleep(SETTLE_S)
            wait_until(self.processes, count)
        return seen[-1]

    def _call(self, queue: str, operation: str, **fields: object) -> Json:
        async def call() -> Json:
            async with SqsClient(endpoint(HOME), 1, self._credentials) as client:
                return await client.call(operation, {"QueueUrl": queue_url(HOME, queue), **fields})

        return asyncio.run(call())


def _quiet_beside(load: Load) -> Load:
    return Load(
        load.client, load.site, QUIET_QUEUE, QUIET_POOL, load.seconds, QUIET_PER_S, credentials=load.credentials
    )
