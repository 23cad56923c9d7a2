"""Under continuous load, nodes are lost for good, and the shadow factor changes. Replica sets must follow."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from shadowq_tools.drills.history import Recorder
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from tests import faults
from tests.judgement import check
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(400)

REGIONS = ["us-east-1", "eu-west-1", "ap-southeast-1", "sa-east-1", "af-south-1"]
HEAL_AFTER_S = "3"
HEALED_TIMEOUT_S = 60.0
DRAIN_TIMEOUT_S = 90.0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    commands = Commands(manager_settings=("--heal-after-s", HEAL_AFTER_S))
    with LocalCluster(tmp_path / "cluster", regions=REGIONS, port=0, commands=commands) as running:
        yield running


def members(cluster: LocalCluster, queue: str) -> set[str]:
    status = faults.queue_status(cluster, queue)
    return {status["primary"], *status["shadows"]}


@pytest.mark.slow
def test_a_replica_set_is_repaired_grows_and_shrinks_under_load(cluster: LocalCluster, tmp_path: Path) -> None:
    queues = ("work", "work.fifo")
    client = make_client(cluster.endpoints["us-east-1"])
    urls = [
        client.create_queue(QueueName=name, Attributes={"FifoQueue": "true"} if name.endswith(".fifo") else {})[
            "QueueUrl"
        ]
        for name in queues
    ]
    recorder = Recorder(tmp_path / "history.jsonl")
    workload = Workload(WorkloadConfig(cluster.endpoints, queues, send_pause_s=0.02), recorder)

    def is_replaced(node: str) -> bool:
        return all(len(members(cluster, name)) == 3 and node not in members(cluster, name) for name in queues)

    def have_replicas(count: int) -> bool:
        return all(len(members(cluster, name)) == count for name in queues)

    def lose(node: str) -> None:
        cluster.kill(node)
        recorder.mark(f"killed {node}")
        wait_for(lambda: is_replaced(node), HEALED_TIMEOUT_S, f"{node} is replaced")
        recorder.mark(f"replaced {node}")

    def set_shadow_factor(factor: int) -> None:
        for url in urls:
            client.set_queue_attributes(QueueUrl=url, Attributes={"ShadowFactor": str(factor)})
        wait_for(lambda: have_replicas(1 + factor), HEALED_TIMEOUT_S, f"{1 + factor} replicas")
        recorder.mark(f"shadow factor {factor}")

    with contextlib.closing(recorder):
        workload.start()
        try:
            time.sleep(2)
            dead = [sorted(members(cluster, "work") - {faults.primary_of(cluster, "work")})[0]]
            lose(dead[0])
            dead.append(faults.primary_of(cluster, "work"))
            lose(dead[1])
            faults.start_everything(cluster)
            recorder.mark("both run again, with their old replicas")
            set_shadow_factor(4)
            set_shadow_factor(1)
            time.sleep(2)
            drained = workload.drain(DRAIN_TIMEOUT_S)
        finally:
            workload.stop()

    verdict = check(recorder.history(), failing_endpoints=())
    print(verdict)
    assert verdict.verdict == "valid", f"{verdict}\n(history: {tmp_path}/history.jsonl)"
    assert drained
    assert verdict.counts["sends"] > 100, "hardly any load"
    assert not faults.differing(faults.settled_digests(cluster, 2), 2)
    wait_for(lambda: only_members_have_data(cluster, queues), HEALED_TIMEOUT_S, "former replicas are deleted")
    client.close()


def only_members_have_data(cluster: LocalCluster, queues: tuple[str, ...]) -> bool:
    """Whether nodes outside a queue's replica set have deleted its data."""
    found: dict[str, Any] = faults.digests(cluster)
    return all(
        set(found[faults.queue_status(cluster, name)["shards"][0]["shard"]]) == members(cluster, name)
        for name in queues
    )
