"""How managers measure round trips and publish them, and the distances between regions that result."""

from __future__ import annotations

import pytest

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import (
    LatencyRecord,
    LinkStats,
    ManagerProcess,
    decode_record,
    latency_key,
)
from distribution_manager.core.etcd.transactions import Change, Outcome, Put, Transaction
from distribution_manager.core.link_health.link import LATE_MS, RoundTrip
from distribution_manager.core.metadata.etcd_cache import Directory
from distribution_manager.core.placement.latency_report import (
    PUBLISH_INTERVAL_MAX_MS,
    PUBLISH_INTERVAL_MIN_MS,
    SAMPLES_MIN,
    LatencyReport,
    effective_ms,
)
from distribution_manager.core.placement.placement import UNKNOWN_ROUND_TRIP_MS, placements
from shadowq.now import Now
from shadowq.protocol.limits import HEARTBEAT_INTERVAL_MS
from shadowq.protocol.node_messages import Welcome
from shadowq.protocol.versions import OLDEST_DATA
from tests.simulation.cluster.virtual_cluster import World


class Reporter:
    """A latency report on links whose round trips the test sets. The directory sees the published records."""

    def __init__(self) -> None:
        self.ms = 1_000
        self.directory = Directory()
        self.env = Environment(ManagerProcess(manager="m", process_id=1), "here", self.directory, lambda: 1)
        self.links = self.env.links
        self.report = LatencyReport(self.env)
        self.published: list[LatencyRecord] = []
        self.etcd_up = True

    def link(self, node: str, region: str, *samples_ms: float) -> None:
        self.links.node_up(node, Welcome(OLDEST_DATA, "test", node, region, f"{node}1", 0), self.ms)
        for sample_ms in samples_ms:
            self.links.nodes[node].round_trip.add(sample_ms)

    def published_during(self, duration_ms: int) -> int:
        """Lets time pass. Returns how many records were published."""
        before = len(self.published)
        for _ in range(duration_ms // HEARTBEAT_INTERVAL_MS):
            self.ms += HEARTBEAT_INTERVAL_MS
            self.env.now = self.env.clock.now = self._now()
            self.report.tick()
            while self.env.work.transactions:
                transaction, done = self.env.work.transactions.pop()
                self._carry_out(transaction)
                done(Outcome(True, len(self.published), {}) if self.etcd_up else None)
        return len(self.published) - before

    def _carry_out(self, transaction: Transaction) -> None:
        (change,) = transaction.changes
        assert isinstance(change, Put)
        assert change.leased
        self.published.append(decode_record(LatencyRecord, change.key, change.value))
        if self.etcd_up:
            self.directory.changes([Change(change.key, change.value, len(self.published))])

    def _now(self) -> Now:
        return Now(self.ms, self.ms + 1_700_000_000_000)


def test_round_trips_are_smoothed() -> None:
    trip = RoundTrip()
    for _ in range(100):
        trip.add(0)
    assert (trip.smoothed_ms, trip.jitter_ms, trip.loss) == (0, 0, 0)
    for _ in range(100):
        trip.add(40)
    assert trip.smoothed_ms == pytest.approx(40, abs=0.1)
    assert trip.jitter_ms < 1


def test_late_and_missing_answers_count_as_loss() -> None:
    trip = RoundTrip()
    for number in range(1_000):
        trip.add(80 + (LATE_MS + 100 if number % 20 == 0 else 0))
    assert trip.loss == pytest.approx(0.05, abs=0.03)
    quiet = RoundTrip()
    for number in range(1_000):
        quiet.add(80 + number % 7)
    assert quiet.loss == 0
    quiet.under_way = 6
    quiet.broken()
    assert quiet.loss == pytest.approx(6 / 64, abs=0.01)
    assert quiet.under_way == 0


def test_jitter_and_loss_increase_the_cost_of_a_link() -> None:
    plain = LinkStats(region="r", round_trip_ms=80)
    assert effective_ms(plain) == 80
    assert effective_ms(LinkStats(region="r", round_trip_ms=80, jitter_ms=10)) == 90
    assert effective_ms(LinkStats(region="r", round_trip_ms=80, loss=0.1)) == pytest.approx(80 + 0.1 * (80 + LATE_MS))


def test_a_report_is_published_soon_and_then_only_after_changes_or_a_long_time() -> None:
    reporter = Reporter()
    reporter.link("n", "there", *[30.0] * SAMPLES_MIN)
    assert reporter.published_during(PUBLISH_INTERVAL_MIN_MS) == 1
    assert reporter.published[0].nodes["n"] == LinkStats(
        region="there", round_trip_ms=30.0, jitter_ms=reporter.published[0].nodes["n"].jitter_ms
    )
    assert reporter.published_during(PUBLISH_INTERVAL_MAX_MS - PUBLISH_INTERVAL_MIN_MS) == 0
    assert reporter.published_during(2 * PUBLISH_INTERVAL_MIN_MS) == 1
    for _ in range(20):
        reporter.links.nodes["n"].round_trip.add(60)
    assert reporter.published_during(PUBLISH_INTERVAL_MIN_MS) == 1
    assert reporter.published[-1].nodes["n"].round_trip_ms > 55


def test_frequent_changes_do_not_cause_frequent_reports() -> None:
    reporter = Reporter()
    reporter.link("n", "there", *[30.0] * SAMPLES_MIN)
    count = 0
    for number in range(20):
        for _ in range(20):
            reporter.links.nodes["n"].round_trip.add(100 if number % 2 else 10)
        count += reporter.published_during(PUBLISH_INTERVAL_MIN_MS // 4)
    assert 4 <= count <= 5


def test_a_report_that_is_not_in_etcd_is_published_again() -> None:
    reporter = Reporter()
    reporter.link("n", "there", *[30.0] * SAMPLES_MIN)
    reporter.etcd_up = False
    assert reporter.published_during(3 * PUBLISH_INTERVAL_MIN_MS) == 3
    reporter.etcd_up = True
    assert reporter.published_during(3 * PUBLISH_INTERVAL_MIN_MS) == 1
    reporter.directory.changes([Change(latency_key("m"), None, 10)])
    assert reporter.published_during(PUBLISH_INTERVAL_MIN_MS) == 1


def test_links_that_are_down_are_not_reported() -> None:
    reporter = Reporter()
    reporter.link("n", "there", *[30.0] * SAMPLES_MIN)
    reporter.link("gone", "there", *[30.0] * SAMPLES_MIN)
    reporter.published_during(PUBLISH_INTERVAL_MIN_MS)
    reporter.links.node_down("gone")
    assert reporter.published_during(PUBLISH_INTERVAL_MIN_MS) == 1
    assert reporter.published[-1].nodes.keys() == {"n"}
    assert reporter.links._round_trips.keys() == {"nodes/n"}


def test_latencies_between_other_regions_come_from_etcd_and_are_kept_during_an_outage() -> None:
    """m1 is in region a. Only m2, in b, can measure how far b is from c."""
    delays = {("m1", "b"): 20, ("m1", "c"): 40, ("m2", "a"): 20, ("m2", "c"): 35, ("m2", "b"): 0}
    world = World(managers=2, delays=delays)
    topology = world.managers["m1"].topology
    world.run(1_000)
    assert topology.round_trip_ms("a", "c") == pytest.approx(80, abs=3)
    by_way_of_a_ms = topology.round_trip_ms("b", "a") + topology.round_trip_ms("a", "c")
    assert topology.round_trip_ms("b", "c") == by_way_of_a_ms > 75, "m2 has not published its latencies yet"
    assert topology.round_trip_ms("b", "elsewhere") == UNKNOWN_ROUND_TRIP_MS
    world.run(2 * PUBLISH_INTERVAL_MIN_MS)
    assert topology.round_trip_ms("b", "c") == topology.round_trip_ms("c", "b") == pytest.approx(70, abs=3)
    assert {item.manager for item in topology.links()} == {"m1", "m2"}
    world.etcd.set_available(False)
    world.run(5_000)
    assert topology.round_trip_ms("b", "c") == pytest.approx(70, abs=3)


def test_a_managers_report_disappears_with_its_lease() -> None:
    world = World(managers=2, delays={("m2", "c"): 35})
    world.run(2 * PUBLISH_INTERVAL_MIN_MS)
    topology = world.managers["m1"].topology
    assert topology.round_trip_ms("b", "c") == pytest.approx(70, abs=3)
    world.crash("m2")
    world.etcd.revoke(world.managers["m2"].etcd.lease)
    world.run(1_000)
    by_way_of_a_ms = topology.round_trip_ms("b", "a") + topology.round_trip_ms("a", "c")
    assert topology.round_trip_ms("b", "c") == by_way_of_a_ms < 70


def test_a_new_queue_has_its_primary_at_home_even_if_some_latencies_are_unknown() -> None:
    """Unknown latencies once counted as infinite. Then the latency after a failover was infinite too, and the home
    region was not chosen."""
    world = World(managers=1, delays={("m1", "b"): 2, ("m1", "c"): 2})
    world.run(1_000)
    topology = world.managers["m1"].topology
    assert not topology.between("b", "c")
    assert placements(topology.sites(), 3, topology, {"a": 1.0})[0].regions[0] == "a"
