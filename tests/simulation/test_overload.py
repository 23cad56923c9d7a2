"""Scripted cases of overload, in virtual time. The profile ``overload`` draws others."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest

from distribution_manager.core.manager_messages import Verdict
from distribution_manager.core.overload import congestion_window
from distribution_manager.core.overload.bottleneck import bottleneck_of
from distribution_manager.core.routing.nearby_replica import NearbyReplicas
from shadowq.protocol.commands import Content, Receive, Send
from tests.simulation.cases import further
from tests.simulation.cluster.loop import MS
from tests.simulation.overload.costs import Capacities
from tests.simulation.overload.peak import PeakWorld
from tests.simulation.overload.world import LoadedWorld, goodput, percentile

SIZE, PER_S = 50_000, 60
RATE, QUIET_S_MAX = 12.5e6, 0.5
LINK = Capacities(link=SIZE * PER_S)


def statuses(*calls):
    return {call.status for some in calls for call in some}


@pytest.mark.slow
@pytest.mark.parametrize("times", [2, further(4)])
@pytest.mark.parametrize(
    ("resource", "region", "size"),
    [further("link", "a", 60_000), ("link", "b", 1_000_000), ("disk", "a", 50_000), ("disk_quota", "a", 250_000)],
)
def test_a_flood_fills_its_resource_spares_a_quiet_queue_and_is_refused_in_time(resource, region, size, times):
    world = LoadedWorld(Capacities(**{resource: RATE}))
    quiet = world.produce(region, [0], 100, 20, 14)
    world.run_until(1)
    sends = world.produce(region, [1], size, times * RATE / size, 14)
    world.run_until(20)
    assert goodput(sends, 5, 14) > 0.75 * RATE / size
    assert statuses(quiet) == {"ok"}
    assert percentile(quiet, 0.99) < QUIET_S_MAX
    assert statuses(sends) == {"ok", resource.removesuffix("_quota")}
    assert max(call.took_s for call in sends) < 6
    assert world.stored() == sum(call.status == "ok" for call in sends + quiet)
    assert {record.epoch for record in world.records().values()} == {1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("region", "size", "link", "queues", "trip_ms"),
    [("b", SIZE, 3e6, 1, 40), ("a", 250_000, RATE, 5, 40), ("b", 250_000, RATE, 1, 40)],
)
@pytest.mark.parametrize("lasts_s", [0.05, further(1.5)])
def test_a_burst_that_takes_three_seconds_to_drain_is_absorbed(*, region, size, link, queues, trip_ms, lasts_s):
    world = LoadedWorld(Capacities(link=link), queues, trip_ms)
    burst = world.produce(region, list(range(queues)), size, 3 * link / size / lasts_s, lasts_s)
    world.run_until(4 + 30 * trip_ms / 1000)
    assert statuses(burst) == {"ok"}


@pytest.mark.slow
def test_keys_share_equally_however_many_queues_they_use():
    world = LoadedWorld(LINK, 5)
    many = world.produce("b", [1, 2, 3, 4], SIZE, 4 * PER_S, 8, key="many")
    one = world.produce("b", [0], SIZE, PER_S, 8, key="one")
    world.run_until(8)
    assert goodput(one, 2, 8) == pytest.approx(goodput(many, 2, 8), rel=0.1)
    (saturation,) = world.managers["mb"].core.env.load.saturations
    assert (saturation.bottleneck.resource, saturation.users[0].key) == ("link", "many")
    world.run_until(16)
    assert world.managers["mb"].core.env.load.saturations == ()


@pytest.mark.slow
def test_a_quiet_queue_does_not_wait_for_a_turn_of_every_flooded_one():
    world = LoadedWorld(Capacities(link=6e6), 21)
    world.produce("b", list(range(1, 21)), 250_000, 100, 5)
    quiet = world.produce("b", [0], 20_000, 4, 5)
    world.run_until(6)
    assert percentile(quiet, 0.5) < 0.4, "a turn of all takes 0.8 s"


@pytest.mark.slow
def test_a_quiet_queue_with_huge_messages_is_served_among_many_floods():
    world = LoadedWorld(LINK, 17)
    world.produce("a", list(range(1, 17)), SIZE, 2 * PER_S, 10)
    world.run_until(2)
    quiet = world.produce("a", [0], 1_000_000, 0.3, 8)
    world.run_until(12)
    assert statuses(quiet) == {"ok"}


@pytest.mark.slow
@pytest.mark.parametrize("region", "ab")
def test_consumers_keep_up_with_a_flood_of_sends(region):
    world = LoadedWorld(LINK)
    sends = world.produce("b", [0], SIZE, 4 * PER_S, 9)
    world.run_until(2)
    receives, deletes = world.consume(region, 0, 20, 9)
    world.run_until(9)
    assert goodput(receives, 2, 9) > goodput(sends, 2, 9) > 0.1 * PER_S
    world.run_until(11)
    assert percentile(deletes, 0.9) < 1 < percentile([call for call in sends if call.status == "ok"], 0.5)


@pytest.mark.slow
@pytest.mark.parametrize("region", [further("a"), "b"])
def test_waiting_sends_do_not_make_replicas_keep_the_bodies_of_deleted_messages(region):
    world = LoadedWorld(Capacities(disk=5e6))
    world.produce(region, [0], 100_000, 200, 8)
    _, deletes = world.consume(region, 0, 2, 8)
    machine = world.node_list[0].core.replicas[world.shards[0]].machine
    assert max(world.run_until(step / 4) or machine.kept_results_bytes() for step in range(32)) <= 1e6
    assert len(deletes) > 30


@pytest.mark.slow
def test_waiting_long_polls_do_not_flood_a_link_that_replication_fills():
    world = LoadedWorld(LINK)
    receives, _ = world.consume("b", 1, 100, 6)
    world.run_until(1)
    sends, quiet = world.produce("a", [1], SIZE, 2 * PER_S, 6), world.produce("b", [0], 100, 10, 6)
    world.run_until(16)
    assert "failed" not in statuses(sends, receives)
    assert percentile(quiet, 0.99) < 1.5


def test_a_huge_result_does_not_wait_for_a_silent_nearby_replica():
    world = LoadedWorld(Capacities())
    world.produce("a", [1], 1_000_000, 15, 1)
    world.run_until(3)
    receive = world.call("b", "", 1, Receive(10, 30_000))
    world.run_until(3.01)
    world.network.cut_ways([way for other in world.processes for way in (("nb", other), (other, "nb"))])
    world.run_until(4.5)
    assert (receive.status, receive.messages) == ("ok", 10)


@pytest.mark.slow
@pytest.mark.parametrize("size", [further(30_000), 250_000])
def test_a_route_that_becomes_longer_keeps_its_throughput(size):
    world = LoadedWorld(LINK)
    sends, _ = world.produce("a", [0], size, 0.8 * LINK.link / size, 20), world.produce("a", [1], 100, 5, 20)
    world.run_until(6)
    world.network.added_us.update({(a, b): 15 * MS for a in world.processes for b in world.processes if a[1] != b[1]})
    world.run_until(21)
    assert statuses(sends) == {"ok"}


@pytest.mark.slow
def test_a_route_that_becomes_longer_than_the_credit_window_allows_for_recovers():
    world = LoadedWorld(LINK)
    sends = world.produce("a", [0], SIZE, 0.8 * PER_S, 40)
    world.run_until(3)
    world.network.added_us.update({(a, b): 230 * MS for a in world.processes for b in world.processes if a[1] != b[1]})
    world.run_until(40)
    assert goodput(sends, 30, 40) > 0.75 * PER_S


@pytest.mark.slow
def test_a_backlog_drains_from_the_nearby_shadow_faster_than_a_link_could_carry_it():
    world = LoadedWorld(LINK)
    world.produce("a", [1], 10_000, 250, 6)
    world.run_until(7)
    quiet = world.produce("b", [0], 100, 20, 11)
    receives, _ = world.consume("b", 1, 80, 11)
    world.run_until(12)
    assert percentile(quiet, 0.99) < QUIET_S_MAX
    assert goodput(receives, 7, 8) * 10_000 > 4 * LINK.link


@pytest.mark.slow
def test_many_consumers_of_a_distant_backlog_leave_the_link_to_a_quiet_queue(monkeypatch):
    monkeypatch.setattr(NearbyReplicas, "choose", lambda *_: "")  # as in a region without a replica
    world = LoadedWorld(LINK)
    world.produce("a", [1], 10_000, 250, 6)
    world.run_until(7)
    quiet = world.produce("b", [0], 100, 20, 11)
    receives, _ = world.consume("b", 1, 80, 11)
    world.run_until(12)
    assert percentile(quiet, 0.99) < QUIET_S_MAX
    assert goodput(receives, 8, 11) * 10_000 > 0.8 * LINK.link


@pytest.mark.slow
@pytest.mark.parametrize("region", "ab")
def test_receives_do_not_time_out_behind_others_whose_messages_come_back_at_once(region):
    world = LoadedWorld(LINK)
    world.produce("a", [1], 20_000, 1, 0.1)
    world.run_until(1)
    receives = [world.call(region, "", 1, Receive(10, 0)) for _ in range(300)]
    quiet = world.produce(region, [0], 100, 10, 7)
    world.run_until(8)
    assert all(call.status == "ok" and call.messages for call in receives)
    assert percentile(quiet, 0.99) < QUIET_S_MAX


@pytest.mark.slow
def test_idle_long_polls_do_not_spin_through_the_log_while_delayed_messages_become_due():
    world = LoadedWorld(Capacities())
    receives, deletes = world.consume("a", 1, 100, 6)
    for number in range(250):
        world.run_until(number / 50)
        world.call("a", "", 1, Send([Content("x", delay_ms=1_000)]))
    world.run_until(9)
    assert statuses(receives) == {"ok"}
    assert len(receives) < len(deletes) + 6 * 100


@pytest.mark.slow
@pytest.mark.parametrize(("dark", "clients", "trip_ms"), [("a", "bc", 40), further("a", "b", None), ("b", "a", None)])
@pytest.mark.parametrize("size", [further(20_000), 250_000])
@pytest.mark.parametrize("seed", [7, further(2)])
def test_a_region_goes_dark_at_four_fifths_of_the_capacity(dark, clients, trip_ms, size, seed):
    """The spare fifth of the link takes ten seconds for a backlog of two and a half."""
    world = LoadedWorld(Capacities(link=12.5e6), 1, trip_ms, seed=seed)
    sends = [world.produce(region, [0], size, 10e6 / size / len(clients), 17) for region in clients]
    world.run_until(6)
    world.darken(dark)
    world.run_until(19)
    assert statuses(*sends) == {"ok"}
    assert max(call.took_s for some in sends for call in some) < 2.5
    assert max(some[-1].took_s for some in sends) < 0.3


@pytest.mark.slow
def test_disks_that_become_ten_times_slower_in_a_flood_lose_nothing_and_the_path_recovers():
    world = LoadedWorld(Capacities(disk=3e6))
    sends = world.produce("b", [1], 250_000, 24, 8)
    world.run_until(5)
    world.capacities = Capacities(disk=3e5)
    world.run_until(30)
    after = world.produce("b", [1], 100, 10, 31)
    world.run_until(32)
    assert statuses(after) == {"ok"}
    counts = Counter(call.status for call in sends + after)
    assert counts["ok"] <= world.stored() <= counts["ok"] + counts["failed"]


@pytest.mark.slow
def test_a_disk_that_is_slow_to_sync_is_not_taken_for_a_full_one():
    world = LoadedWorld(Capacities(), fsync_us=60 * MS)
    quiet = world.produce("a", [0], 100, 20, 12)
    world.run_until(4)
    sends = world.produce("a", [1], 20_000, 400, 12)
    world.run_until(16)
    assert statuses(quiet, sends) == {"ok"}


def test_a_wait_for_a_path_that_acknowledges_nothing_makes_a_call_overdue():
    world, taken = LoadedWorld(LINK), []
    world.managers["ma"].leader(world.shards[1]).take = taken.append
    for _ in range(2):
        world.call("a", "", 1, Send([Content("x" * 200_000)]))
    world.run_until(0.4)
    world.managers["ma"].input_now(taken.pop().finish, Verdict.EXPIRED)
    world.run_until(0.5)
    assert len(taken) == 1
    assert world.managers["ma"].core.router.has_overdue(world.shards[1], 400)


def test_a_call_that_still_waits_for_a_silent_path_is_overdue():
    world = LoadedWorld(LINK)
    world.managers["ma"].leader(world.shards[0]).take = lambda request: None
    for queue in (0, 1):
        world.call("a", "", queue, Send([Content("x" * 200_000)]))
    world.run_until(0.4)
    assert world.managers["ma"].core.admission.waiting_calls == 1
    assert world.managers["ma"].core.router.has_overdue(world.shards[1], 300)


@pytest.mark.slow
def test_a_stuck_shard_does_not_hold_up_the_others_of_its_path():
    world = LoadedWorld(LINK)
    world.managers["ma"].leader(world.shards[1]).take = lambda request: None
    stuck, healthy = world.produce("b", [1], SIZE, 20, 6), world.produce("b", [0], SIZE, 20, 6)
    world.run_until(7)
    assert (statuses(stuck), statuses(healthy)) == ({"failed"}, {"ok"})
    assert percentile(healthy, 0.5) < 0.2


@pytest.mark.slow
def test_without_a_window_a_flood_makes_calls_time_out(monkeypatch):
    for bound in ("MIN", "MAX"):
        monkeypatch.setattr(congestion_window, f"SIZE_BYTES_{bound}", 1 << 40)
    world = LoadedWorld(LINK)
    quiet, sends = world.produce("b", [0], 100, 20, 6), world.produce("b", [1], SIZE, 4 * PER_S, 6)
    world.run_until(17)
    assert "failed" in statuses(sends)
    assert percentile(quiet, 0.99) > QUIET_S_MAX


@pytest.mark.slow
def test_a_random_flood_fails_if_its_window_never_opens(monkeypatch):
    for bound in ("MIN", "MAX"):
        monkeypatch.setattr(congestion_window, f"SIZE_BYTES_{bound}", 1)
    assert "goodput" in {check for check, _ in PeakWorld(22).run().violations}


def test_an_idle_processor_is_not_blamed_when_all_links_are_thin():
    world = LoadedWorld(LINK)
    world.run_until(1)
    env = world.managers["ma"].core.env
    for link in env.links.nodes.values():
        link.round_trip = SimpleNamespace(queued_ms=80)
    assert bottleneck_of(env, "ma", env.links.nodes).resource == "link"


@pytest.mark.parametrize("cpu", [0.1, 0.4])
def test_the_full_link_is_named_although_a_lagging_replicas_link_is_idle(cpu):
    world = LoadedWorld(LINK)
    world.run_until(1)
    env = world.managers["ma"].core.env
    env.load.cpu, env.links.nodes["nb"].round_trip = cpu, SimpleNamespace(queued_ms=15)
    assert str(bottleneck_of(env, "ma", env.links.nodes)) == "the link from ma to nb"
