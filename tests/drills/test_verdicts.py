"""Commands, the console's data and metrics agree on a queue, and answer while processes are frozen."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from shadowq_tools import cli
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.state import SECRET_FILE
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

LOST = ("manager-a", "node-a", "manager-b", "node-b")
WAIT_S = 60


def test_all_tools_give_one_verdict(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(tmp_path, regions="abc", port=0) as cluster, closing(make_client(cluster.endpoints["a"])) as sqs:
        place = ["--manager", ",".join(cluster.admin.each()), "--secret-file", str(tmp_path / SECRET_FILE)]
        survivor = cluster.client("manager-c")

        def run(command: str, status: int) -> str:
            capsys.readouterr()
            found, printed = cli.main([*command.split(), *place, "--connect-timeout-s", "3"]), capsys.readouterr()
            assert found == status, printed
            return printed.out + printed.err

        def all_say(reason: str) -> None:
            def console() -> list[str]:
                return [row["reason"] for row in survivor.get("/admin/regions")["verdicts"]]

            wait_for(lambda: console() == [reason], WAIT_S, reason)
            commands = {"doctor": 3, "status": 0, "why orders": 1, "restored": 3, "messages list orders": 1}
            for command, status in commands.items():
                printed = run(command, status)
                assert reason in printed, command
                assert "shadowq recover" in printed
                assert "evacuate" not in printed
                assert "all replicas are up to date" not in printed
            assert survivor.get("/admin/queues")["queues"][0]["verdict"]["reason"] == reason
            assert b'shadowq_queues_by_state{state="unavailable"} 1\n' in survivor.get_bytes("/metrics")

        sqs.send_message(QueueUrl=sqs.create_queue(QueueName="orders")["QueueUrl"], MessageBody="kept")
        wait_for(lambda: json.loads(run("status --json", 0))["verdicts"][0]["state"] == "available", WAIT_S)

        cluster.freeze(*LOST, "etcd")
        all_say("no quorum (node-a, node-b: unreachable)")
        wait_for(lambda: survivor.get("/healthz")["etcd"]["age_s"], WAIT_S)
        for command in ("status", "keys list"):
            assert "manager-c cannot reach etcd: its cache of queues, keys and members is " in run(command, 0)
        assert "etcd has not answered manager-c" in run("explain new", 1)

        cluster.kill(*LOST)
        cluster.resume("etcd")
        for node in ("node-a", "node-b"):
            shutil.rmtree(tmp_path / node)
        for name in sorted(LOST, reverse=True):
            cluster.restart(name)
        all_say("no quorum (node-a, node-b: no vote, since the store is new or was rolled back)")
        run("recover --yes", 0)
        run("status --wait-s 60", 0)
        assert "kept" in run("messages export orders", 0)
