"""Floods on disks that have a quota, little bandwidth, or stalls of their own."""

import pytest

from shadow_nodes.core import write_shaper
from tests.cluster.loop import MS
from tests.simulation.overload import tenants
from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.drain import DrainWorld
from tests.simulation.overload.peak import PeakWorld
from tests.simulation.overload.world import LoadedWorld, goodput, percentile
from tests.simulation.plan import make_plan
from tests.simulation.world import World

RATE, NORMAL_S = 10e6, 0.042


def flood(world, size, until_s, rate=2 * RATE):
    quiet = world.produce("a", [0], 100, 20, until_s)
    world.run_until(1)
    return quiet, world.produce("a", [1], size, rate / size, until_s)


@pytest.mark.slow
@pytest.mark.parametrize("size", [10_000, 50_000, 250_000, 1_000_000])
def test_a_quiet_queue_does_not_wait_for_a_quota_that_a_flood_would_use_up(size):
    world = LoadedWorld(Capacities(disk_quota=RATE))
    quiet, sends = flood(world, size, 16)
    world.run_until(17)
    assert percentile(quiet, 0.9) < 1.5 * NORMAL_S
    assert percentile([call for call in quiet if call.began_s > 2], 0.99) < 3 * NORMAL_S
    assert goodput(sends, 5, 16) > 0.8 * RATE / size
    assert {call.status for call in sends if call.began_s < 10} == {"ok", "disk"}


@pytest.mark.slow
@pytest.mark.parametrize("times", [0.5, 2])
def test_the_limit_follows_a_quota_that_changes(times):
    world = LoadedWorld(Capacities(disk_quota=RATE / 2))
    quiet, sends = flood(world, 100_000, 24)
    world.run_until(5)
    world.capacities = Capacities(disk_quota=times * RATE / 2)
    world.run_until(25)
    assert goodput(sends, 18, 24) > 0.8 * times * RATE / 2 / 100_000
    assert percentile([call for call in quiet if call.began_s > 18], 0.9) < 2 * NORMAL_S


@pytest.mark.slow
def test_a_quiet_call_waits_for_one_large_write_at_most():
    world = LoadedWorld(Capacities(disk=RATE))
    quiet, sends = flood(world, 500_000, 8)
    world.run_until(9)
    assert percentile([call for call in quiet if call.began_s > 2], 0.99) < NORMAL_S + 1.2 * 500_000 / RATE
    assert goodput(sends, 3, 8) > 0.85 * RATE / 500_000


@pytest.mark.slow
@pytest.mark.parametrize(("slow_share", "slow_ms"), [(0.01, 100), (0.02, 50), (0.1, 50), (0.2, 40)])
def test_an_uneven_disk_is_not_limited_to_less_than_a_link_carries(slow_share, slow_ms):
    world = LoadedWorld(Capacities(link=RATE))
    world.write = lambda node, written: node.timer((slow_ms if world.random.random() < slow_share else 2) * MS, written)
    _, sends = flood(world, 50_000, 20)
    world.run_until(20)
    assert goodput(sends, 6, 20) > 0.8 * RATE / 50_000


@pytest.mark.slow
def test_a_disk_that_stalls_whatever_the_size_gets_whole_writes_again():
    world = LoadedWorld(Capacities())
    world.write = lambda node, written: node.timer(world.random.choice((2, 80)) * MS, written)
    _, sends = flood(world, 40_000, 23, 3e6)
    world.run_until(23)
    assert goodput(sends, 8, 23) > 0.9 * 3e6 / 40_000


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), [(DrainWorld, 268108), (DrainWorld, 268165), (PeakWorld, 267480)])
def test_a_quota_is_found_before_quiet_calls_suffer(kind, seed):
    assert kind(seed).run().violations == []


@pytest.mark.slow
@pytest.mark.parametrize(("least_ms", "most_ms"), [(2, 35), (50, 50)])
def test_a_disk_whose_syncs_become_slow_or_jittery_still_takes_a_modest_load(least_ms, most_ms):
    world = LoadedWorld(Capacities())
    _, sends = flood(world, 30_000, 20, 3e6)
    world.run_until(3)
    world.write = lambda node, written: node.timer(world.random.uniform(least_ms, most_ms) * MS, written)
    world.run_until(24)
    settled = [call for call in sends if call.began_s > 12]  # a window takes some probes to learn the new latency
    assert {call.status for call in settled} == {"ok"}
    assert percentile(settled, 0.5) < NORMAL_S + 3 * most_ms / 1000


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 7))])
def test_holding_entries_breaks_no_promise_under_faults(monkeypatch, seed):
    """Other runs write too little for a limit."""
    release, released = write_shaper.WriteShaper.release, []

    def watched(self, now_ms, *, is_writing):
        due = release(self, now_ms, is_writing=is_writing)
        released.extend(message for messages in due.values() for message in messages)
        return due

    monkeypatch.setattr(write_shaper.WriteLimit, "tick", lambda self, now_ms: self._hold(1_000, 1_000, now_ms))
    monkeypatch.setattr(write_shaper.WriteShaper, "release", watched)
    monkeypatch.setattr(write_shaper, "QUIET_SHARE", 0.3)
    report = World(make_plan(seed)).run()
    assert (report.verdict, report.violations) == ("valid", [])
    assert len(released) > 50


@pytest.mark.slow
def test_bursts_of_several_owners_do_not_end_the_limit_in_a_long_flood(monkeypatch):
    monkeypatch.setattr(tenants, "PEAK_S", 50)
    monkeypatch.setattr(tenants, "END_S", 61)
    assert tenants.TenantsWorld(9).run().violations == []
