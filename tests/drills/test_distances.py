"""Five regions at 0, 35, 80, 150 and 220 ms on a line: what managers measure, and where they place queues.

The tests compare only latencies that differ clearly, because a busy machine adds to them.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import combinations, permutations
from typing import Any

import pytest

from shadowq_tools.cli import main
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.relayed_cluster import RelayedCluster
from tests import waiting
from tests.distant_regions import links_on_a_line

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PLACES_MS = {"r0": 0, "r35": 35, "r80": 80, "r150": 150, "r220": 220}
KNOWN_WITHIN_S = 60.0
wait_for = partial(waiting.wait_for, within_s=KNOWN_WITHIN_S)
SENDS = 15
SENDERS = 8
CALLS_EACH = 10
KNOWN_SENDS = 150
"""More than FOLLOW_WEIGHT_MIN of moves/promotion_config.py, because old operations count less."""
APART_MS = 30
"""Latencies that differ by less are not compared."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RelayedCluster]:
    """A cluster whose managers have measured the latency between all regions."""
    data = tmp_path_factory.mktemp("cluster")
    with RelayedCluster(data, links_on_a_line(PLACES_MS), regions=PLACES_MS) as running:
        deadline = time.monotonic() + KNOWN_WITHIN_S
        for region in PLACES_MS:
            while (wrong := wrong_latency(measured(running, region))) is not None:
                assert time.monotonic() < deadline, f"{region} is wrong about {wrong}: {measured(running, region)}"
                time.sleep(0.1)
        yield running


def wrong_latency(report: dict[str, Any]) -> tuple[str, ...] | None:
    """Regions whose latency the manager does not know yet, or has in the wrong order. None: all are right.

    While processes start, the measured latencies are too high.
    """
    known = {tuple(pair["regions"]): pair.get("round_trip_ms", 0) for pair in report["pairs"] if pair["links"] == 4}
    for one, other in combinations(sorted(PLACES_MS), 2):
        if (one, other) not in known:
            return (one, other)
    for here, place_ms in PLACES_MS.items():
        away_ms = {other: abs(place_ms - other_ms) for other, other_ms in PLACES_MS.items() if other != here}
        found_ms = {other: known[min(here, other), max(here, other)] for other in away_ms}
        for near, far in permutations(away_ms, 2):
            if away_ms[far] - away_ms[near] >= APART_MS and found_ms[near] >= found_ms[far]:
                return (here, near, far)
    return None


def measured(cluster: RelayedCluster, region: str) -> dict[str, Any]:
    report: dict[str, Any] = cluster.ask(f"manager-{region}", "/admin/latency", 5.0)
    return report


def explained(cluster: RelayedCluster, region: str, queue: str) -> dict[str, Any]:
    report: dict[str, Any] = cluster.ask(f"manager-{region}", f"/admin/explain?queue={queue}", 5.0)
    return report


def created(cluster: RelayedCluster, region: str, name: str, **attributes: str) -> tuple[Any, str]:
    """A client in the region, and the URL of a new queue."""
    client = make_client(cluster.endpoints[region])
    return client, client.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]


def place(cluster: RelayedCluster, queue: str) -> list[str]:
    """The queue's regions, the primary's first."""
    # this manager may not know a new queue yet
    (report,) = wait_for(lambda: cluster.ask("manager-r0", f"/admin/status?queue={queue}", 5.0)["queues"])
    return [node.removeprefix("node-") for node in (report["primary"], *report["shadows"])]


@pytest.mark.parametrize("region", PLACES_MS)
def test_every_manager_knows_the_latency_between_all_regions(cluster: RelayedCluster, region: str) -> None:
    """No latency is shorter than the relay's delay. The fixture has waited until their order is right."""
    known = {tuple(pair["regions"]): pair["round_trip_ms"] for pair in measured(cluster, region)["pairs"]}
    assert len(known) == 10
    for (one, other), round_trip_ms in known.items():
        assert round_trip_ms >= abs(PLACES_MS[one] - PLACES_MS[other]), (one, other)


@pytest.mark.parametrize(("region", "nearest"), [("r0", "r35"), ("r220", "r150")])
def test_a_new_queue_has_its_primary_at_its_creator_and_a_shadow_in_the_nearest_region(
    cluster: RelayedCluster, region: str, nearest: str
) -> None:
    """The other shadow is not needed for a quorum, so its region matters little."""

    def seems_nearest() -> bool:
        """Placement also counts jitter, which is high for some time after processes have started."""
        pairs = [pair for pair in measured(cluster, region)["pairs"] if region in pair["regions"]]
        return nearest in min(pairs, key=lambda pair: pair["counts_ms"])["regions"]

    wait_for(seems_nearest)
    created(cluster, region, f"chosen-{region}")
    regions = place(cluster, f"chosen-{region}")
    assert regions[0] == region
    assert nearest in regions


def test_a_queues_attributes_matter_more_than_latency_and_explain_shows_it(
    cluster: RelayedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    client, url = created(cluster, "r0", "wishing", AllowedRegions="r0,r80,r150,r220", PreferredPrimaryRegion="r150")
    regions = place(cluster, "wishing")
    assert regions[0] == "r150"
    assert set(regions) < {"r0", "r80", "r150", "r220"}
    for _ in range(SENDS):
        client.send_message(QueueUrl=url, MessageBody="x")
    assert place(cluster, "wishing") == regions
    report = explained(cluster, "r35", "wishing")
    assert report["answered_by"] == "manager-r150"
    assert report["clients"] == {"r0": 1.0}
    current = [row for row in report["candidates"] if row["current"]]
    assert [row["primary"] for row in current] == ["node-r150"]
    assert {row["primary"] for row in report["candidates"] if row["preferred"]} == {"node-r150"}
    assert report["not_candidates"] == [
        {"node": "node-r35", "region": "r35", "why": "its region is not among AllowedRegions"}
    ]
    assert main(["explain", "wishing", "--data", str(cluster.data_dir)]) == 0
    text = capsys.readouterr().out
    assert "PreferredPrimaryRegion: r150" in text
    assert "node-r35" in text
    assert main(["latency", "--all", "--data", str(cluster.data_dir)]) == 0
    assert "manager-r220" in capsys.readouterr().out
    assert main(["explain", "nowhere", "--data", str(cluster.data_dir)]) == 1
    assert "there is no queue 'nowhere'" in capsys.readouterr().err


def test_an_acknowledgement_waits_for_the_quorum_not_for_the_slowest_replica(cluster: RelayedCluster) -> None:
    """Replicas at 0, 35 and 220 ms: a send is acknowledged by the first two."""
    client, url = created(cluster, "r0", "far", AllowedRegions="r0,r35,r220", PreferredPrimaryRegion="r0")
    times_ms = []
    for _ in range(SENDS):
        began = time.perf_counter()
        client.send_message(QueueUrl=url, MessageBody="x")
        times_ms.append((time.perf_counter() - began) * 1000)
    assert sorted(place(cluster, "far")) == ["r0", "r220", "r35"]
    assert 35 <= min(times_ms) < 150


def test_a_new_primary_has_the_queues_configuration(cluster: RelayedCluster) -> None:
    """After a promotion, every region sees the same attributes, including the access policy."""
    statement = {"Sid": "s", "Effect": "Allow", "Principal": "*", "Action": "sqs:SendMessage", "Resource": "*"}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]}, separators=(",", ":"))
    wanted = {"VisibilityTimeout": "7", "MessageRetentionPeriod": "1234", "Policy": policy, "ShadowFactor": "2"}
    client, url = created(cluster, "r0", "mirrored", **wanted)
    client.send_message(QueueUrl=url, MessageBody="x")
    names = [*wanted, "AllowedRegions", "Failback"]
    before = client.get_queue_attributes(QueueUrl=url, AttributeNames=names)["Attributes"]
    assert wanted.items() <= before.items()
    cluster.admin.promote("mirrored", "r80")
    for region, endpoint in cluster.endpoints.items():
        other = make_client(endpoint)
        url = other.get_queue_url(QueueName="mirrored")["QueueUrl"]
        assert other.get_queue_attributes(QueueUrl=url, AttributeNames=names)["Attributes"] == before, region
    (message,) = other.receive_message(QueueUrl=url, WaitTimeSeconds=5)["Messages"]
    assert message["Body"] == "x"
    assert place(cluster, "mirrored")[0] == "r80"


def test_a_failed_primary_is_replaced_in_the_region_of_the_clients(cluster: RelayedCluster) -> None:
    """r35 is nearest to the owner in r0, but the clients are in r220. No call fails, and the owner moves too."""
    created(cluster, "r0", "followed", AllowedRegions="r0,r35,r220")
    assert place(cluster, "followed")[0] == "r0"
    killed = threading.Event()

    def send(number: int) -> int:
        """Sends until shortly after the kill, and returns the number of messages. A failed send raises."""
        client = make_client(cluster.endpoints["r220"])
        url = client.get_queue_url(QueueName="followed")["QueueUrl"]
        sent = 0
        while not killed.is_set() or sent % CALLS_EACH:
            client.send_message(QueueUrl=url, MessageBody=f"{number}.{sent}")
            sent += 1
        return sent

    with ThreadPoolExecutor(SENDERS) as senders:
        sending = [senders.submit(send, number) for number in range(SENDERS)]
        try:
            wait_for(lambda: explained(cluster, "r0", "followed")["clients"].get("r220", 0) > 0.9)
            wait_for(lambda: messages_sent(cluster, "manager-r0", "followed") > KNOWN_SENDS)
            cluster.kill("node-r0")
            wait_for(lambda: home(cluster, "followed") == ("node-r220", "manager-r220"))
        finally:
            killed.set()
            cluster.restart("node-r0")
        sent = sum(done.result() for done in sending)
    client = make_client(cluster.endpoints["r220"])
    url = client.get_queue_url(QueueName="followed")["QueueUrl"]
    names = ["ApproximateNumberOfMessages"]
    held = client.get_queue_attributes(QueueUrl=url, AttributeNames=names)["Attributes"]
    assert int(held["ApproximateNumberOfMessages"]) == sent


def home(cluster: RelayedCluster, queue: str) -> tuple[str, str]:
    report = cluster.ask("manager-r35", f"/admin/status?queue={queue}", 5.0)["queues"][0]
    return report["primary"], report["owner"]


def messages_sent(cluster: RelayedCluster, manager: str, queue: str) -> float:
    """The number of messages that the owner has counted."""
    counts = [
        float(line.rpartition(" ")[2])
        for line in cluster.client(manager).get_bytes("/metrics").decode().splitlines()
        if line.startswith(f'shadowq_queue_messages_sent_total{{queue="{queue}"}}')
    ]
    return sum(counts)
