"""All clusters of this process: one, or with ``separate-regions`` one for each account and region.

Model: a cluster is made when a client first uses its account and region. All have the same clock.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from shadowq.now import Now
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.limits import OPERATION_HOLD_MS
from shadowq.protocol.topics import is_topic
from shadowq.runtime.clock import Clock
from shadowq_dev.account_region import Home
from shadowq_dev.cluster import Cluster
from shadowq_dev.declared_queues import DeclaredQueue, DeclaredQueues, joined
from shadowq_dev.settings import Settings
from shadowq_dev.storage import directory_of, stored_homes

CLUSTERS_MAX: Final = 100
STEP_MS: Final = OPERATION_HOLD_MS // 4
"""No request misses its deadline in one step."""
SETTLE_SECONDS: Final = 0.001
"""Enough for hundreds of turns of the event loop. An operation takes ten."""


class MovableClock(Clock):
    """``ahead_ms``: how far it is ahead of this machine's clocks."""

    ahead_ms = 0

    def now(self) -> Now:
        real = super().now()
        return Now(real.monotonic_ms + self.ahead_ms, real.clock_ms + self.ahead_ms)

    def timer_s(self, monotonic_ms: int) -> float:
        return super().timer_s(monotonic_ms - self.ahead_ms)


class Clusters:
    """``on_fatal``: called once a cluster cannot go on. Needs a running event loop."""

    def __init__(self, settings: Settings, on_fatal: Callable[[BaseException], None]) -> None:
        self._settings = settings
        self._on_fatal = on_fatal
        self._clock = MovableClock(asyncio.get_running_loop().time)
        self.clock_rests = asyncio.Event()
        self.clock_rests.set()
        self._clusters: dict[Home, Cluster] = {}
        self._changing = asyncio.Lock()
        """Held while the clock moves, and while a cluster starts: what it does then has deadlines, too."""

    async def start(self, port: int = 0) -> None:
        """Returns once all queues exist that are declared or on disk. Raises ConfigError."""
        settings, self._port = self._settings, port
        stored = [] if settings.data is None else stored_homes(settings.data, separate=settings.separate_regions)
        declared = [queue.home for queue in settings.queues if queue.home is not None]
        if not settings.separate_regions and (others := set(declared) - {settings.home}):
            account, region = others.pop()
            raise ConfigError(f"queues: one is in {region} of account {account}: this needs --separate-regions")
        for home in (settings.home, *stored, *declared):
            await self.at(home)

    @property
    def default(self) -> Cluster:
        """For requests that name no account and no region."""
        return self._clusters[self._settings.home]

    async def at(self, home: Home) -> Cluster:
        """The cluster for an account and a region. Raises ConfigError if it cannot be made."""
        cluster = self._clusters.get(home)
        if cluster is None:
            async with self._changing:
                cluster = self._clusters.get(home) or await self._start(home)
        return cluster

    async def _start(self, home: Home) -> Cluster:
        if len(self._clusters) >= CLUSTERS_MAX:
            raise ConfigError(
                f"separate-regions: {CLUSTERS_MAX} accounts and regions were used already, and there can be no more: "
                "use fewer, or start shadowq dev again"
            )
        settings = self._settings
        here = (queue for queue in settings.queues if (queue.home or settings.home) == home)
        queues = DeclaredQueues(here, template=joined(settings.queues).template)
        data = settings.data
        if data is not None and settings.separate_regions:
            data = directory_of(home, data)
        own = replace(settings, account_id=home.account, arn_region=home.region, queues=queues, data=data)
        if data is not None and any(is_topic(one.name) for one in queues):  # so that a wrong topic changes no data
            trial = tuple(one if is_topic(one.name) else DeclaredQueue(one.name, {}, {}) for one in queues)
            await (await self._started(replace(own, queues=trial, data=None))).stop()
        self._clusters[home] = await self._started(own)
        return self._clusters[home]

    async def _started(self, settings: Settings) -> Cluster:
        cluster = Cluster(settings, self._clock, self._on_fatal)
        try:
            await cluster.start(self._port)
        except BaseException:  # also if the client has hung up
            await cluster.stop()
            raise
        return cluster

    async def advance(self, milliseconds: int) -> None:
        """Puts the clock forward. Delays, timeouts and retention pass at once, as do the waits of long polls.

        Requests have deadlines. So while any is open, the time passes in steps, and after each step everything that is
        due happens. New ones wait until ``clock_rests``: long polls would follow each other for ever.
        """
        async with self._changing:
            self.clock_rests.clear()
            try:
                while milliseconds > 0:
                    busy = any(cluster.manager.open_requests for cluster in self._clusters.values())
                    step_ms = min(milliseconds, STEP_MS) if busy else milliseconds
                    milliseconds -= step_ms
                    self._clock.ahead_ms += step_ms
                    for cluster in self._clusters.values():
                        await cluster.notice_time()
                    await asyncio.sleep(SETTLE_SECONDS)
            finally:
                self.clock_rests.set()

    async def reset(self) -> None:
        """Deletes all queues. Those that are declared are made again."""
        for cluster in list(self._clusters.values()):
            await cluster.reset()

    async def stop(self) -> None:
        for cluster in self._clusters.values():
            await cluster.stop()
