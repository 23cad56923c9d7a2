"""In spite of faults, every manager learns the latencies that the others publish. Old measurements are removed."""

from __future__ import annotations

from itertools import combinations

import pytest

from distribution_manager.core.placement.latency_report import PUBLISH_INTERVAL_MIN_MS
from tests.simulation.cases import further
from tests.simulation.cluster.loop import MS
from tests.simulation.plan import make_plan
from tests.simulation.watch import watching
from tests.simulation.world import World


@pytest.mark.parametrize("seed", [1, further(2), 6])
@pytest.mark.slow
def test_after_the_faults_every_manager_knows_all_latencies(seed: int) -> None:
    world = World(make_plan(seed))
    assert world.run().verdict == "valid"
    with watching(world.watch):  # the last commit notice may still come
        world.loop.run(world.loop.now_us + 2 * PUBLISH_INTERVAL_MIN_MS * MS)
    homes = {manager.region for manager in world.managers.values() if manager.alive}
    published = [item.key for item in world.cluster.list_prefix_always("latency/")]
    assert published == sorted(f"latency/{name}" for name, manager in world.managers.items() if manager.alive)
    for manager in world.managers.values():
        core = manager.core
        for one, other in combinations(world.plan.regions, 2):
            if one in homes or other in homes:
                assert core.topology.between(one, other), (manager.name, one, other)
        assert len(core.env.links._round_trips) <= len(world.processes)
