"""The workload: its size, and which queue gets which consumers and messages.

Model: the k-th queue gets a share of 1/k of the messages, and of half of the consumers. The other consumers are spread
evenly. The seed is fixed, so every system has the same consumers, and the same sends at each rate.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from benchmarks.harness.network import REGIONS

BODY_BYTES = 1000
BATCH = 10
"""A consumer asks for up to this many messages."""
SHORT_POLL_PAUSE_S = 3.0
"""A consumer sleeps this long after an empty short poll."""


class Send(NamedTuple):
    after_s: float
    region: str
    queue: str


class Workload(msgspec.Struct, frozen=True):
    """``rates`` are in messages per second, and each is measured for ``seconds``."""

    queues: int = 200
    consumers: int = 2000
    rates: tuple[int, ...] = (0, 100, 200, 300, 400, 600, 800)
    seconds: float = 15.0
    wait_s: int = 20
    fifo: bool = False
    shared_connections: bool = False

    def homes(self) -> dict[str, str]:
        """Returns the region in which each queue is created. The busiest queue is first."""
        names = (f"q{number}{'.fifo' if self.fifo else ''}" for number in range(self.queues))
        return dict(zip(names, itertools.cycle(REGIONS)))

    def places(self, regions: Sequence[str]) -> list[tuple[str, str]]:
        """Returns each consumer's region and queue. The first consumers cover every queue once."""
        chance, names = random.Random(0), list(self.homes())
        queues = list(itertools.islice(itertools.cycle(names), max(self.queues, self.consumers // 2)))
        queues += chance.choices(names, cum_weights=self._shares(), k=self.consumers - len(queues))
        return [(chance.choice(regions), queue) for queue in queues]

    def sends(self, rate: int, regions: Sequence[str]) -> Iterator[Send]:
        """Yields a Poisson process without end, or nothing at the rate 0."""
        chance, names, shares = random.Random(rate), list(self.homes()), self._shares()
        after_s = 0.0
        while rate:
            after_s += chance.expovariate(rate)
            yield Send(after_s, chance.choice(regions), chance.choices(names, cum_weights=shares)[0])

    def _shares(self) -> list[float]:
        return list(itertools.accumulate(1 / rank for rank in range(1, self.queues + 1)))
