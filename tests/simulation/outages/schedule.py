"""What a seed of the profile ``outages`` decides.

Model: a run has a few episodes. In each a region fails. Shortly before, replica sets may change while managers hear
nothing from etcd. Shortly after, when etcd may still have no leader, something else may fail.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from tests.simulation.cluster.loop import MS, SECOND

LOAD_US = 10 * SECOND
EPISODE_US = 4_500 * MS
REGIONS = (3, 3, 3, 4, 4, 5)
MANAGERS = (3, 3, 3, 4)
"""At most. Their pulses are most of a run's work."""
MIXTURES = ("plain", "sets", "sets", "sets", "shards", "deletions", "async")
OUTAGES = (
    *("region_dark", "region_dark", "region_killed", "link_cut", "region_deaf", "region_lossy", "region_flapping"),
    *("owner_pause", "owner_hidden", "owner_hidden"),
)
SECOND_FAILURES = ("owner_restart", "owner_restart", "manager_crash", "node_pause", "node_crash", "handoff", *OUTAGES)
SET_CHANGES = ("factor", "factor", "evacuation", "evacuation", "store_wiped", "node_gone")


def draw_faults(random: Random, mixture: str) -> Iterator[tuple[int, str, int]]:
    """(at_us, kind, lasts_us) of each fault."""

    def maybe(chance: float, kinds: tuple[str, ...], after_s: float, lasts_s: float) -> Iterator[tuple[int, str, int]]:
        at_us = outage_us + int(after_s * SECOND)
        if random.random() < chance and at_us < LOAD_US:
            yield max(0, at_us), random.choice(kinds), int(lasts_s * SECOND)

    def some_time_s() -> float:
        return random.choice((uniform(0.1, 1), uniform(1, 4), uniform(3, 8)))

    uniform = random.uniform
    for episode_us in range(2 * SECOND, LOAD_US, EPISODE_US):
        outage_us = episode_us + random.randrange(SECOND)
        yield from maybe(0.6, ("etcd_leader_moved",), -0.3, 0)
        yield from maybe(1, OUTAGES, 0, random.choice((some_time_s(), uniform(3, 8))))
        yield from maybe(0.4, ("watch_lag",), uniform(-3, -1), uniform(3, 9))
        yield from maybe(0.25, ("etcd_away", "heirs_cut"), uniform(-0.5, 0.5), uniform(1, 8))
        for _ in range(2):
            yield from maybe(0.4, SECOND_FAILURES, uniform(0.2, 2.5), some_time_s())
        for _ in range(3 if mixture == "sets" else 0):
            yield from maybe(0.6, SET_CHANGES, random.choice((uniform(-2.5, 0), uniform(-0.7, 1))), uniform(2, 8))
