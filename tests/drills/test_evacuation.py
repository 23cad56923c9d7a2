"""Under load a region is added, and another one evacuated, stopped and forgotten. Clients elsewhere notice nothing."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from pathlib import Path

import pytest

from shadowq.client.admin import ClusterError
from shadowq_tools.drills.history import Recorder
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from tests import faults
from tests.drills.lean_workload import LeanWorkload
from tests.judgement import check
from tests.supervisor import run

pytestmark = pytest.mark.timeout(200)

LEAVING, *STAYING = REGIONS = ["r1", "r2", "r3"]
QUEUES = ("busy", "unused")
REPLICAS = 3


class ReplicaWatch:
    """Looks at the queues' replicas again and again until the ``with`` block ends. ``lacking``: what it found wrong."""

    def __init__(self, cluster: LocalCluster, manager: str) -> None:
        self._manager = cluster.client(manager)
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.looks = 0
        self.lacking: list[str] = []

    def __enter__(self) -> ReplicaWatch:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._ending.wait(0.05):
            for queue in self._manager.get("/admin/status")["queues"]:
                up = [replica["node"] for replica in queue["replicas"] if replica["state"] == "up"]
                if queue["shards"][0]["missing"] or (queue["name"] == "busy" and len(up) < REPLICAS):
                    self.lacking.append(f"{queue['name']} has {queue['replicas']}")
            self.looks += 1


@pytest.mark.slow
def test_a_region_is_replaced_by_another_under_load(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "data", regions=REGIONS, port=0) as cluster:
        client = make_client(cluster.endpoints[LEAVING])
        for queue in QUEUES:
            client.create_queue(QueueName=queue)
        client.close()
        printed: list[str] = []

        def replace_region() -> None:
            with pytest.raises(ClusterError, match=f"shadowq evacuate {LEAVING}"):
                cluster.remove(LEAVING)
            with ReplicaWatch(cluster, f"manager-{STAYING[0]}") as watch:
                for command in (("add", "r4"), ("evacuate", LEAVING), ("remove", LEAVING)):
                    done = run(cluster, *command)
                    assert done.returncode == 0, done.stderr
                    printed.append(done.stdout)
            assert watch.looks > 0
            assert watch.lacking == []

        endpoints = {region: cluster.endpoints[region] for region in STAYING}
        recorder = Recorder(tmp_path / "history.jsonl")
        workload = LeanWorkload(
            endpoints, "busy", dict.fromkeys(STAYING, lambda _: 60.0), dict.fromkeys(STAYING, 2), recorder
        )
        with contextlib.closing(recorder):
            assert asyncio.run(workload.run(0, replace_region))
        print(*printed, workload.calls)
        assert workload.errors == []
        verdict = check(recorder.history())
        assert verdict.verdict == "valid", f"{verdict}\n(history: {tmp_path}/history.jsonl)"
        assert cluster.regions == [*STAYING, "r4"]
        report = cluster.admin.get("/admin/status")
        assert {row["region"] for row in [*report["nodes"], *report["managers"]]} == {*STAYING, "r4"}
        assert not faults.differing(faults.settled_digests(cluster, REPLICAS), REPLICAS)
