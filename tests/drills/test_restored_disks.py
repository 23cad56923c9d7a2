"""Disks are put back to an older state under load, as by a restored snapshot. Then every message is checked."""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from shadow_nodes.storage.data_directory import RUNNING
from shadowq.protocol.limits import STORE_AGE_INTERVAL_MS
from shadowq_tools import cli
from shadowq_tools.cli.arguments import ATTENTION
from shadowq_tools.drills.history import Recorder
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import faults
from tests.drills.databases import Databases
from tests.judgement import check
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

NODES = ["node-us-east-1", "node-eu-west-1", "node-ap-southeast-1"]
QUEUES = ("orders", "steps.fifo")
AGES_S = 3 * STORE_AGE_INTERVAL_MS / 1000
DRAIN_TIMEOUT_S = 90.0


def copy_disk(cluster: LocalCluster, node: str, copy: Path, databases: Databases | None) -> None:
    """A copy is good only if the node does not run meanwhile."""
    cluster.kill(node)
    shutil.copytree(cluster.data_dir / node, copy, ignore=shutil.ignore_patterns(RUNNING))
    if databases:
        databases.back_up(cluster.data_dir / node)
    cluster.restart(node)


def put_back(cluster: LocalCluster, node: str, copy: Path, databases: Databases | None) -> None:
    """The node must not run."""
    shutil.rmtree(cluster.data_dir / node)
    shutil.copytree(copy, cluster.data_dir / node)
    if databases:  # the count in the data directory is as old, so only the other processes can notice
        databases.restore(cluster.data_dir / node)
    cluster.restart(node)


def all_replicas_vote(cluster: LocalCluster, set_version: int) -> bool:
    """Whether every queue has all its replicas, in a set of this version at least."""
    queues = [faults.queue_status(cluster, queue) for queue in QUEUES]
    states = [replica["state"] for queue in queues for replica in queue["replicas"]]
    return states == ["up"] * len(NODES) * len(QUEUES) and all(
        shard["version"] >= set_version for queue in queues for shard in queue["shards"]
    )


def run(path: Path, act: Callable[[LocalCluster], None]) -> None:
    with LocalCluster(path / "data", port=0) as cluster:
        client = make_client(cluster.endpoints["us-east-1"])
        client.create_queue(QueueName=QUEUES[0])
        client.create_queue(QueueName=QUEUES[1], Attributes={"FifoQueue": "true"})
        recorder = Recorder(path / "history.jsonl")
        workload = Workload(WorkloadConfig(cluster.endpoints, QUEUES, send_pause_s=0.02), recorder)
        workload.start()
        try:
            act(cluster)
            assert workload.drain(DRAIN_TIMEOUT_S)
        finally:
            workload.stop()
            recorder.close()
        verdict = check(recorder.history(), failing_endpoints=None)
        print(verdict)
        assert verdict.verdict == "valid", f"{verdict}\n(history: {path}/history.jsonl)"


def test_one_disk_is_put_back(tmp_path: Path, databases: Databases | None) -> None:
    """b is away meanwhile, so only a has everything when c comes back. Then a is lost as well."""
    a, b, c = NODES

    def act(cluster: LocalCluster) -> None:
        time.sleep(AGES_S)
        copy_disk(cluster, c, tmp_path / "copy", databases)
        wait_for(lambda: all_replicas_vote(cluster, 1), within_s=30)
        cluster.kill(b)
        time.sleep(AGES_S)
        cluster.kill(c)
        put_back(cluster, c, tmp_path / "copy", databases)
        cluster.restart(b)
        wait_for(lambda: all_replicas_vote(cluster, 2), within_s=60, what="the restored store is a member again")
        logs = "".join(path.read_text() for path in (cluster.data_dir / "logs").glob("manager-*.log"))
        assert f"the store of node {c} was rolled back" in logs
        cluster.kill(a)
        time.sleep(AGES_S / 3)

    run(tmp_path, act)


def test_all_disks_are_put_back(tmp_path: Path, databases: Databases | None) -> None:
    """The queues wait for an operator, who accepts that they lack something. What is older is there."""
    with LocalCluster(tmp_path / "data", port=0) as cluster:
        client = make_client(cluster.endpoints["us-east-1"], retries={"total_max_attempts": 1})
        queue = client.create_queue(QueueName=QUEUES[0])["QueueUrl"]

        def send_for(seconds: float) -> None:
            until_s = time.monotonic() + seconds
            while time.monotonic() < until_s:
                client.send_message(QueueUrl=queue, MessageBody="x")
                time.sleep(0.1)

        send_for(AGES_S)
        client.send_message(QueueUrl=queue, MessageBody="before the copies")
        for node in NODES:
            copy_disk(cluster, node, tmp_path / node, databases)
        send_for(AGES_S)
        for node in NODES:
            cluster.kill(node)
        for node in NODES:
            put_back(cluster, node, tmp_path / node, databases)
        wait_for(lambda: bool(cluster.admin.restored()), within_s=30, what="the queue that waits")
        assert status.collect(cluster)["set_back"] == [QUEUES[0]]
        assert cli.main(["restored", "--data", str(cluster.data_dir)]) == ATTENTION
        with pytest.raises(ClientError, match="no quorum"):
            client.send_message(QueueUrl=queue, MessageBody="refused")
        (accepted,) = cluster.admin.restored(accept=True)
        assert (accepted["queue"], accepted["accepted"]) == (QUEUES[0], True)
        found: list[str] = []

        def all_received() -> bool:
            with contextlib.suppress(ClientError):
                messages = client.receive_message(QueueUrl=queue, MaxNumberOfMessages=10).get("Messages", [])
                found.extend(message["Body"] for message in messages)
            return "before the copies" in found

        wait_for(all_received, within_s=60, what="the message that was sent before the copies were made")
