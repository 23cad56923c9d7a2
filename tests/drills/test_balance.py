"""Under load a region gets a second node. Half of its replicas move there, and clients notice nothing."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from pathlib import Path

import pytest

from shadowq_tools.cli import main
from shadowq_tools.drills.history import Recorder
from shadowq_tools.drills.workload import Workload, WorkloadConfig, make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.ports import free_ports
from shadowq_tools.local_cluster.processes import spawn
from shadowq_tools.local_cluster.state import Member
from tests.judgement import check
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

BUSY = ("one", "two", "one.fifo", "two.fifo")
NEVER_USED = ("w", "x", "y", "z")


def test_a_second_node_gets_its_share_under_load(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    commands = Commands(["--balance-after-s", "3"])
    with LocalCluster(tmp_path / "data", regions="abc", port=0, commands=commands) as cluster:
        wait_for(cluster.is_upgraded, 60)
        with contextlib.closing(make_client(cluster.endpoints["a"])) as client:
            for name in (*NEVER_USED, *BUSY):
                more = {"FifoQueue": "true"} if "." in name else {}
                client.create_queue(QueueName=name, Attributes={"PreferredPrimaryRegion": "a", **more})

        def primaries() -> dict[str, str]:
            return {queue["name"]: queue["primary"] for queue in cluster.admin.get("/admin/status")["queues"]}

        def arrived() -> float:
            page = cluster.client("manager-a").get_bytes("/metrics").decode()
            return sum(map(float, re.findall(r'^shadowq_replica_moves_total\{.*"arrived"\} (\S+)', page, re.MULTILINE)))

        twin = Member("twin", "node", "a", {"link": free_ports(1)[0]}, joins=True)
        recorder = Recorder(tmp_path / "history.jsonl")
        workload = Workload(WorkloadConfig(cluster.endpoints, BUSY, send_pause_s=0.02), recorder)
        command = commands.node(cluster.state, twin, cluster.data_dir)
        with contextlib.closing(recorder), spawn(command, tmp_path / "twin.log", die_with_parent=True) as process:
            workload.start()
            try:
                wait_for(lambda: arrived() >= 4 and Counter(primaries().values()) == {"node-a": 4, "twin": 4}, 120)
                moved = [name for name in BUSY if primaries()[name] == "twin"]
                assert workload.drain(90)
                assert main(["log", moved[0], "--data", str(cluster.data_dir)]) == 0
            finally:
                workload.stop()
                process.kill()
        assert re.search("node (fuller|busier)", capsys.readouterr().out)
        assert "the move of a replica from node-a to twin" in cluster.log_path("manager-a").read_text()
    verdict = check(recorder.history())
    print(verdict, moved)
    assert verdict.verdict == "valid", f"{verdict}\n(history: {tmp_path}/history.jsonl)"
