"""Owners, nodes and regions are killed while shards come and go. Regions are 40 and 80 ms apart.

A FIFO queue with four shards works beside the standard queue. A fifth of its sends repeat an earlier deduplication id.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from shadowq_tools.drills.history import History, RecordedCall, operations
from shadowq_tools.local_cluster.relayed_cluster import RelayedCluster
from tests import faults
from tests.distant_regions import links_on_a_line
from tests.drills.test_failover import BEFORE_S, drill
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PLACES_MS = {"a": 0, "b": 40, "c": 80}
KILLED = {"owner": ("manager",), "node": ("node",), "region": ("manager", "node")}
HOME, LAST = 0, -1
STEPS = ((3, HOME), (1, LAST), (3, LAST), (1, HOME))
"""To how many shards the queue changes, and which of those that are not idle is hit meanwhile."""
LOAD = {"send_pause_s": 0.1, "receivers_per_endpoint": 2, "delete_batch_share": 1.0, "repeat_share": 0.2}
"""Consumers have to keep up, or no shard would be drained."""
FIFO = {"Shards": "4", "DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perMessageGroupId"}


class Outage(NamedTuple):
    region: str
    began_s: float
    ended_s: float

    def explains(self, call: RecordedCall) -> bool:
        return call.endpoint == self.region and call.begin_s <= self.ended_s and call.end_s >= self.began_s


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RelayedCluster]:
    with RelayedCluster(tmp_path_factory.mktemp("shards"), links_on_a_line(PLACES_MS), regions=PLACES_MS) as running:
        wait_for(running.is_upgraded, 60)
        yield running


def kill_during_change(cluster: RelayedCluster, queue: str, count: int, hit: int, kinds: tuple[str, ...]) -> Outage:
    """What is killed stays away until the change is complete."""

    def live() -> list[dict[str, Any]]:
        return [row for row in cluster.admin.shards(queue)["shards"] if row["state"] != "idle"]

    def half_way() -> list[dict[str, Any]]:
        """A shard is closed both on its way to open and on its way to idle."""
        rows = live()
        return rows if any(row["state"] == "closed" for row in rows) else []

    cluster.admin.shards(queue, Shards=str(count))
    row = wait_for(half_way, 30, "a closed shard")[hit]
    region = faults.region_of(cluster, row["owner" if "manager" in kinds else "primary"])
    began_s = time.monotonic()
    cluster.kill(*(f"{kind}-{region}" for kind in kinds))
    wait_for(lambda: [row["state"] for row in live()] == ["open"] * count, 120, f"{count} shards")
    faults.start_everything(cluster)
    return Outage(region, began_s, time.monotonic())


def repeats_in(history: History) -> int:
    sends = [call.body for call in operations(history) if call.kind == "send" and call.group and call.outcome == "ok"]
    return len(sends) - len(set(sends))


@pytest.mark.parametrize("victim", KILLED)
def test_kills_while_shards_come_and_go(cluster: RelayedCluster, tmp_path: Path, victim: str) -> None:
    outages: list[Outage] = []

    def fault(queue: str) -> None:
        for count, hit in STEPS:
            outages.append(kill_during_change(cluster, queue, count, hit, KILLED[victim]))
            time.sleep(BEFORE_S)

    history = drill(cluster, f"shards-{victim}", fault, tmp_path, LOAD, **FIFO)
    print(f"{victim} killed in {[outage.region for outage in outages]}; {repeats_in(history)} sends were repeats")
    assert repeats_in(history) > 10
    excuses = outages if "manager" in KILLED[victim] else []
    failed = [call for call in operations(history) if call.outcome != "ok"]
    assert [call for call in failed if not any(outage.explains(call) for outage in excuses)] == []
