"""Takeovers without etcd, at the worst moments. A Script fails by itself if any check of the simulation does.

Each test finds one of the deliberate faults in outages/mutations.py.
"""

from __future__ import annotations

from itertools import product

import pytest

from distribution_manager.core.limits import WELL_AFTER_MS
from tests.simulation.cluster.loop import MS, SECOND
from tests.simulation.outages.script import Script, fault
from tests.simulation.plan import Fault

pytestmark = pytest.mark.slow

SLOW_US = 500 * MS
"""So long do clients think where their calls only have to keep the pulses quick."""


def split(lasts_s: float, after_s: float = 0) -> list[Fault]:
    """Two of three replicas are cut off from the owner, from two spare nodes, and from etcd's majority."""
    return [fault("link_cut", lasts_s, one + other, after_s) for one, other in product("ade", "bc")]


def successors(run: Script) -> list[str]:
    return [takeover.manager for takeover in run.history.takeovers]


def test_a_successor_that_restarts_does_not_use_its_epoch_again() -> None:
    """Nodes stall until it has registered again: before, it would take the lock."""
    restarts = [fault("owner_restart", 0, region, after_s=1.2) for region in "bc"]
    run = Script(fault("region_dark", 10), *restarts, fault("nodes_pause", 6, after_s=1.2), think_us=SLOW_US)
    assert run.owners.happened["claims"] == 2


def test_a_replaced_owner_that_reaches_etcd_changes_no_replica_set() -> None:
    run = Script(*split(7), regions="abcde", heal_after_ms=1_000, think_us=SLOW_US)
    assert successors(run)[0] == "mb"
    assert run.longest_call_s() < 1


class SplitAtChange(Script):
    """The split begins at the moment when etcd gets another replica set, which no log has yet."""

    has_split = False

    def _start_clients(self, kind: object) -> None:
        super()._start_clients(kind)
        self.cluster.listeners.append(self._look)

    def _look(self) -> None:
        if not self.has_split and any(record.version > 1 for record in self.records().values()):
            self.has_split = True
            for cut in split(3):
                self.faults._begin(cut)


def test_a_successor_with_an_old_record_does_not_serve_with_the_old_set() -> None:
    run = SplitAtChange(fault("evacuation", 2, "b"), regions="abcde", think_us=SLOW_US)
    assert run.has_split
    assert all(takeover.at_us > run.history.faults[-2].ended_us for takeover in run.history.takeovers)


def test_a_successor_changes_no_layout_before_etcd_names_it() -> None:
    run = Script(
        fault("etcd_away", 9, after_s=-2),
        fault("region_dark", 5, after_s=-1.5),
        attributes={"MaxShards": "2", "ShardMessageRate": "3"},
        shards=True,
        quick_promotion=True,
        weights={"send": 1, "recreate": 0},
        think_us=SLOW_US,
        load_us=14 * SECOND,
    )
    assert run.owners.happened["claims"]
    assert [queue.shards for queue in run.metadata().values()] == [2]


def test_a_second_failure_does_not_wait_for_etcd_either() -> None:
    failures = fault("etcd_away", 5), fault("region_dark", 5), fault("owner_pause", 3, "b", after_s=2)
    run = Script(*failures, think_us=SLOW_US)
    assert successors(run) == ["mb", "mc"]
    assert run.longest_call_s("c") < 1.5


def test_an_asynchronous_queue_keeps_its_owner_through_a_short_silence() -> None:
    silence = fault("region_dark", 0.7)
    assert successors(Script(silence, think_us=SLOW_US)) == ["mb"]
    bounds = {"ahead_ms": 400, "ahead_messages": 5_000}
    run = Script(silence, attributes={"Acknowledge": "first"}, asynchronous=True, bounds=bounds, think_us=SLOW_US)
    assert successors(run) == []


def test_nodes_that_have_stalled_suspect_nobody() -> None:
    run = Script(fault("nodes_pause", 1), think_us=SLOW_US)
    assert (run.watch.suspicions, successors(run)) == (0, [])


def test_a_region_that_flaps_gets_its_shard_back_only_when_it_has_been_well() -> None:
    flaps = [fault("region_dark", 1, after_s=after_s) for after_s in (0, 6)]
    run = Script(*flaps, attributes={"Failback": "true"}, quick_promotion=True, think_us=SLOW_US, load_us=24 * SECOND)
    assert successors(run) == ["mb", "ma"]
    assert run.history.takeovers[1].at_us > run.history.faults[1].ended_us + WELL_AFTER_MS * MS
