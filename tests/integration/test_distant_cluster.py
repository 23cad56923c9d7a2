"""``shadowq up`` with distances and a member of etcd in each region, on real processes."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from shadowq_tools.drills.surroundings import etcd_members, round_trips
from shadowq_tools.drills.workload import make_client
from shadowq_tools.local_cluster import status
from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.distances import Distances
from shadowq_tools.local_cluster.etcd_members import make_leader
from tests.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def test_a_region_goes_dark_with_the_leader_of_etcd(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, regions="abc", port=0, distances=Distances(20), etcd_members=3) as cluster:

        def etcd() -> dict[str, tuple[bool, bool]]:
            members = etcd_members(cluster.client("manager-b"), status.collect(cluster), {})
            return {member.region: (member.answers, member.leader) for member in members}

        make_leader(cluster.member("etcd-a"), cluster.state.etcd)
        wait_for(lambda: etcd() == {"a": (True, True), "b": (True, False), "c": (True, False)}, 60)
        wait_for(lambda: all((one.ms or 0) >= 19 for one in round_trips(cluster.admin, "abc")), 60)
        cluster.set_dark("a", True)
        wait_for(lambda: (found := etcd()).get("a") == (False, False) and (True, True) in found.values(), 60)
        # another manager is asked until manager-b has found the new leader
        report = wait_for(lambda: (seen := status.collect(cluster))["source"] == "manager-b" and seen, 60)
        assert report["etcd"]["state"] == "up"
        assert status.missing(report) == "not up: manager-a, node-a, etcd-a"
        assert all(cluster.pids.values())
    assert not cluster.dark


@pytest.mark.long
def test_all_commands_keep_the_distances(tmp_path: Path) -> None:
    def shadowq(*arguments: str) -> Any:
        command = [sys.executable, "-m", "distribution_manager", *arguments, "--json", f"--data={tmp_path}"]
        return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    def measured(regions: str) -> bool:
        return all((one.ms or 0) >= 19 for one in round_trips(LocalCluster.attach(tmp_path).admin, regions))

    endpoints = shadowq("up", "--detach", "--port=0", "--regions=a,b,c", "--etcd-members=3", "--round-trip-ms=20")
    try:
        with closing(make_client(endpoints["endpoints"]["a"])) as sqs:
            sqs.send_message(QueueUrl=sqs.create_queue(QueueName="q")["QueueUrl"], MessageBody="kept")
        shadowq("add", "d")
        wait_for(lambda: measured("abcd"), 60)
        shadowq("restart", "relay", "etcd-b", "node-d")
        shadowq("status", "--wait-s=60")
        shadowq("evacuate", "a")
        shadowq("remove", "a")
        shadowq("down")
        shadowq("up", "--detach")
        report = shadowq("status", "--wait-s=60")
        assert [one["name"] for one in report["helpers"]] == ["etcd-a", "etcd-b", "etcd-c", "relay"]
        wait_for(lambda: measured("bcd"), 60)
        with closing(make_client(LocalCluster.attach(tmp_path).endpoints["d"])) as sqs:
            answer = sqs.receive_message(QueueUrl=sqs.get_queue_url(QueueName="q")["QueueUrl"], WaitTimeSeconds=10)
        assert [message["Body"] for message in answer["Messages"]] == ["kept"]
    finally:
        LocalCluster.attach(tmp_path).stop()
