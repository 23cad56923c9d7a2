"""Real processes are killed under continuous load. Afterwards every message is checked.

All drills share a cluster. Each has its own queues, and starts again what it killed.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from shadow_nodes.storage.data_directory import SEGMENTS
from shadow_nodes.storage.log.segments import BLOCK_BYTES
from shadowq_tools.drills.history import History, Recorder
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import faults
from tests.drills.databases import Databases
from tests.judgement import check
from tests.waiting import wait_for

pytestmark = pytest.mark.timeout(300)

REPLICAS = 3
BEFORE_S, DURING_S, AFTER_S = 2.0, 4.0, 2.0
DRAIN_TIMEOUT_S = 90.0
TAKEOVER_TIMEOUT_S = 30.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("cluster"), port=0) as running:
        yield running


def drill(
    cluster: LocalCluster,
    name: str,
    fault: Callable[[str], Collection[str] | None],
    path: Path,
    load: Mapping[str, Any] | None = None,
    **fifo_attributes: str,
) -> History:
    """``fault`` gets the standard queue's name. It returns the regions where calls may fail, or None for all.

    ``load``: settings of WorkloadConfig.
    """
    faults.start_everything(cluster)
    queues = (name, f"{name}.fifo")
    client = make_client(cluster.endpoints[cluster.regions[0]])
    client.create_queue(QueueName=queues[0])
    client.create_queue(QueueName=queues[1], Attributes={"FifoQueue": "true", **fifo_attributes})
    client.close()

    recorder = Recorder(path / "history.jsonl")
    workload = Workload(WorkloadConfig(cluster.endpoints, queues, **(load or {})), recorder)
    with contextlib.closing(recorder):
        workload.start()
        try:
            time.sleep(BEFORE_S)
            began = time.monotonic()
            failing = fault(name)
            recorder.mark(f"fault {name}", begin_s=began)
            time.sleep(DURING_S)
            faults.start_everything(cluster)
            recorder.mark("restarted")
            time.sleep(AFTER_S)
            drained = workload.drain(DRAIN_TIMEOUT_S)
        finally:
            workload.stop()

    verdict = check(recorder.history(), failing_endpoints=failing)
    print(verdict)
    assert verdict.verdict == "valid", f"{verdict}\n(history: {path}/history.jsonl)"
    assert drained
    assert verdict.counts["sends"] > 100, "hardly any load"
    found = faults.settled_digests(cluster, REPLICAS)
    assert not faults.differing(found, REPLICAS)
    return recorder.history()


@pytest.mark.slow
def test_killed_primary(cluster: LocalCluster, tmp_path: Path) -> None:
    def fault(queue: str) -> Collection[str]:
        cluster.kill(faults.primary_of(cluster, queue))
        return ()

    drill(cluster, "primary", fault, tmp_path)


@pytest.mark.slow
def test_killed_owner(cluster: LocalCluster, tmp_path: Path) -> None:
    def fault(queue: str) -> Collection[str]:
        owner = faults.owner_of(cluster, queue)
        cluster.kill(owner)
        return {cluster.member(owner).region}

    drill(cluster, "owner", fault, tmp_path)


@pytest.mark.slow
def test_frozen_owner(cluster: LocalCluster, tmp_path: Path) -> None:
    """Another manager takes over. When the old owner continues, it must do no harm."""

    def fault(queue: str) -> Collection[str]:
        owner, epoch = faults.owner_of(cluster, queue), faults.queue_status(cluster, queue)["epoch"]
        cluster.freeze(owner)
        try:
            time.sleep(DURING_S)
            wait_for(lambda: faults.queue_status(cluster, queue)["epoch"] > epoch, TAKEOVER_TIMEOUT_S)
        finally:
            cluster.resume(owner)
        # the status may come from the old owner, which must first learn of the new one
        wait_for(lambda: faults.queue_status(cluster, queue)["epoch"] > epoch, TAKEOVER_TIMEOUT_S)
        assert faults.owner_of(cluster, queue) != owner
        return {cluster.member(owner).region}

    drill(cluster, "frozen", fault, tmp_path)


@pytest.mark.slow
def test_killed_owner_and_primary(cluster: LocalCluster, tmp_path: Path) -> None:
    """Usually both are in the same region, so this is the loss of a region."""

    def fault(queue: str) -> Collection[str]:
        owner = faults.owner_of(cluster, queue)
        cluster.kill(owner, faults.primary_of(cluster, queue))
        return {cluster.member(owner).region}

    drill(cluster, "region", fault, tmp_path)


@pytest.mark.slow
def test_killed_etcd(cluster: LocalCluster, tmp_path: Path) -> None:
    def fault(queue: str) -> Collection[str]:
        cluster.kill("etcd")
        return ()

    drill(cluster, "etcd", fault, tmp_path)


def test_killed_cluster(cluster: LocalCluster, tmp_path: Path) -> None:
    def fault(queue: str) -> None:
        faults.kill_everything(cluster)

    drill(cluster, "everything", fault, tmp_path)


@pytest.mark.slow
def test_no_call_fails_during_a_promotion(cluster: LocalCluster, tmp_path: Path) -> None:
    def fault(queue: str) -> Collection[str]:
        for name in (queue, f"{queue}.fifo"):
            for region in ("eu-west-1", "ap-southeast-1", "us-east-1", "eu-west-1"):
                done = cluster.admin.promote(name, region)
                assert done["primary"] == f"node-{region}"
                assert done["owner"] == f"manager-{region}"
        return ()

    drill(cluster, "promotion", fault, tmp_path)


@pytest.mark.slow
def test_damaged_store(cluster: LocalCluster, tmp_path: Path, databases: Databases | None) -> None:
    """The primary's node finds flipped bytes in its store. It replaces the store, and copies its replicas."""
    names: list[str] = []

    def fault(queue: str) -> Collection[str]:
        name = faults.primary_of(cluster, queue)
        names.append(name)
        cluster.kill(name)
        segments = list((cluster.data_dir / name).glob(SEGMENTS))
        assert segments or databases
        if databases:
            databases.sql(cluster.data_dir / name, "UPDATE shadowq.shards SET record = record || 'x'::bytea")
        for path in segments:
            damage(path)
        cluster.restart(name)
        return ()

    drill(cluster, "damaged", fault, tmp_path)
    log = (cluster.data_dir / "logs" / f"{names[0]}.log").read_text()
    assert "the store was damaged and is replaced" in log


def damage(segment: Path) -> None:
    """Flips a byte in every block after the first. In a commit's first block, that is in the store's head.

    Damage to entries alone would be repaired in place.
    """
    data = bytearray(segment.read_bytes())
    for place in range(BLOCK_BYTES + 30, len(data), BLOCK_BYTES):
        data[place] ^= 0xFF
    segment.write_bytes(data)
