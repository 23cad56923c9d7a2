"""Unix clocks are set under load, of one node and of all processes, forward and back. No call may fail.

libfaketime (Debian's package faketime) changes them. Without it, this drill is skipped.
"""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import pytest

from shadowq_tools.drills.history import Recorder
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import faults
from tests.fake_clocks import LIBRARIES, FakeClocks
from tests.judgement import check

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not LIBRARIES, reason="without libfaketime"),
]

QUEUES = ("orders", "steps.fifo")
REPLICAS = 3
BETWEEN_S = 8.0
DRAIN_TIMEOUT_S = 90.0


def test_clocks_that_are_set_lose_and_repeat_nothing(tmp_path: Path) -> None:
    clocks = FakeClocks(tmp_path)
    with (
        LocalCluster(tmp_path / "data", port=0, commands=clocks) as cluster,
        contextlib.closing(Recorder(tmp_path / "history.jsonl")) as recorder,
    ):
        client = make_client(cluster.endpoints["us-east-1"])
        client.create_queue(QueueName=QUEUES[0])
        client.create_queue(QueueName=QUEUES[1], Attributes={"FifoQueue": "true"})
        workload = Workload(WorkloadConfig(cluster.endpoints, QUEUES, visibility_s=20, send_pause_s=0.05), recorder)
        workload.start()
        processes = [name for name in cluster.names if name != "etcd"]
        try:
            for names in ([faults.primary_of(cluster, QUEUES[0])], processes):
                for seconds in (60, 0, -60, 0):
                    for name in names:
                        clocks.set(name, seconds)
                    time.sleep(BETWEEN_S)
            drained = workload.drain(DRAIN_TIMEOUT_S)
        finally:
            workload.stop()
        verdict = check(recorder.history(), failing_endpoints=())
        print(verdict)
        assert verdict.verdict == "valid", f"{verdict}\n(history: {tmp_path}/history.jsonl)"
        assert drained
        assert not faults.differing(faults.settled_digests(cluster, REPLICAS), REPLICAS)
